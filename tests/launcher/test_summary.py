"""A command tells a script's own failure after the training from the effect of its stop signals."""

import signal

import pytest

from ftkit.launcher.status import StatusTracker
from ftkit.launcher.summary import Summary
from tests.launcher.group import ONCE, Group, trained_to


@pytest.mark.parametrize(("status", "is_failure"), [(1, True), (-11, True), (-15, False), (0, False)])
def test_a_failure_after_the_training_counts_while_the_launcher_stops(status, is_failure):
    group = Group(**ONCE)
    start = group.first.attempt
    start.hear_keeper(trained_to(9, finished=True), 0.0)
    group.first.stop(1.0)
    group.at(1.0)
    start.rank_exited(0, status, [], 2.0)
    summary = Summary("job", StatusTracker("job", ["a"], 0.0), [signal.SIGTERM])
    summary.start_ended("a", start.outcome)
    assert start.outcome.stopped
    assert (summary.late_failure is not None) == is_failure
