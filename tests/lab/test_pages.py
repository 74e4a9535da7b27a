"""The scripts in the introductory docs behave as documented, even when a replica is killed."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from ftkit.checkpoint.store import CheckpointStore
from ftkit.cli.main import main
from ftkit.etcd.ports import free_port
from tests.conftest import install_apart, wait_until
from tests.support.pages import DOCS, clean_environment, command, follow, snippets

pytestmark = pytest.mark.usefixtures("fork_server")
TUTORIAL = "tutorial.md"
EARLIER = DOCS.parent / "tests/compat/released/programs/manual"
OVER_STEPS = (EARLIER / "first_script_steps.py").read_text(encoding="utf-8")
WITH_TENSORBOARD = (EARLIER / "first_script_accumulation.py").read_text(encoding="utf-8")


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
    printed = run_alone(OVER_STEPS, tmp_path)
    losses = [float(line.rpartition(" ")[2]) for line in printed.splitlines()]
    assert 0 < losses[-1] < 0.015 < losses[0]


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize("number", [0, 1])
def test_the_first_scripts_pass_the_check_of_a_port(number: int, tmp_path: Path, monkeypatch) -> None:
    """The check compares the sum of the losses too, because it is in the state."""
    script = (OVER_STEPS, WITH_TENSORBOARD)[number]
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


KILL = """\
        if manager.current_step() == 43 and dist.get_rank() and not os.path.exists("killed"):
            os.mkdir("killed")
            os.kill(os.getpid(), 9)
"""


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_one_replica_with_torch_distributed_ends_with_the_model_of_torchrun_after_a_kill(
    tmp_path: Path,
) -> None:
    """Unlike the check of a port, this test kills a single rank and controls no seed."""
    (diff,), original = snippets("porting.md", "diff"), example("ddp.py")
    ported = "import ftkit, os\n" + original.replace(side(diff, "+"), side(diff, "-"))
    (tmp_path / "train_ddp.py").write_text(original)
    (tmp_path / "train.py").write_text(ported)
    follow("porting.md", "ftkit check-port", tmp_path, 300)

    torchrun = f"torch.distributed.run --nproc-per-node 2 --master-addr 127.0.0.1 --master-port {free_port()}"
    words = [sys.executable, "-m", *torchrun.split(), "train_ddp.py"]
    subprocess.run(words, cwd=tmp_path, env=clean_environment(), check=True)
    expected = torch.load(tmp_path / "best.pt")
    (tmp_path / "best.pt").unlink()

    loop = "    for x, y in loader:\n"
    ported = ported.replace(loop, loop + KILL).replace("Manager(", "Manager(checkpoint_every=10, ")
    (tmp_path / "train.py").write_text(ported)
    assert "resumed at step" in follow("porting.md", "ftkit run", tmp_path)
    torch.testing.assert_close(torch.load(tmp_path / "best.pt"), expected)


@pytest.mark.slow
def test_the_script_for_slow_networks_saves_its_model(tmp_path: Path) -> None:
    (script,) = (one for one in snippets("without-a-plan.md") if "DiLoCo" in one)
    (tmp_path / "train.py").write_text(script)
    follow("without-a-plan.md", "ftkit launch", tmp_path)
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
    whole = OVER_STEPS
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


ORIGINAL = {
    "import ftkit\n": 'import torch.distributed as dist\ndist.init_process_group("gloo")\n',
    ", num_replicas=1, rank=0": "",
    r"manager = .*\n.*": "model = nn.parallel.DistributedDataParallel(model)",
    r"scheduler = ftkit.*": "",
    r"manager.(epochs|steps)": "range",
    r"ftkit.enumerate": "enumerate",
    r"ftkit.parts\((.*)\):": r"[\1]:",
    r".*(PlannedSum|losses\.|average_metrics).*\n": "",
    r" +if optimizer.committed.*\n.*\n": "",
    r"manager.writer": "dist.get_rank() == 0",
}
"""The patterns and replacements that undo the tutorial's changes."""


def tutorial(loop: str) -> str:
    script, over_steps = snippets(TUTORIAL)
    return script if loop == "epochs" else script.partition("for epoch in")[0] + over_steps


@pytest.mark.slow
def test_the_tutorials_script_learns_in_one_process(tmp_path: Path) -> None:
    losses = re.findall(r"step \d+: loss (.*)", run_alone(tutorial("epochs"), tmp_path))
    assert len(losses) == 8
    assert float(losses[-1]) < 0.2 < float(losses[0])
    assert (tmp_path / "best.pt").exists()


