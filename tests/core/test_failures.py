"""Only the same exception without progress counts as a bug."""

import pytest

from ftkit.core.failures import count_repeats
from ftkit.core.model import Departed, Version


@pytest.mark.parametrize(
    ("before", "now", "step", "repeats"),
    [
        ("raised KeyError", "raised KeyError", 50, 3),
        ("raised KeyError", "raised KeyError", 51, 0),
        ("raised KeyError", "raised KeyError", -1, 0),  # It lacks the state of a job that trains on.
        ("raised KeyError", "raised OSError", 50, 0),
        ("gave up: 11 failures: 2 MiB are free", "gave up: 11 failures: 3 MiB are free", 50, 3),
        *((how, how, 50, 0) for how in ("SIGKILL", "left", "raised QuorumTimeout", "raised EtcdUnavailable")),
    ],
)
def test_progress_and_faults_reset_the_count(before: str, now: str, step: int, repeats: int) -> None:
    """A launcher that gave up on a preemption or an outage would lose a healthy replica."""
    record = Departed(replica_id="a", incarnation="1", how=before, version=Version(3, 50), repeats=2)
    assert count_repeats(record, now, step) == repeats
