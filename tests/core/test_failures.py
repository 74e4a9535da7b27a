"""Only the same exception without progress counts as a bug."""

import pytest

from ftkit.core.exits import Failure, Kind
from ftkit.core.failures import count_repeats, ending
from ftkit.core.judge import has_ended_gracefully
from ftkit.core.model import FRESH, Abort, Departed, Finished, Quorum, QuorumMember, Version
from ftkit.core.seen import Seen
from ftkit.migrations import failure_of


@pytest.mark.parametrize(
    ("before", "now", "step", "repeats"),
    [
        ("raised KeyError", "raised KeyError", 50, 3),
        ("raised KeyError", "raised KeyError", 51, 0),
        ("raised KeyError", "raised KeyError", -1, 0),  # It lacks the state of a job that trains on.
        ("raised KeyError", "raised OSError", 50, 0),
        ("gave up: 11 failures: 2 MiB are free", "gave up: 11 failures: 3 MiB are free", 50, 3),
        *((how, how, 50, 0) for how in ("SIGKILL", "left", "raised QuorumTimeout", "raised EtcdUnavailable")),
        *((how, how, 50, 0) for how in ("raised AcceleratorError", "raised DistBackendError")),
    ],
)
def test_progress_and_faults_reset_the_count(before: str, now: str, step: int, repeats: int) -> None:
    """A launcher that gave up on a preemption or an outage would lose a healthy replica."""
    record = Departed(replica_id="a", incarnation="1", how=before, version=Version(3, 50), repeats=2)
    assert count_repeats(record, failure_of(None, now), step) == repeats


@pytest.mark.parametrize(("kind", "state"), [(Kind.HARDWARE, "stopped"), (Kind.CRASH, "finished")])
def test_a_cuda_error_after_training_leaves_the_result_in_doubt(kind: Kind, state: str) -> None:
    """It is no bug of the script, but it has interrupted the code that saves the model."""
    writer = Departed(replica_id="a", incarnation="1", version=Version(3, 50), failure=Failure(kind))
    assert ending(Finished(version=writer.version), writer, non_finite=False)[0] == state


@pytest.mark.parametrize(
    ("kinds", "aborted_by", "is_graceful"),
    [
        ([Kind.LEFT], "c", True),
        ([Kind.LEFT], "a", False),
        ([Kind.LEFT, Kind.CRASH], "c", False),
        ([], "c", False),
    ],
)
def test_only_planned_exits_end_a_quorum_gracefully(kinds, aborted_by: str, is_graceful: bool) -> None:
    """After any other end, a survivor must save in the writer's place."""
    quorum, seen = Quorum(id=1, members=tuple(QuorumMember(name, "1", FRESH) for name in "abc")), Seen()
    seen.abort = Abort(epoch=1, by=aborted_by)
    for name, kind in zip("ab", kinds, strict=False):
        seen.departed[name] = Departed(replica_id=name, incarnation="1", failure=Failure(kind))
    assert has_ended_gracefully(seen, quorum, None) == is_graceful
