"""A command tells a script's own failure after the training from the effect of its stop signals."""

import signal

import pytest

from ftkit.core.exits import Failure, Kind
from ftkit.launcher.messages import NodeExit
from ftkit.launcher.outcome import KeeperView, StartOutcome
from ftkit.launcher.restarts import DECLINED
from ftkit.launcher.status import StatusTracker
from ftkit.launcher.summary import LaunchSummary
from tests.launcher.group import ONCE, Group, trained_to


@pytest.mark.parametrize(("status", "is_failure"), [(1, True), (-11, True), (-15, False), (0, False)])
def test_a_failure_after_the_training_counts_while_the_launcher_stops(status, is_failure):
    group = Group(**ONCE)
    start = group.first.attempt
    start.hear_keeper(trained_to(9, finished=True), 0.0)
    group.first.stop(1.0)
    group.at(1.0)
    start.rank_exited(0, status, [], 2.0)
    summary = LaunchSummary("job", StatusTracker("job", ["a"], 0.0), [signal.SIGTERM])
    summary.start_ended("a", start.outcome)
    assert start.outcome.stopped
    assert (summary.late_failure is not None) == is_failure


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize(("asked", "code"), [(False, 0), (True, 2)])
def test_a_restart_need_not_resume_a_training_that_another_group_finishes(order, asked, code):
    status = StatusTracker("job", "ab", 0.0)
    status.groups["b"].was_in_quorum = True
    summary = LaunchSummary("job", status, [])
    ends = {
        "a": (NodeExit(2, DECLINED), StartOutcome()),
        "b": (NodeExit(0, ""), StartOutcome(view=trained_to(9, asked=asked))),
    }
    for name in order:
        summary.exits[name], outcome = ends[name]
        summary.start_ended(name, outcome)
    assert (summary.of_launch()[0], summary.of_run()[0]) == (code, code)


def test_a_script_that_swallows_its_exception_is_not_said_to_have_ended_well():
    status = StatusTracker("job", "a", 0.0)
    status.groups["a"].view = trained_to(8, failure=Failure(Kind.SCRIPT, error="KeyError"))
    summary = LaunchSummary("job", status, [])
    summary.exits["a"] = NodeExit(0, "")
    for line in (summary.of_launch()[1][-1], summary.of_run()[1][-2]):
        assert line.endswith("a failure (KeyError) at step 8")


@pytest.mark.parametrize(
    ("view", "status", "code"),
    [
        (trained_to(9, finished=True), -15, 143),
        (trained_to(9), -15, 143),
        (trained_to(9, finished=True), 0, 0),
        (trained_to(9, asked=True), 143, 0),
        (KeeperView(), -15, 0),
    ],
)
def test_a_stopped_launch_fails_if_the_signal_may_have_cut_off_a_save(view, status, code):
    """A group that has left between two steps, or has not trained, was saving nothing."""
    summary = LaunchSummary("job", StatusTracker("job", "a", 0.0), [signal.SIGTERM])
    summary.exits["a"] = NodeExit(0, "")
    summary.start_ended("a", StartOutcome(status=status, stopped="host", view=view))
    assert summary.of_launch()[0] == code
