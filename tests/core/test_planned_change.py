"""Planned changes: who joins or leaves, and those who train on notice nothing of it before the vote."""

from __future__ import annotations

import pytest

from ftkit.core import events as ev
from ftkit.core.model import FRESH, Abort, Departed, Policy, Quorum, Seat, Ticket, Version
from ftkit.core.planned_change import PAUSE_S, UNSEEN_S, follow
from ftkit.core.quorum import Propose, View, Wait, decide
from tests.core.talk import POLICY, Talk, none_of, only, record, ticket

FIRST = Version(1, 1)
"""What the first step of the running quorum has led to."""

RUNNING = Quorum(id=1, seats=(Seat("a", "a1", FRESH), Seat("b", "b1", FRESH)))


def next_quorum(*others: str, number: int = 2) -> Quorum:
    """The quorum after the running one: `a`, `b` and newcomers."""
    seats = [Seat(r, f"{r}1", FIRST) for r in "ab"] + [Seat(r, f"{r}1", FRESH) for r in others]
    return Quorum(id=number, seats=tuple(seats), after=1)


def at_work(name: str = "a") -> Talk:
    """Return a member that trains in quorum 1 with another one."""
    talk = Talk(name)
    talk.run_in(1, "ab")
    talk.hear(ev.Entered(1, FIRST))
    return talk


def ask(talk: Talk, name: str, number: int = 2, **more: object) -> list[ev.Effect]:
    talk.change("members", name, record(name))
    asked = Ticket(replica_id=name, incarnation=f"{name}1", epoch=number, **more)  # type: ignore[arg-type]
    return talk.change("tickets", name, asked)


def test_a_quorum_with_a_newcomer_is_proposed_while_the_members_train_on() -> None:
    """They hold no ticket, and none waits for them to stop."""
    talk = at_work()
    assert none_of(ask(talk, "c"), ev.PutQuorum)
    put = only(talk.tick(max(POLICY.gather_window, PAUSE_S)), ev.PutQuorum).quorum
    assert (put.id, put.seats, put.after) == (2, next_quorum("c").seats, 1)


def test_its_members_are_told_of_it_and_nothing_ends() -> None:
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
def test_a_member_that_fails_ends_both_quorums_and_a_newcomer_only_its_own(
    section: str, name: str, value: object, over: list[int]
) -> None:
    talk = at_work()
    ask(talk, "c")
    talk.change("epoch", "", next_quorum("c"))
    effects = talk.change(section, name, value)
    assert [e.quorum_id for e in effects if isinstance(e, ev.AbortWork)] == over


def test_who_waits_to_join_ends_nothing_when_it_fails() -> None:
    """The others go on without it; it asks again."""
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


def test_one_who_is_to_leave_is_left_out_and_told_when_the_others_can_do_without_it() -> None:
    talk = at_work("b")
    leaving = only(talk.hear(ev.Leaving()), ev.Hold).ticket
    assert leaving is not None
    assert leaving.leaving
    without = Quorum(id=2, seats=(Seat("a", "a1", FIRST),), after=1)
    assert only(talk.change("epoch", "", without), ev.Offer).quorum == without
    assert only(talk.hear(ev.Goodbye(planned=True)), ev.Depart).abort is None

    other = at_work("a")
    ask(other, "b", leaving=True)
    put = only(other.tick(POLICY.gather_window), ev.PutQuorum).quorum
    assert (put.seats, put.after) == (without.seats, 1)
    other.change("epoch", "", without)
    gone = other.change("departed", "b", Departed(replica_id="b", incarnation="b1", how="left"))
    assert none_of(gone, ev.AbortWork)


def test_who_left_the_running_quorum_does_not_enter_the_one_after_it() -> None:
    """It was to enter it from a state that it has not reached."""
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
    return "".join(s.replica_id for s in answer.seats) if isinstance(answer, Propose) else ""


def test_one_planned_quorum_at_a_time() -> None:
    """A newcomer that asks meanwhile waits for the next; else none would ever be entered."""
    pending = next_quorum("c")
    assert not names(follow(view(pending, ticket("d", 3), live="abcd"), RUNNING, FIRST, Policy(), 9.0))
    again = view(pending, ticket("c", 3), ticket("d", 3), live="abcd")
    assert names(follow(again, RUNNING, FIRST, Policy(), 9.0)) == "abcd", "c has given it up"
    late = view(pending, live="ab", gone_since={"c": 9.0})
    assert not names(follow(late, RUNNING, FIRST, Policy(), 9.5)), "its key may have yet to be seen here"
    assert names(follow(late, RUNNING, FIRST, Policy(), 9.0 + UNSEEN_S)) == "ab"


