"""The launchers tell a bug in the script from a fault, and never train a finished job again."""

from __future__ import annotations

import json
import uuid
from pathlib import Path
from typing import Any

import pytest

from ftkit.checkpoint.storage import Storage
from ftkit.cli.main import main
from ftkit.core.model import Finished, Quorum, QuorumMember, Version
from ftkit.dashboard.account import account
from ftkit.dashboard.overview import overview
from ftkit.errors import FINAL_EXIT, SICK_EXIT
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.keys import JobKeys, encode
from ftkit.telemetry import event_log
from ftkit.telemetry.event_log import Event
from tests.cli.conftest import Start
from tests.support.launch_scripts import FAST, NO_ETCD, write

ALWAYS_HEALTHY = ("--healthy-after", "0.001")
TRAINS = """
import ftkit
manager = ftkit.Manager()
def train(steps):
    for step in steps:
        manager.start_step()
        if manager.should_commit():
            manager.finish_step()
            print('trained', step)
"""
TYPO = TRAINS + "train(range(2))\n{}['accuracy']"
SAVE = "if manager.is_checkpoint_writer():\n    open('missing/final.pt', 'w')"
ENDS = {
    "counted": "train(manager.steps(3))\n" + SAVE,
    "own loop": "train(range(3))\n" + SAVE,
    "shut down": "train(range(3))\nmanager.shutdown()\n" + SAVE,
    "break": "for step in manager.steps(9):\n    train([step])\n    if step == 2: break\n" + SAVE,
    "all fail": "train(manager.steps(3))\nopen('missing/final.pt', 'w')",
}


@pytest.fixture
def script(tmp_path: Path) -> Path:
    return tmp_path / "train.py"


@pytest.fixture
def job(etcd_url: str, fork_server: None) -> tuple[str, ...]:
    return "--etcd", etcd_url, "--job", uuid.uuid4().hex


@pytest.mark.parametrize(
    ("end", "groups", "saves"),
    [
        pytest.param("counted", 2, False, marks=pytest.mark.slow),
        *(pytest.param(end, 2, False, marks=pytest.mark.extended) for end in list(ENDS)[1:]),
        *(
            pytest.param(end, 1, False, marks=pytest.mark.extended)
            for end in ("counted", "break", "shut down")
        ),
        pytest.param("counted", 2, True, marks=pytest.mark.extended),
        pytest.param("shut down", 1, True, marks=pytest.mark.extended),
    ],
)
def test_a_failed_final_save_fails_the_launch_and_trains_nothing_again(
    start: Start, script: Path, job: tuple[str, ...], end: str, groups: int, saves: bool, capsys: Any
) -> None:
    """The restarted writer must not wait for a peer that has ended well, either."""
    write(script, TRAINS + ENDS[end])
    more = ("--checkpoint-dir", script.with_name("saved")) * saves
    run = start("launch", "--groups", groups, "--min-replicas", groups, *job, *more, *FAST, "--", script)
    assert run.wait(100), run.text
    assert run.out.count("[trainer-0] trained 0") == 1
    if saves:  # The restarts load the final checkpoint, and run into the same bug.
        assert "failed 4 times in a row with the same exception" in run.text
    else:
        assert "the rest of the script has failed on trainer-0" in run.text

    def answer(*words: object) -> Any:
        assert main([*map(str, words), "--json", *job]) == 0
        return json.loads(capsys.readouterr().out)

    assert answer("status")["ending"] == "stopped"
    assert [row["state"] for row in answer("jobs") if row["job"] == job[-1]] == ["stopped"]
    for told in (answer("report"), answer("report", *more[1:])):
        assert told["state"] == "stopped"
        assert told["faults"][0]["error"].startswith("FileNotFoundError")