@pytest.mark.extended
@pytest.mark.timeout(400)
@pytest.mark.parametrize("loop", ["epochs", "steps"])
def test_the_tutorials_scripts_train_as_their_originals_through_faults(loop: str, tmp_path: Path) -> None:
    original = tutorial(loop)
    for pattern, replacement in ORIGINAL.items():
        original = re.sub(pattern, replacement, original)
    (tmp_path / "train_ddp.py").write_text(original)
    (tmp_path / "train.py").write_text(tutorial(loop))
    output = follow(TUTORIAL, "ftkit check-port", tmp_path, 390)
    if loop == "epochs":
        assert set(snippets(TUTORIAL, "text")[0].splitlines()) <= set(output.splitlines())


@pytest.mark.extended
@pytest.mark.timeout(400)
def test_the_tutorials_job_survives_the_kill_of_a_process_that_the_status_lists(tmp_path: Path) -> None:
    """The job is slow until the killed replica is back, and then ends with the EMA of a single process."""
    step = "            scheduler.step()\n"
    pause = "            time.sleep(0.6 * os.path.exists('slow'))\n"
    script = "import os, time\n" + tutorial("epochs").replace(step, step + pause)
    run_alone(script, tmp_path)
    expected = torch.load(tmp_path / "best.pt")
    (tmp_path / "best.pt").unlink()
    (tmp_path / "slow").touch()

    def ftkit(line: str) -> list[str]:
        return [sys.executable, "-m", "ftkit.cli.main", *line.split()[1:]]

    log, options = tmp_path / "log", {"cwd": tmp_path, "env": clean_environment(PYTHONUNBUFFERED="1")}
    with log.open("w") as file:
        launch = subprocess.Popen(
            ftkit(command(TUTORIAL, "ftkit launch")), stdout=file, stderr=file, **options
        )
    try:
        wait_until(lambda: "step 10: loss" in log.read_text(), 100)
        printed = re.search(r"status with: (.*)", log.read_text())[1]
        assert printed.startswith(command(TUTORIAL, "ftkit status"))
        status = subprocess.check_output(ftkit(printed), text=True, **options)
        members = json.loads(subprocess.check_output(ftkit(f"{printed} --json"), **options))["members"]
        assert str(members[1]["pid"]) in status
        os.kill(members[1]["pid"], signal.SIGKILL)
        wait_until(lambda: "training again at step" in log.read_text(), 100)
        (tmp_path / "slow").unlink()
        assert launch.wait(100) == 0, log.read_text()
    finally:
        launch.kill()
        launch.wait()
    torch.testing.assert_close(torch.load(tmp_path / "best.pt"), expected, rtol=0, atol=1e-4)


@pytest.mark.slow
def test_a_replay_repeats_the_steps_after_a_checkpoint(tmp_path: Path) -> None:
    (script,) = (one for one in snippets("planned-batch.md") if "PlannedSum" in one)
    (tmp_path / "train.py").write_text(script)
    env = clean_environment(FTKIT_CHECKPOINT_DIR="checkpoints", FTKIT_CHECKPOINT_EVERY="40")
    whole = subprocess.check_output([sys.executable, "train.py"], cwd=tmp_path, env=env, text=True)
    (folder,) = tmp_path.glob("checkpoints/step-000000040-*")
    named = re.search(r"FTKIT_RESUME_FROM=(\S+)", command("planned-batch.md", "FTKIT_RESUME_FROM"))[1]
    (tmp_path / named).symlink_to(folder)
    replay = follow("planned-batch.md", "FTKIT_RESUME_FROM", tmp_path)
    assert re.findall(r"(?m)^step .*", replay) == whole.splitlines()[40:]


@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("replicas", "steps"), [(3, 30), (2, 56)], ids=["lightning", "trainer"])
def test_the_commands_for_the_frameworks_train_to_the_end(replicas: int, steps: int, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(snippets("frameworks.md")[0])
    (tmp_path / "examples").symlink_to(DOCS.parent / "examples")
    follow("frameworks.md", f"ftkit launch --groups {replicas}", tmp_path, 290)
    assert CheckpointStore(str(tmp_path / "checkpoints")).checkpoints()[0].step == steps