def test_a_job_that_grows_fast_is_not_interrupted_for_each_newcomer() -> None:
    """Who leaves waits for nothing."""
    asks = view(RUNNING, ticket("c", 2))
    early = follow(asks, RUNNING, FIRST, Policy(), 9.0, begun=8.5)
    assert isinstance(early, Wait)
    assert early.until == 8.5 + PAUSE_S
    assert names(follow(asks, RUNNING, FIRST, Policy(), 9.5, begun=8.5)) == "abc"
    leaves = view(RUNNING, Ticket(replica_id="b", incarnation="b1", epoch=2, leaving=True))
    assert names(follow(leaves, RUNNING, FIRST, Policy(), 9.0, begun=8.5)) == "a"


def test_nobody_is_let_in_who_cannot_reach_a_member_or_for_whom_there_is_no_room() -> None:
    apart = Ticket(replica_id="c", incarnation="c1", epoch=2, unreached=("b",))
    assert not names(follow(view(RUNNING, apart), RUNNING, FIRST, Policy(), 9.0))
    assert not names(follow(view(RUNNING, ticket("c", 2)), RUNNING, FIRST, Policy(max_replicas=2), 9.0))
    gone = Ticket(replica_id="a", incarnation="a1", epoch=2, leaving=True)
    full = follow(view(RUNNING, gone, ticket("c", 2)), RUNNING, FIRST, Policy(max_replicas=2), 9.0)
    assert names(full) == "bc", "a spare takes the place of one who leaves"
    assert not names(follow(view(RUNNING, gone), RUNNING, FIRST, Policy(min_replicas=2), 9.0))


def test_a_missing_or_a_failed_member_is_no_planned_change() -> None:
    """I7: who has lost its lease may be at work; who holds a ticket has ended the quorum."""
    gone = view(RUNNING, ticket("c", 2), live="ac", gone_since={"b": 1.0})
    assert not names(follow(gone, RUNNING, FIRST, Policy(), 9.0))
    assert not names(follow(view(RUNNING, ticket("b", 2), ticket("c", 2)), RUNNING, FIRST, Policy(), 9.0))


def test_who_only_waited_to_join_does_not_stand_in_for_the_members() -> None:
    """I1: they may have trained on in the quorum before, which nobody else can know."""
    alone = view(next_quorum("c"), ticket("c", 3), live="abc")
    assert isinstance(decide(alone, Policy(), 1e6), Wait)
    lost = view(next_quorum("c"), ticket("c", 3), live="c", gone_since={"a": 0.0, "b": 0.0})
    assert isinstance(decide(lost, Policy(takeover_after=90.0), 80.0), Wait)
    assert names(decide(lost, Policy(takeover_after=90.0), 91.0)) == "c"


def test_who_comes_with_a_checkpoint_of_the_running_quorum_has_not_been_in_it() -> None:
    """If those at work stand still before it has healed, they alone hold the newest state (I1)."""
    talk = at_work()
    ask(talk, "c", version=Version(1, 40))
    put = only(talk.tick(max(POLICY.gather_window, PAUSE_S)), ev.PutQuorum).quorum
    assert {s.replica_id: s.version for s in put.seats}["a"] > Version(1, 40)


def test_those_who_train_before_the_first_commit_are_at_no_later_step() -> None:
    """So it is with local training: none of them would be at the version that the quorum says."""
    talk = Talk("a")
    talk.run_in(1, "ab")
    talk.hear(ev.Entered(1, Version(1, 0)))
    ask(talk, "c")
    put = only(talk.tick(max(POLICY.gather_window, PAUSE_S)), ev.PutQuorum).quorum
    assert put.newest() == Version(1, 0)


@pytest.mark.parametrize("asked", [True, False])
def test_who_stands_aside_at_its_own_end_was_not_asked_to_leave(asked: bool) -> None:
    """The others wait for neither, but `ftkit launch` must know who has come to its end."""
    talk = at_work()
    assert only(talk.hear(ev.Leaving(asked)), ev.Hold).ticket.leaving
    assert talk.machine.was_asked is asked
