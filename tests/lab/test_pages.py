"""The scripts in the introductory docs behave as documented, even when a replica is killed."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from ftkit.cli.main import main
from ftkit.etcd.ports import free_port
from tests.conftest import install_apart
from tests.support.pages import DOCS, clean_environment, snippets

pytestmark = pytest.mark.usefixtures("fork_server")
FIRST = "first-script.md"


def run_alone(script: str, folder: Path) -> str:
    """Run a script in one process, and return what it prints."""
    (folder / "train.py").write_text(script, encoding="utf-8")
    ran = subprocess.run(
        [sys.executable, "train.py"],
        cwd=folder,
        env=clean_environment(FTKIT_ALONE="1"),
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    )
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


@pytest.mark.slow
def test_the_first_script_over_steps_learns_in_one_process(tmp_path: Path) -> None:
    printed = run_alone(snippets(FIRST)[0], tmp_path)
    losses = [float(line.rpartition(" ")[2]) for line in printed.splitlines()]
    assert 0 < losses[-1] < 0.015 < losses[0]


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize("number", [0, 1])
def test_the_first_scripts_pass_the_check_of_a_port(number: int, tmp_path: Path, monkeypatch) -> None:
    """The check compares the sum of the losses too, because it is in the state."""
    script = snippets(FIRST)[number]
    if "tensorboard" in script:  # In the shared environment, it would change Lightning's default logger.
        packages = install_apart(tmp_path / "packages", "tensorboard==2.22.0", "absl-py==2.5.1")
        monkeypatch.setenv("PYTHONPATH", packages, prepend=os.pathsep)
    script = script.replace('"runs/', '".runs/')  # The check does not undo changes in hidden folders.
    (tmp_path / "train.py").write_text(script, encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    assert main(["check-port", "--steps", "400", "--", "train.py"]) == 0
    if "tensorboard" in script:  # Each run opens one file, and another one whenever its writer changes.
        logged = [path.read_bytes().count(b"loss") for path in (tmp_path / ".runs" / "first").iterdir()]
        assert max(logged) == 3
        assert logged.count(0) <= 1, "only the replica that the check loses in the first epoch logs nothing"


def side(diff: str, without: str) -> str:
    """Return the text before or after a diff, without empty lines."""
    return "".join(f"{line[1:]}\n" for line in diff.splitlines() if line[1:] and not line.startswith(without))


def example(name: str) -> str:
    return re.sub(r"\n+", "\n", (DOCS.parent / "examples" / name).read_text())


def test_the_two_stages_lead_from_one_example_to_the_other() -> None:
    first, second = snippets(FIRST, "diff")
    assert example("ddp.py").endswith(side(first, "+"))
    script = side(first, "-")
    for change in second.split("\n\n"):
        assert script.count(side(change, "+")) == 1
        script = script.replace(side(change, "+"), side(change, "-"))
    assert example("ddp_ported.py").endswith(script)


KILL = """\
        if manager.current_step() == 43 and dist.get_rank() and not os.path.exists("killed"):
            os.mkdir("killed")
            os.kill(os.getpid(), 9)
"""


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_the_first_stage_ends_with_the_model_of_torchrun_after_a_kill(tmp_path: Path) -> None:
    """Unlike the check of a port, this test kills a single rank and controls no seed."""
    diff, original = snippets(FIRST, "diff")[0], example("ddp.py")
    loop = "    for x, y in loader:\n"
    ported = original.replace(side(diff, "+"), side(diff, "-")).replace(loop, loop + KILL)
    launchers = {
        original: "torch.distributed.run --nproc-per-node 2 "
        f"--master-addr 127.0.0.1 --master-port {free_port()}",
        ported: "ftkit.cli.main launch --groups 1 --nproc-per-group 2 "
        "--checkpoint-dir saved --checkpoint-every 10 --",
    }
    models = []
    for script, launcher in launchers.items():
        (tmp_path / "train.py").write_text("import os\n" + script)
        command = [sys.executable, "-m", *launcher.split(), "train.py"]
        output = subprocess.check_output(command, cwd=tmp_path, env=clean_environment(), text=True)
        models.append(torch.load(tmp_path / "best.pt"))
        (tmp_path / "best.pt").unlink()
    assert "resumed at step" in output
    torch.testing.assert_close(*models)


@pytest.mark.slow
def test_the_script_for_slow_networks_saves_its_model(tmp_path: Path) -> None:
    run_alone("\n".join(snippets("local-training.md")), tmp_path)
    assert (tmp_path / "model.pt").exists()


@pytest.mark.timeout(240)  # The test trains twice, and long enough for the killed replica to rejoin.
@pytest.mark.slow
@pytest.mark.extended
def test_the_first_script_is_killed_and_resumed(
    chaos_job, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Exactly one replica prints despite a kill, and the checkpoint has everything needed to resume."""
    monkeypatch.chdir(tmp_path)
    script = tmp_path / "train.py"
    whole = snippets(FIRST)[0]
    slowed = whole.replace("scaler.update()\n", "scaler.update()\n    time.sleep(0.1)\n")
    assert slowed != whole
    script.write_text("import time\n" + slowed, encoding="utf-8")
    job = chaos_job(script, groups=2, job="first")
    quorum_id = job.wait_training("trainer-0", "trainer-1")
    job.wait(lambda _: "step 50:" in job.log.read_text(), "an evaluation")
    job.strike("kill", "trainer-0")
    quorum_id = job.wait_training("trainer-1", after=quorum_id)
    job.wait_training("trainer-0", "trainer-1", after=quorum_id)
    job.launch.wait(100)
    printed = re.findall(r"\] step (\d+):", job.log.read_text())
    assert printed == [str(step) for step in range(0, 300, 50)]

    again = chaos_job(script, groups=2, job="first")
    again.launch.wait(100)
    assert again.log.read_text().count("resumed at step 300 ") == 2


@pytest.mark.slow
def test_the_script_with_a_loss_per_token_learns(tmp_path: Path) -> None:
    (script,) = (one for one in snippets("planned-batch.md") if "PlannedSum" in one)
    losses = [float(line.rpartition(" ")[2]) for line in run_alone(script, tmp_path).splitlines()]
    assert len(losses) == 64
    assert 0 < losses[-1] < 0.1 < 2.5 < losses[0]


@pytest.mark.slow
def test_the_gan_learns_the_mean_of_its_data(tmp_path: Path) -> None:
    (script,) = (one for one in snippets("planned-batch.md") if "softplus" in one)
    assert float(run_alone(script, tmp_path).split()[-1]) == pytest.approx(1, abs=0.3)
