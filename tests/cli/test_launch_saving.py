"""Tests of what the launcher says about checkpoints when its replica groups have exited."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from ftkit.keeper.status_pipe import Exiting, Saved, Trains
from ftkit.launcher.status import StatusTracker
from tests.cli.conftest import Start


def stopped_after(*reports: Saved) -> StatusTracker:
    status = StatusTracker("job", ["a", "b"], 0.0)
    for message in (Trains("a", 1), *reports, Exiting("a", 30, asked=True), Exiting("b", 30, asked=True)):
        status.receive(message, 0.0)
    return status


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ([], "no checkpoint, because checkpoint_dir (--checkpoint-dir) is not set"),
        ([Saved("a", 30), Saved("b", None)], "the checkpoint of step 30 is saved"),
        ([Saved("a", None)], "no replica here has saved it; a restart would find no checkpoint"),
        (
            [Saved("a", 20), Saved("b", None, "disk full")],
            "could not be saved (disk full); a restart would find the checkpoint of step 20",
        ),
    ],
)
def test_the_launcher_says_whether_the_last_step_is_saved(reports: list[Saved], expected: str) -> None:
    status = stopped_after(*reports)
    assert status.have_all_left()
    (line,) = status.saved(is_complete=False)
    assert expected in line


def test_a_complete_training_without_checkpoints_needs_no_advice() -> None:
    assert stopped_after().saved(is_complete=True) == []


@pytest.mark.parametrize(
    ("reports", "has_failed"),
    [
        ([Saved("a", None, "disk full", 30)], True),
        ([Saved("a", None, "disk full", 30), Saved("b", 20)], True),
        ([Saved("a", None, "disk full", 20)], False),
        ([Saved("a", None, "disk full", 30), Saved("b", 30)], False),
        ([Saved("b", 30), Saved("a", None, "disk full", 30)], False),
    ],
)
def test_only_a_last_step_that_no_group_could_save_is_a_failure(
    reports: list[Saved], has_failed: bool
) -> None:
    assert stopped_after(*reports).has_failed_to_save("a") == has_failed


REPORTS = """
import os, sys
from ftkit.config import STATUS_PIPE
from ftkit.keeper.status_pipe import StatusWriter
writer = StatusWriter(os.environ[STATUS_PIPE], os.environ["FTKIT_REPLICA_ID"])
writer.saved(*((3, "") if sys.argv[1] == "saved" else (None, "disk full", 3)))
writer.exiting(3, finished=sys.argv[1] != "left", asked=sys.argv[1] == "left", totals=None)
"""


@pytest.mark.parametrize(
    ("command", "ending", "code"),
    [
        ("launch", "finished", 2),
        ("launch", "left", 1),
        ("run", "finished", 2),
        ("run", "left", 75),
        ("run", "saved", 0),
    ],
)
def test_the_exit_code_and_the_closing_lines_show_a_failed_last_checkpoint(
    start: Start, tmp_path: Path, command: str, ending: str, code: int
) -> None:
    script = tmp_path / "train.py"
    script.write_text(REPORTS)
    flags = ("--groups", 1) if command == "launch" else ("--replica-id", "a")
    with socket.socket() as no_etcd:
        no_etcd.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{no_etcd.getsockname()[1]}"
        run = start(command, *flags, "--etcd", url, "--", script, ending)
        assert run.wait() == code
    assert ("could not be saved (disk full)" if code else "the checkpoint of step 3 is saved") in run.text
    assert "ended well" not in run.text


@pytest.mark.parametrize("has_trained", [True, False])
def test_a_run_that_has_only_read_resume_from_loses_no_step(has_trained: bool) -> None:
    status = StatusTracker("job", ["a"], 0.0)
    for message in (Saved("a", None), *[Trains("a", 30)] * has_trained, Exiting("a", 30, finished=True)):
        status.receive(message, 0.0)
    assert len(status.saved(is_complete=True)) == has_trained
