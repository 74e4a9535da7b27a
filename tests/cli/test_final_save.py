"""A kill of the writer at any point after its loop ends with a complete file or a failed job."""

from __future__ import annotations

import os
import signal
import uuid
from pathlib import Path

import pytest
import torch

from ftkit.dashboard.overview import overview
from ftkit.errors import FINAL_EXIT
from ftkit.etcd.client import Etcd, EtcdSettings
from tests.cli.conftest import Running, Start, eventually
from tests.support.launch_scripts import FAST, write

pytestmark = [pytest.mark.usefixtures("fork_server"), pytest.mark.timeout(240)]

NUM_STEPS = 3
SCRIPT = """
import io, pathlib, torch, ftkit

point, *options = sys.argv[1:]
killed, passed = pathlib.Path("killed"), pathlib.Path("passed")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
manager = ftkit.Manager()
replica, optimizer = ftkit.prepare(manager, model, optimizer)
is_victim = me == "trainer-0" and manager.settings.group_rank == 0 and not killed.exists()

def wait_for(condition):
    while not condition():
        time.sleep(0.01)

def reach(here):
    if here == point and is_victim:
        if "save" in point and "after shutdown" not in options:
            wait_for(passed.exists)
        if "peer ends first" in options:
            time.sleep(8)  # The peer waits five seconds for a last comparison.
        killed.write_text(str(os.getpid()))
        wait_for(lambda: "host" not in options)
        os.kill(os.getpid(), signal.SIGKILL)

def save():
    if manager.writer:
        torch.save(model.state_dict(), data := io.BytesIO())
        reach("before the save")
        with open("final.pt", "wb", buffering=0) as file:
            file.write(data.getvalue()[:100])
            reach("in the save")
            file.write(data.getvalue()[100:])
        reach("after the save")
    passed.touch()

def steps():
    while manager.current_step() < 3:
        yield

for _ in steps() if "own loop" in options else manager.steps(3):
    optimizer.zero_grad()
    replica(torch.ones(1, 1)).sum().backward()
    optimizer.step()
    if optimizer.committed:
        print("trained", manager.current_step())
reach("after the loop")
if "edits" in options:
    model.weight.data *= 2
if "after shutdown" in options:
    manager.shutdown()
save()
if me != "trainer-0" and "after shutdown" not in options and "peer ends first" not in options:
    wait_for(manager.errored)  # The peer evaluates until it knows of the death.
if "averages" in options:
    ftkit.average_metrics(manager, {"loss": 1.0})
if "logs" in options and manager.writer:
    print("done")
"""


def is_complete(folder: Path, weight: float = -NUM_STEPS) -> bool:
    try:
        return bool(torch.load(folder / "final.pt")["weight"].item() == weight)
    except (OSError, RuntimeError):
        return False


def case(*values: object, is_slow: bool = False) -> object:
    return pytest.param(*values, marks=pytest.mark.slow if is_slow else pytest.mark.extended)


@pytest.fixture
def job(etcd_url: str) -> tuple[str, ...]:
    return "--etcd", etcd_url, "--job", uuid.uuid4().hex


def state_of(job: tuple[str, ...]) -> str:
    with Etcd(EtcdSettings(endpoints=(job[1],))) as etcd:
        return overview(etcd, job[3]).state


@pytest.mark.parametrize(
    ("point", "options"),
    [
        case("before the save", "", is_slow=True),
        case("in the save", "averages,logs"),
        case("in the save", "own loop,logs"),
        case("in the save", "peer ends first"),
        case("in the save", "after shutdown", is_slow=True),
    ],
)
def test_a_launch_fails_if_nobody_has_the_state_to_save(
    start: Start, tmp_path: Path, job: tuple[str, ...], point: str, options: str
) -> None:
    """Exit code 0 would tell the user that the model is in its file."""
    script = write(tmp_path / "train.py", SCRIPT)
    run = start("launch", "--groups", 2, *job, *FAST, "--", script, point, *options.split(","))
    assert run.wait(200), run.text
    assert "the rest of the script has failed on trainer-0" in run.text
    assert run.out.count("[trainer-0] trained 1") == 1
    assert state_of(job) == "stopped"


@pytest.mark.parametrize("options", [case("after shutdown,host", is_slow=True)])
def test_a_scheduler_learns_of_a_save_that_was_lost_with_its_host(
    start: Start, tmp_path: Path, job: tuple[str, ...], options: str
) -> None:
    """No process is left there to record the failure, so only a record of success may count."""
    script = write(tmp_path / "train.py", SCRIPT)

    def run(name: str) -> Running:
        flags = "--replica-id", name, "--expected-replicas", 2
        return start("run", *job, *flags, "--", script, "in the save", *options.split(","))

    writer, peer = run("trainer-0"), run("trainer-1")
    killed = tmp_path / "killed"
    eventually(lambda: killed.exists() and killed.read_text(), "the save", 100)
    writer.signal(signal.SIGSTOP)
    os.kill(int(killed.read_text()), signal.SIGKILL)
    writer.signal(signal.SIGKILL)
    assert run("trainer-0").wait(100) == FINAL_EXIT
    assert peer.wait(100) == 0
    assert state_of(job) == "stopped"


@pytest.mark.slow
def test_a_restart_after_a_complete_save_exits_with_0(
    start: Start, tmp_path: Path, job: tuple[str, ...]
) -> None:
    """A supervisor may start a command again although it has succeeded."""
    script = write(tmp_path / "train.py", SCRIPT)
    for _ in range(2):
        run = start("run", *job, "--replica-id", "trainer-0", "--", script, "never", "after shutdown")
        assert run.wait(100) == 0, run.text
        assert state_of(job) == "finished"
    assert "nothing is left to do" in run.text
    assert is_complete(tmp_path)
