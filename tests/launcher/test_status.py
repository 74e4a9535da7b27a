"""Tests of which status lines the launcher prints about its groups, and when."""

from __future__ import annotations

import pytest

from ftkit.core.goodput import Totals
from ftkit.keeper.status_pipe import EtcdProbe, Exiting, GroupWaits, Position, QuorumFormed, Trains
from ftkit.launcher.status import REPORT_AFTER_S, SETTLED_S, StatusTracker

LATER = REPORT_AFTER_S + SETTLED_S


def begun(*names: str) -> StatusTracker:
    """Return the status of groups that have been training together since second 10."""
    status = StatusTracker("llm", names, 0.0)
    for name in names:
        status.started(name, 0.0)
    for name in names:
        status.receive(QuorumFormed(name, 1, len(names), names), 9.0)
    for name in names:
        assert not status.receive(Trains(name, 1), 10.0), "the new quorum was already reported"
    return status


def test_the_first_quorum_is_reported_once() -> None:
    status = StatusTracker("llm", ["a", "b"], 0.0)
    lines = status.receive(QuorumFormed("a", 7, 10, ("a", "b")), 1.0)
    assert lines == ["quorum 7 has formed, training begins: a, b and 8 more"]
    assert not status.receive(QuorumFormed("b", 7, 10, ("a", "b")), 1.0)
    assert not status.receive(QuorumFormed("b", 8, 10, ("a", "b")), 2.0)


def test_a_rejoined_group_is_reported_with_its_downtime() -> None:
    """An on-call operator wants to know that the incident is over and how long it lasted."""
    status = begun("a", "b")
    status.ended("a", 100.0)
    status.started("a", 101.0)
    assert not status.tick(120.0), "a slow startup is not reported again"
    status.ended("a", 121.0)
    status.started("a", 122.0)
    assert not status.receive(QuorumFormed("a", 3, 2, ("a", "b")), 128.0)
    assert status.receive(Trains("a", 789), 129.0) == ["a: training again at step 789, after 29 s"]
    assert not status.receive(Trains("b", 789), 129.0), "b has never been away"


def test_the_summary_has_the_latest_goodput_that_any_group_reported() -> None:
    status = begun("a", "b", "c")
    assert not status.goodput()
    status.receive(Exiting("a", 90, totals=Totals(productive_s=90, lost_s={"joins": 10}, time=100.0)), 100.0)
    status.receive(Exiting("b", 50, totals=Totals(productive_s=50, time=50.0)), 101.0)  # It was suspended.
    status.receive(Exiting("c", 0), 102.0)
    assert status.goodput() == ["goodput 90.0 % of 1m 40s; lost to joins 10 s"]


def test_local_training_is_reported_in_rounds() -> None:
    """In local training, "step" would be confused with the script's own optimizer steps."""
    status = begun("a")
    status.ended("a", 100.0)
    assert status.receive(Trains("a", 12, "round"), 103.0) == ["a: training again at round 12, after 3.0 s"]
    assert status.at_end() == "at round 12 or later", "a group reports only its first round"
    status.receive(Exiting("a", 15), 109.0)
    assert status.at_end() == "at round 15"


def test_a_group_that_left_but_does_not_exit_is_reported_once() -> None:
    """The group cannot be restarted until it exits, and the launcher waits for it."""
    status = begun("a", "b")
    status.receive(Exiting("a", 7, asked=True), 100.0)
    # The script may have much work to do after training.
    status.receive(Exiting("b", 9, finished=True), 100.0)
    assert not status.tick(129.0)
    assert status.tick(131.0) == [
        "a has left the job, but has not exited: a thread of its script may still be running"
    ]
    assert not status.tick(200.0)


def test_lost_progress_is_reported_when_all_groups_restart() -> None:
    """Otherwise the log would not show that training progress was lost."""
    status = begun("a", "b")
    for name in ("a", "b"):
        status.receive(Exiting(name, 600), 100.0)
        status.ended(name, 100.0)
        status.started(name, 101.0)
    lost, again = status.receive(Trains("a", 1), 110.0)
    assert again == "a: training again at step 1, after 10 s"
    assert "the state of step 600" in lost
    assert len(status.receive(Trains("b", 1), 110.0)) == 1


def test_a_group_that_joins_after_the_first_quorum_is_reported() -> None:
    status = StatusTracker("llm", ["a", "b"], 0.0)
    status.started("b", 0.0)
    status.receive(QuorumFormed("a", 1, 1, ("a",)), 5.0)
    status.receive(QuorumFormed("b", 2, 2, ("a", "b")), 8.0)
    assert status.receive(Trains("b", 40), 8.4) == ["b: training at step 40, after 8.4 s"]


