"""Planned changes: replicas join or leave, and the training members are not affected before the vote."""

from __future__ import annotations

import pytest

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.model import FRESH, Abort, Departed, Policy, Quorum, QuorumMember, Ticket, Version
from ftkit.core.planned_change import PAUSE_S, UNSEEN_S, follow, restarts_pause
from ftkit.core.quorum import Propose, View, Wait, decide
from tests.core.talk import POLICY, Talk, none_of, only, record, ticket

FIRST = Version(1, 1)
"""The version after the first step of the running quorum."""

RUNNING = Quorum(id=1, members=(QuorumMember("a", "a1", FRESH), QuorumMember("b", "b1", FRESH)))


def next_quorum(*others: str, number: int = 2) -> Quorum:
    """Return the planned successor of the running quorum, with `a`, `b` and joining replicas."""
    entries = [QuorumMember(r, f"{r}1", FIRST) for r in "ab"] + [
        QuorumMember(r, f"{r}1", FRESH) for r in others
    ]
    return Quorum(id=number, members=tuple(entries), after=1)


def at_work(name: str = "a") -> Talk:
    """Return a member that trains in quorum 1 with one other member."""
    talk = Talk(name)
    talk.run_in(1, "ab")
    talk.hear(ev.Entered(1, FIRST))
    return talk


def ask(talk: Talk, name: str, number: int = 2, **more: object) -> list[ev.Effect]:
    talk.change("members", name, record(name))
    asked = Ticket(replica_id=name, incarnation=f"{name}1", epoch=number, **more)  # type: ignore[arg-type]
    return talk.change("tickets", name, asked)


def test_a_quorum_with_a_joiner_is_proposed_while_the_members_keep_training() -> None:
    """The members hold no ticket, and the proposer does not wait for them to stop."""
    talk = at_work()
    assert none_of(ask(talk, "c"), ev.PutQuorum)
    put = only(talk.tick(max(POLICY.gather_window, PAUSE_S)), ev.PutQuorum).quorum
    assert (put.id, put.members, put.after) == (2, next_quorum("c").members, 1)


def test_a_planned_quorum_is_offered_to_its_members_and_aborts_nothing() -> None:
    talk = at_work()
    ask(talk, "c")
    effects = talk.change("epoch", "", next_quorum("c"))
    assert only(effects, ev.Offer).quorum.id == 2
    assert none_of(effects, ev.AbortWork, ev.PutAbort, ev.Hold)
    assert none_of(talk.tick(60.0), ev.AbortWork, ev.Offer)


@pytest.mark.parametrize(
    ("section", "name", "value", "over"),
    [
        ("departed", "b", Departed(replica_id="b", incarnation="b1", how="SIGKILL"), [1, 2]),
        ("departed", "c", Departed(replica_id="c", incarnation="c1", how="SIGKILL"), [2]),
        ("abort", "", Abort(epoch=2, by="b", why="b fell"), [1, 2]),
    ],
)
def test_a_failing_member_aborts_both_quorums_and_a_failing_joiner_only_its_own(
    section: str, name: str, value: object, over: list[int]
) -> None:
    talk = at_work()
    ask(talk, "c")
    talk.change("epoch", "", next_quorum("c"))
    effects = talk.change(section, name, value)
    assert [e.quorum_id for e in effects if isinstance(e, ev.AbortWork)] == over


def test_a_replica_that_waits_to_join_aborts_nothing_when_it_fails() -> None:
    """The other members continue without it, and it requests a quorum again."""
    talk = Talk("c", current=RUNNING)
    talk.hear(ev.Want(version=FRESH))
    for other in "ab":
        talk.change("members", other, record(other))
    only(talk.change("epoch", "", next_quorum("c")), ev.Offer)
    effects = talk.hear(ev.Want(version=FRESH, failed="no connection", offered=2))
    assert none_of(effects, ev.PutAbort)
    assert only(effects, ev.Hold).ticket == ticket("c", 3)
    depart = only(talk.hear(ev.Died("SIGKILL")), ev.Depart)
    assert depart.abort is None


def test_a_spare_is_told_why_it_waits() -> None:
    talk = Talk("c", current=RUNNING)
    talk.machine.policy = Policy(max_replicas=2)
    for other in "ab":
        talk.change("members", other, record(other))
    assert "as a spare" in only(talk.hear(ev.Want(version=FRESH)), ev.Waiting).reason


