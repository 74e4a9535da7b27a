"""A script behind a shell wrapper saves at a stop, and its failures count, as if it were started directly."""

import signal
import sys

import pytest

pytestmark = pytest.mark.slow

ANNOUNCES = """
import os, signal, subprocess, time
from ftkit.config import launch_pipe
from ftkit.keeper.status_pipe import Position, StatusWriter, TrainerStarted

launcher = StatusWriter(*launch_pipe())
launcher.send(TrainerStarted(os.getpid()))
launcher.send(Position(launch_pipe()[1], "start", 0, 3, None))
launcher.quorum_formed(1, ("a",), "start")
"""
"""The messages of a manager and its keeper. A wrapped script cannot use the fork server to import torch."""
SAVES = f"""
import signal, subprocess
helper = subprocess.Popen(["sleep", "600"])
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
{ANNOUNCES}
signal.sigwait([signal.SIGTERM])
time.sleep(0.3)
print("saved, and the helper's code is", helper.poll())
"""


@pytest.fixture
def wrapped(start, tmp_path, etcd_url, job):
    def begin(line, script, *flags):
        (tmp_path / "train.py").write_text(script)
        line = line.replace("TRAIN", f"{sys.executable} train.py")
        return start("run", "--etcd", etcd_url, "--job", job, *flags, "--", "bash", "-c", line)

    return begin


@pytest.mark.parametrize(
    ("line", "number"),
    [
        ("TRAIN | cat; echo next", signal.SIGTERM),
        ("sh -c 'setsid -w TRAIN; echo next'; echo next", signal.SIGUSR1),
    ],
)
def test_a_stop_reaches_the_trainer_but_not_its_helpers_and_ends_the_wrapper(wrapped, line, number):
    run = wrapped(line, SAVES)
    run.says("quorum 1 has formed")
    run.signal(number)
    assert (run.wait(), run.out) == (75, ["saved, and the helper's code is None"])


@pytest.mark.parametrize(
    ("ending", "code"),
    [
        ("os.kill(os.getpid(), 9)", 1),
        ("from ftkit.errors import ConfigError; raise ConfigError", 2),
        ("launcher.exiting(3, finished=True, asked=False, totals=None)", 0),
    ],
)
def test_a_wrapper_cannot_hide_a_failure(wrapped, tmp_path, ending, code):
    run = wrapped("TRAIN | cat", f"{ANNOUNCES}\nwhile not os.path.exists('go'): time.sleep(0.02)\n{ending}")
    run.says("quorum 1 has formed")
    (tmp_path / "go").touch()
    assert run.wait() == code


@pytest.mark.timeout(240)
def test_a_wrapped_manager_saves_its_last_step(wrapped):
    script = """
import time, torch, ftkit
model = torch.nn.Linear(1, 1)
with ftkit.Manager(state={"model": model}) as manager:
    while True:
        manager.start_step()
        time.sleep(0.1)
        if manager.should_commit():
            manager.finish_step()
        print("step", manager.current_step())
"""
    run = wrapped("TRAIN; echo next", script, "--checkpoint-dir", "saved")
    run.says("step 2", 180)
    run.signal(signal.SIGTERM)
    assert run.wait(60) == 75
    assert f"the checkpoint of {run.out[-1]} is saved" in run.text