def test_a_long_wait_and_its_end_are_reported() -> None:
    status = begun("a", "b")
    for name in ("a", "b"):
        status.receive(GroupWaits(name, "1 of at least 2 replicas are ready"), 20.0)
    assert not status.tick(20.1)
    assert status.tick(20.0 + LATER) == ["a, b: 1 of at least 2 replicas are ready"]
    status.receive(GroupWaits("a", "0 of at least 2 replicas are ready"), 25.0)
    assert not status.tick(25.0 + LATER), "only the numbers differ"
    assert status.receive(Trains("a", 50), 32.0) == ["a: training again at step 50, after 12 s"]


@pytest.mark.parametrize(("blocked_after", "pause"), [(49, "22 s"), (48, "12 s")])
def test_a_pause_includes_the_wait_in_the_collective_that_failed(blocked_after: int, pause: str) -> None:
    """The group asks for a quorum only when that wait has ended. A wait in an earlier step does not count."""
    status = begun("a")
    for now in (10.0, 15.0):
        status.receive(Position("a", "i", 0, blocked_after, None, is_blocked=True), now)
    status.receive(Position("a", "i", 0, 49, None), 19.9)
    status.receive(GroupWaits("a", "waiting for b of quorum 1 to stop"), 20.0)
    assert status.tick(20.0 + LATER)
    assert status.receive(Trains("a", 50), 32.0) == [f"a: training again at step 50, after {pause}"]


def test_short_waits_are_not_reported() -> None:
    """Every membership change causes short waits."""
    status = begun("a")
    status.receive(GroupWaits("a", "gathering replicas for 0.1 s"), 20.0)
    assert not status.tick(20.2)
    assert not status.receive(Trains("a", 50), 20.3)


def test_during_an_etcd_outage_only_the_outage_is_reported() -> None:
    status = StatusTracker("llm", ["a"], 0.0)
    status.started("a", 0.0)
    assert status.receive(EtcdProbe("refused"), 0.5) == ["waiting for etcd: refused"]
    assert not status.receive(EtcdProbe("refused"), 1.5)
    status.receive(GroupWaits("a", "refused"), 4.0)
    assert not status.tick(10.0)
    assert status.receive(EtcdProbe(), 11.0) == ["etcd answers now"]


def test_the_final_message_says_how_far_training_got() -> None:
    status = StatusTracker("llm", ["a", "b"], 0.0)
    assert status.at_end() == "before any replica had joined job llm"
    status.receive(GroupWaits("a", "x"), 1.0)
    assert status.at_end() == "before any step was trained"
    status.receive(Trains("a", 3), 2.0)
    status.receive(Exiting("a", 70), 9.0)
    assert status.at_end() == "at step 70"


def test_messages_from_unknown_groups_are_ignored() -> None:
    assert not StatusTracker("llm", ["a"], 0.0).receive(Trains("x", 3), 2.0)


def test_a_script_that_never_joins_gets_one_hint_while_it_runs() -> None:
    """An unported script trains happily, so its user would learn of the mistake only at the end."""
    status = StatusTracker("llm", ["a", "b"], 0.0)
    for name in "ab":
        status.started(name, 0.0)
    assert "may still be importing" in status.tick(LATER)[0]
    assert not status.tick(60.0), "the imports of a right script can take this long"
    (hint,) = status.tick(120.0)
    assert "once their scripts use ftkit.Manager" in hint
    assert not status.tick(1000.0)


def test_a_keeper_that_is_slow_to_connect_does_not_blame_etcd_at_once() -> None:
    status = StatusTracker("llm", ["a"], 0.0)
    status.started("a", 0.0)
    status.receive(GroupWaits("a", "waiting for etcd at http://e:2379"), 20.0)
    assert not status.tick(25.0)
    assert status.tick(31.0) == ["a: waiting for etcd at http://e:2379"]


def test_the_survivors_of_a_loss_are_named_once_with_their_step() -> None:
    status = begun("a", "b", "c")
    status.ended("b", 100.0)
    for name in "ac":
        assert not status.receive(QuorumFormed(name, 2, 2, ("a", "c")), 100.1)
    assert status.receive(Trains("c", 43), 100.2) == ["a, c continue to train at step 43"]
    assert not status.receive(Trains("a", 43), 100.2)
    status.receive(QuorumFormed("a", 3, 3, ("a", "b", "c")), 110.0)
    assert not status.receive(Trains("a", 90), 110.1), "a join is no loss"


@pytest.mark.parametrize(
    ("ready", "needed", "expected"),
    [(2, 3, True), (1, 3, False), (3, 4, False), (2, 4, False)],
    ids=["all are ready", "one may still return", "another command helps", "another command is needed"],
)
def test_the_remaining_groups_are_too_few_only_if_the_job_lacks_nothing_but_the_others(
    ready: int, needed: int, expected: bool
) -> None:
    status = begun("a", "b", "c")
    status.receive(GroupWaits("a", f"{ready} of at least {needed} replicas are ready"), 20.0)
    assert status.are_too_few(["a", "b"]) == expected