def test_a_leaving_member_is_offered_the_quorum_that_excludes_it() -> None:
    talk = at_work("b")
    leaving = only(talk.hear(ev.Leaving()), ev.Hold).ticket
    assert leaving is not None
    assert leaving.leaving
    without = Quorum(id=2, members=(QuorumMember("a", "a1", FIRST),), after=1)
    assert only(talk.change("epoch", "", without), ev.Offer).quorum == without
    assert only(talk.hear(ev.Goodbye(planned=True)), ev.Depart).abort is None

    other = at_work("a")
    ask(other, "b", leaving=True)
    put = only(other.tick(POLICY.gather_window), ev.PutQuorum).quorum
    assert (put.members, put.after) == (without.members, 1)
    other.change("epoch", "", without)
    gone = other.change("departed", "b", Departed(replica_id="b", incarnation="b1", how="left"))
    assert none_of(gone, ev.AbortWork)


def test_a_member_that_left_the_running_quorum_does_not_enter_its_planned_successor() -> None:
    """It would have to enter that quorum with a state that it has not reached."""
    talk = at_work()
    ask(talk, "c")
    talk.hear(ev.Want(version=FIRST, failed="a step failed", left=1, offered=1))
    effects = talk.change("epoch", "", next_quorum("c"))
    assert none_of(effects, ev.Offer)
    assert only(effects, ev.PutAbort).abort.epoch == 2


def view(quorum: Quorum, *tickets: Ticket, live: str = "abc", **more: object) -> View:
    held = {t.replica_id: t for t in tickets}
    seen = {r: 0.0 for r, t in held.items() if t.epoch > quorum.id}
    return View(
        members={r: record(r) for r in live},
        tickets=held,
        quorum=quorum,
        tickets_seen=seen,
        **more,  # type: ignore[arg-type]
    )


def names(answer: Propose | Wait) -> str:
    return "".join(s.replica_id for s in answer.members) if isinstance(answer, Propose) else ""


def test_only_one_planned_quorum_exists_at_a_time() -> None:
    """A later joiner waits for the next planned quorum. Otherwise no quorum would ever be entered."""
    pending = next_quorum("c")
    assert not names(follow(view(pending, ticket("d", 3), live="abcd"), RUNNING, FIRST, Policy(), 9.0))
    again = view(pending, ticket("c", 3), ticket("d", 3), live="abcd")
    assert names(follow(again, RUNNING, FIRST, Policy(), 9.0)) == "abcd", "c has given it up"
    late = view(pending, live="ab", gone_since={"c": 9.0})
    assert not names(follow(late, RUNNING, FIRST, Policy(), 9.5)), "its key may have yet to be seen here"
    assert names(follow(late, RUNNING, FIRST, Policy(), 9.0 + UNSEEN_S)) == "ab"


def test_a_fast_growing_job_is_not_interrupted_for_each_joiner() -> None:
    """A leaving member does not have to wait."""
    asks = view(RUNNING, ticket("c", 2))
    early = follow(asks, RUNNING, FIRST, Policy(), 9.0, begun=8.5)
    assert isinstance(early, Wait)
    assert early.until == 8.5 + PAUSE_S
    assert names(follow(asks, RUNNING, FIRST, Policy(), 9.5, begun=8.5)) == "abc"
    leaves = view(RUNNING, Ticket(replica_id="b", incarnation="b1", epoch=2, leaving=True))
    assert names(follow(leaves, RUNNING, FIRST, Policy(), 9.0, begun=8.5)) == "a"


def test_only_a_quorum_that_has_lost_members_admits_a_replica_without_a_new_pause() -> None:
    """A killed replica returns at once, but a replica that dies during each heal must not stop training."""
    assert not restarts_pause(next_quorum("c"), next_quorum(number=3))
    assert restarts_pause(RUNNING, next_quorum(number=3)), "a joiner has died before its first commit"
    assert restarts_pause(next_quorum("c", "d"), next_quorum("e", number=3))
    assert restarts_pause(None, RUNNING)


def test_a_joiner_is_not_admitted_if_it_cannot_reach_a_member_or_the_job_is_full() -> None:
    apart = Ticket(replica_id="c", incarnation="c1", epoch=2, unreached=("b",))
    assert not names(follow(view(RUNNING, apart), RUNNING, FIRST, Policy(), 9.0))
    assert not names(follow(view(RUNNING, ticket("c", 2)), RUNNING, FIRST, Policy(max_replicas=2), 9.0))
    gone = Ticket(replica_id="a", incarnation="a1", epoch=2, leaving=True)
    full = follow(view(RUNNING, gone, ticket("c", 2)), RUNNING, FIRST, Policy(max_replicas=2), 9.0)
    assert names(full) == "bc", "a spare takes the place of one who leaves"
    assert not names(follow(view(RUNNING, gone), RUNNING, FIRST, Policy(min_replicas=2), 9.0))