FAILS_LATE = """
import os, sys
from ftkit.config import STATUS_PIPE
from ftkit.keeper.status_pipe import StatusWriter
writer = StatusWriter(os.environ[STATUS_PIPE], "trainer-0")
writer.quorum_formed(3, ("trainer-0",), "i")
writer.exiting(50, finished=True, asked=False, totals=None, directory=sys.argv[1])
open("missing/final.pt", "w")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("launch", "--groups", 1, "--max-restarts", 0), ("run", "--replica-id", "trainer-0")]
)
def test_a_launcher_records_a_failure_that_comes_after_the_keepers_exit(
    start: Start, script: Path, etcd_url: str, command: tuple[object, ...]
) -> None:
    name, saved, end = uuid.uuid4().hex, Storage(script.with_name("saved")), Version(3, 50)
    members = {"trainer-0": "i"}
    history = [Event(time=1.0, kind="quorum", members=members), Event(time=2.0, kind="finished", step=50)]
    event_log.write(saved, history)
    script.write_text(FAILS_LATE)
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        writer = QuorumMember("trainer-0", "i", end)
        etcd.put(JobKeys(name).quorum, encode(Quorum(id=3, members=(writer,))))
        etcd.put(JobKeys(name).finished, encode(Finished(version=end, by="trainer-0", owed_by=writer)))
        assert account(history).state == "finished"
        run = start(*command, "--etcd", etcd_url, "--job", name, "--", script, saved.location)
        assert run.wait(100) == 1, run.text
        assert overview(etcd, name).state == account(event_log.read(saved)[0]).state == "stopped"
    (fault,) = account(event_log.read(saved)[0]).faults
    assert fault.error.startswith("FileNotFoundError") == (command[0] == "launch")


@pytest.mark.slow
def test_launch_gives_up_on_an_exception_that_returns_at_the_same_step(
    start: Start, script: Path, job: tuple[str, ...]
) -> None:
    run = start("launch", "--groups", 1, *job, *ALWAYS_HEALTHY, *FAST, "--", write(script, TYPO))
    assert run.wait(100) == 1
    assert run.out.count("[trainer-0] trained 0") == 4
    assert "KeyError: 'accuracy'" in run.err[-2]


@pytest.mark.extended
def test_run_tells_its_scheduler_to_give_up_on_such_an_exception(
    start: Start, script: Path, job: tuple[str, ...]
) -> None:
    """Each start is a new command, so only etcd can count them."""
    write(script, TYPO)
    codes = [start("run", *job, "--replica-id", "a", "--", script).wait(100) for _ in range(4)]
    assert codes == [1, 1, 1, FINAL_EXIT]


@pytest.mark.slow
def test_launch_gives_up_on_a_slow_setup_that_always_raises(start: Start, script: Path) -> None:
    write(script, "print('starts'); raise OSError(os.getpid())")
    run = start("launch", "--groups", 1, *NO_ETCD, *ALWAYS_HEALTHY, *FAST, "--", script)
    assert run.wait() == 1
    assert "with the same exception" in run.text


@pytest.mark.slow
def test_launch_keeps_restarting_through_an_outage(start: Start, script: Path) -> None:
    body = (
        "from ftkit.errors import StorageError\nwith open(sys.argv[1], 'a') as file:\n    file.write('x')\n"
    )
    write(script, body + "if os.path.getsize(sys.argv[1]) < 7: raise StorageError('unreachable')")
    run = start(
        "launch", "--groups", 1, *NO_ETCD, *ALWAYS_HEALTHY, *FAST, "--", script, script.with_name("n")
    )
    assert run.wait() == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("launch", "--groups", 2), ("run", "--replicas-per-node", 2, "--nproc-per-node", 2)]
)
def test_an_excluded_replica_stays_out_while_the_other_one_finishes(
    start: Start, script: Path, command: tuple[object, ...]
) -> None:
    write(
        script, f"print('starts')\nif me.endswith('0'): sys.exit({SICK_EXIT})\ntime.sleep(0.5); print('ends')"
    )
    run = start(*command, *NO_ETCD, "--", script)
    assert run.wait() == SICK_EXIT
    assert sorted(line.split()[-1] for line in run.out) == ["ends", "starts", "starts"]


@pytest.mark.extended
def test_a_restart_of_run_does_not_hide_a_failure_after_shutdown(start: Start, script: Path, job) -> None:
    """The scheduler reports the exit code of the last start."""
    write(script, TRAINS + ENDS["shut down"])
    for code in (1, FINAL_EXIT):
        run = start("run", *job, "--replica-id", "a", "--", script)
        assert run.wait(100) == code, run.text


@pytest.mark.extended
def test_a_save_after_an_exception_in_the_loop_is_not_the_end(start: Start, script: Path, job) -> None:
    """An exception closes the loop's generator just as a `break` does."""
    loop = "try:\n    for step in manager.steps(9):\n        train([step])\n        1 / (2 - step)\n"
    write(script, TRAINS + loop + "finally:\n    manager.is_checkpoint_writer()")
    for _ in range(2):
        run = start("run", *job, "--replica-id", "a", "--", script)
        assert run.wait(100) == 1
        assert "trained 0" in run.text
