"""The complete programs of the last release's manual and examples still run, with the commands given there.

`released/programs` holds them unchanged, as in commit 62e865c2. The expected results are those of that
release. The examples for Ray, torchtitan and NVIDIA's launcher have the same behavior as in that release, so
their own tests cover them.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from ftkit.checkpoint.store import CheckpointStore
from tests.conftest import install_apart

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FOLDER = Path(__file__).parent / "released/programs"
RUN = "run --standalone --nproc-per-node 2"
LAUNCH = "launch --groups 2"
SMALL_LM = "--steps 12 --width 16 --layers 1 --text-bytes 20000"


class Program(NamedTuple):
    """A command line, the step of its final checkpoint, and a part of its output."""

    script: str
    step: int
    prints: str = ""
    launcher: str = LAUNCH
    directory: str = "checkpoints"


QUICK = [
    Program("manual/first_script_stage_1.py", 96, "epoch 5: loss", RUN),
    Program("manual/first_script_steps.py", 300, "step 250: best loss", directory="checkpoints-steps"),
    Program("manual/own_algorithm.py", 8, "committed 8"),
    Program("manual/planned_tokens.py", 64, "step 64:"),
    Program("examples/ddp_ported.py", 96, "epoch 5: loss"),
    Program("examples/grpo.py", 40, "accuracy"),
    Program("examples/train_clip.py --epochs 2", 15, "15 steps, sha256"),
]
LONGER = [
    Program("manual/checkpoints.py", 768, "finished at step 768", directory="linear-run"),
    Program("manual/lightning_trainer.py", 30, launcher="launch --groups 3"),
    Program("manual/planned_gan.py", 640, "the fakes' mean is"),
    Program("manual/readme_stage_1.py", 5000, launcher=RUN),
    Program("manual/readme_stage_2.py", 1700, launcher="launch --groups 3"),
    Program("manual/sharding.py", 1000, launcher=f"{LAUNCH} --nproc-per-group 2"),
    Program("manual/torchft_import.py", 1000),
    Program("examples/finetuning.py", 56, "steps: 56"),
    Program("examples/forecasting.py", 24, "steps: 24"),
    Program("examples/ignite.py", 96, "epoch 6: accuracy"),
    Program("examples/language_model.py", 40, "step 40"),
    Program(f"examples/train_lm.py {SMALL_LM} --planned-world-size 4", 12),
    Program(f"examples/train_lm.py {SMALL_LM}", 12),
]


@pytest.fixture
def env(tmp_path, monkeypatch, fork_server):
    """Enter a copy of the programs, and return the variables of a user who has set none of ftkit's."""
    shutil.copytree(FOLDER, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return {name: value for name, value in os.environ.items() if not name.startswith(("FTKIT_", "ETCDCTL_"))}


def output_of(words, env):
    ran = subprocess.run([sys.executable, *words], env=env, capture_output=True, text=True, timeout=500)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def launch(launcher, script, env):
    separator = "--" * launcher.startswith("launch")
    command = f"{launcher} --max-restarts 0 --checkpoint-dir checkpoints {separator} {script}"
    return output_of(["-m", "ftkit.cli.main", *command.split()], env)


@pytest.mark.parametrize(
    "program",
    [*QUICK, *(pytest.param(one, marks=pytest.mark.extended) for one in LONGER)],
    ids=lambda program: program.script.replace(f" {SMALL_LM}", ""),
)
def test_a_program_trains_as_many_steps_as_in_its_release(program, env):
    output = launch(program.launcher, program.script, env)
    assert CheckpointStore(program.directory).checkpoints()[0].step == program.step
    assert program.prints in output


@pytest.mark.extended
def test_the_program_with_tensorboard_logs_each_epoch(env, tmp_path):
    packages = install_apart(tmp_path / "packages", "tensorboard==2.22.0", "absl-py==2.5.1")
    env["PYTHONPATH"] = os.pathsep.join(filter(None, [packages, env.get("PYTHONPATH")]))
    launch(LAUNCH, "manual/first_script_accumulation.py", env)
    assert sum(path.read_bytes().count(b"loss") for path in Path("runs/first").iterdir()) == 3


def test_the_programs_for_local_training_reach_their_ends(env):
    """Their number of rounds depends on the replicas' speeds."""
    launch(LAUNCH, "manual/local_training.py", env)
    assert Path("model.pt").exists()
    shutil.rmtree("checkpoints")
    launch(LAUNCH, f"examples/train_lm.py {SMALL_LM} --sync-every 4", env)
    assert CheckpointStore("checkpoints").checkpoints()[0].info["reason"] == "final"


def test_the_toolkits_example_trains(env, own_etcd):
    env |= {"FTKIT_ETCD": own_etcd.url, "FTKIT_TOKEN": "a-secret"}
    assert "step 200: loss" in output_of(["examples/gossip.py", "a", "200"], env)


def test_the_example_of_membership_lists_its_peer(env, own_etcd):
    env |= {"FTKIT_ETCD": own_etcd.url}
    words = [sys.executable, "examples/peers.py", "a", "http://a:8000"]
    with subprocess.Popen(words, env=env, stdout=subprocess.PIPE, text=True) as peer:
        try:
            assert "{'a': 'http://a:8000'} (I lead)" in peer.stdout.readline()
        finally:
            peer.send_signal(signal.SIGINT)