def test_a_missing_or_failed_member_prevents_a_planned_change() -> None:
    """I7: a member without a lease may still be training. A member with a ticket has ended the quorum."""
    gone = view(RUNNING, ticket("c", 2), live="ac", gone_since={"b": 1.0})
    assert not names(follow(gone, RUNNING, FIRST, Policy(), 9.0))
    assert not names(follow(view(RUNNING, ticket("b", 2), ticket("c", 2)), RUNNING, FIRST, Policy(), 9.0))


def test_a_replica_that_only_waited_to_join_does_not_replace_the_members() -> None:
    """I1: the members may have kept training in the previous quorum, which no other replica can know."""
    alone = view(next_quorum("c"), ticket("c", 3), live="abc")
    assert isinstance(decide(alone, Policy(), 1e6), Wait)
    lost = view(next_quorum("c"), ticket("c", 3), live="c", gone_since={"a": 0.0, "b": 0.0})
    assert isinstance(decide(lost, Policy(takeover_after=90.0), 80.0), Wait)
    assert names(decide(lost, Policy(takeover_after=90.0), 91.0)) == "c"


def test_a_joiner_with_a_checkpoint_of_the_running_quorum_is_not_counted_as_its_member() -> None:
    """If the training members are suspended before it has healed, only they hold the newest state (I1)."""
    talk = at_work()
    ask(talk, "c", version=Version(1, 40))
    put = only(talk.tick(max(POLICY.gather_window, PAUSE_S)), ev.PutQuorum).quorum
    assert {s.replica_id: s.version for s in put.members}["a"] > Version(1, 40)


def test_a_planned_quorum_does_not_advance_the_version_of_members_that_have_not_committed() -> None:
    """In local training, no member would otherwise have the version that the quorum records."""
    talk = Talk("a")
    talk.run_in(1, "ab")
    talk.hear(ev.Entered(1, Version(1, 0)))
    ask(talk, "c")
    put = only(talk.tick(max(POLICY.gather_window, PAUSE_S)), ev.PutQuorum).quorum
    assert put.newest() == Version(1, 0)


@pytest.mark.parametrize("asked", [True, False])
def test_a_member_that_leaves_at_its_own_end_is_not_marked_as_asked_to_leave(asked: bool) -> None:
    """The other members wait in neither case, but `ftkit launch` must know which groups have finished."""
    talk = at_work()
    assert only(talk.hear(ev.Leaving(asked)), ev.Hold).ticket.leaving
    assert talk.machine.was_asked is asked


@pytest.mark.parametrize(
    ("settings", "live", "begun", "until"),
    [
        ({}, "abc", 0.0, None),
        ({"gather_window": 0.1}, "abc", 0.0, 50.1),
        ({"expected_replicas": 4}, "abc", 0.0, 50.1),
        ({}, "abcd", 0.0, 50.1),
        ({}, "abc", 50.0, 50.0 + PAUSE_S),
    ],
)
def test_a_joiner_that_completes_the_job_waits_for_no_other(
    settings: dict, live: str, begun: float, until: float | None
) -> None:
    """A window that the user has given still holds, and so does the pause between two joins (I15)."""
    policy = Settings.resolve({}, **{"expected_replicas": 3, **settings}).replace(lease_ttl=3).policy()
    members = {name: record(name) for name in live}
    view = View(members=members, quorum=RUNNING, tickets={"c": ticket("c", 2)}, tickets_seen={"c": 50.0})
    found = follow(view, RUNNING, FIRST, policy, 50.0, begun=begun)
    assert isinstance(found, Propose) if until is None else found.until == until


def test_a_planned_quorum_with_a_lower_id_replaces_the_offered_one() -> None:
    """Two proposals can both succeed after etcd has lost its data."""
    talk = at_work()
    ask(talk, "c")
    for number in (5, 3):
        assert only(talk.change("epoch", "", next_quorum("c", number=number)), ev.Offer).quorum.id == number


@pytest.mark.parametrize(("copied", "is_planned"), [(Version(1, 8), True), (Version(1, 9), False)])
def test_a_latecomer_with_the_members_version_waits_for_their_commit(copied, is_planned) -> None:
    """It could otherwise pass for a training member, and continue without the real ones (I1)."""
    talk = at_work()
    talk.tick(PAUSE_S)
    ask(talk, "c")
    talk.change("epoch", "", next_quorum("c"))
    talk.hear(ev.Entered(2, healed_to=Version(1, 9)))
    ask(talk, "d", 3, version=copied)
    assert none_of(talk.tick(POLICY.gather_window), ev.PutQuorum) != is_planned
    if not is_planned:
        talk.hear(ev.Entered(2, Version(2, 10)))
        assert only(talk.tick(PAUSE_S), ev.PutQuorum).quorum.newest() == Version(2, 10)
