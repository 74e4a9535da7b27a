"""A chaos run must notice a replica that exits cleanly although no fault has hit it."""

from __future__ import annotations

import pytest

from ftkit.lab.history import History
from ftkit.lab.journal import Line
from ftkit.lab.oracle.survivors import unasked_exits
from tests.lab.lines import end, start


@pytest.mark.parametrize(
    ("kind", "pid", "until", "found"),
    [
        ("SIGTERM", 1, 9.0, []),
        ("SIGSTOP", 1, 9.0, ["a"]),
        ("SIGKILL", 2, 9.0, ["a"]),
        ("SIGKILL", 2, 4.0, []),
    ],
    ids=["drained", "only suspended", "a peer was killed", "the job was being stopped"],
)
def test_a_clean_exit_needs_a_cause(kind, pid, until, found):
    history = History()
    fault = Line(type="fault", kind=kind, replica="ab"[pid - 1], pid=pid, monotonic=3.0)
    for line in (start("a", 1.0), start("b", 1.0, pid=2), fault, end("a", 5.0, "1-3", 3)):
        history.absorb(line)
    assert [life.replica for life in unasked_exits(history, until)] == found
