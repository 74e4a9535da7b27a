"""The cached view of etcd: what the watches have reported, since when, and how far it can be trusted."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftkit.core import events as ev
from ftkit.core.model import FRESH, Departed, Quorum, QuorumMember, Record, Ticket, Version
from ftkit.core.quorum import exit_reason, is_live, pending_ticket
from ftkit.core.seen import RETRY_S, Repeater, Seen


def record(name: str, incarnation: str) -> Record:
    return Record(replica_id=name, incarnation=incarnation)


def put(name: str, incarnation: str, revision: int) -> ev.Changed:
    return ev.Changed("members", name, record(name, incarnation), revision)


def gone(name: str, revision: int) -> ev.Changed:
    return ev.Changed("members", name, None, revision)


def quorum(id: int, revision: int, **incarnations: str) -> ev.Changed:
    entries = tuple(QuorumMember(r, i, FRESH) for r, i in sorted(incarnations.items()))
    return ev.Changed("epoch", "", Quorum(id=id, members=entries), revision)


def seen(*events: ev.Listed | ev.Changed) -> Seen:
    """Apply events, one per second."""
    made = Seen()
    for now, event in enumerate(events):
        made.absorb(event, float(now))
    return made


def test_a_listing_replaces_all_known_keys_of_its_section() -> None:
    made = seen(put("a", "a1", 1), ev.Listed("members", (put("b", "b1", 2),)))
    assert set(made.members) == {"b"}
    assert made.listed == {"members"}


def test_an_absence_counts_from_when_it_is_first_seen() -> None:
    made = seen(put("a", "a1", 1), quorum(1, 2, a="a1"), gone("a", 3), put("b", "b1", 4))
    assert made.gone_since == {"a": 2.0}


def test_an_absence_counts_from_the_start_of_the_quorum_at_the_earliest() -> None:
    """The member may have been missing, restarted and rejoined unnoticed, because the watches lag."""
    made = seen(put("a", "a1", 1), quorum(1, 2, a="a1"), gone("a", 3), quorum(2, 9, a="a2"))
    assert made.gone_since == {"a": 3.0}


def test_an_absence_restarts_after_a_listing() -> None:
    """A member may have returned and trained in the gap between two watches (I3)."""
    made = seen(put("a", "a1", 1), quorum(1, 2, a="a1"), gone("a", 3), ev.Listed("members"))
    assert made.gone_since == {"a": 3.0}


def test_timers_restart_after_etcd_was_silent() -> None:
    made = seen(quorum(1, 2, a="a1"), put("b", "b1", 3))
    made.absorb(ev.Changed("tickets", "b", Ticket(replica_id="b", incarnation="b1", epoch=2)), 4.0)
    made.restart_clocks(50.0)
    assert made.gone_since == {"a": 50.0}
    assert made.tickets_seen == {"b": 50.0}


def test_a_ticket_is_dated_only_while_it_is_valid() -> None:
    made = seen(put("b", "b1", 1))
    ticket = Ticket(replica_id="b", incarnation="b1", epoch=2, version=Version(1, 5))
    made.absorb(ev.Changed("tickets", "b", ticket, 2), 7.0)
    assert made.tickets_seen == {"b": 7.0}
    made.absorb(quorum(2, 3, b="b1"), 8.0)
    assert made.tickets_seen == {}


def test_a_record_older_than_the_quorum_is_no_proof_that_its_member_was_replaced() -> None:
    """The quorum names a2. The watch of the members still shows a1 only because it lags."""
    made = seen(put("a", "a1", 1), quorum(2, 9, a="a2"))
    assert exit_reason(made, QuorumMember("a", "a2", FRESH)) is None
    made.absorb(put("a", "a2", 8), 3.0)
    assert exit_reason(made, QuorumMember("a", "a2", FRESH)) is None


def test_a_record_newer_than_the_quorum_is_proof() -> None:
    made = seen(quorum(2, 5, a="a1"), put("a", "a2", 6))
    assert exit_reason(made, QuorumMember("a", "a1", FRESH)) == "was started again"


def test_a_replaced_incarnation_counts_as_dead_regardless_of_revisions() -> None:
    """The proposer did not know of the replacement yet, and named the dead incarnation."""
    made = seen(put("a", "a1", 1), put("a", "a2", 2), quorum(2, 5, a="a1"))
    assert exit_reason(made, QuorumMember("a", "a1", FRESH)) == "was started again"
    made = seen(put("a", "a1", 1), gone("a", 2), put("a", "a2", 3), quorum(2, 5, a="a1"))
    assert exit_reason(made, QuorumMember("a", "a1", FRESH)) == "was started again"


def test_an_effect_is_repeated_until_it_changes_or_is_cleared() -> None:
    repeat = Repeater()
    assert repeat.due("hold", "x", 0.0)
    assert not repeat.due("hold", "x", RETRY_S / 2)
    assert repeat.due("hold", "x", RETRY_S)
    assert repeat.due("hold", "y", RETRY_S)
    repeat.clear("hold")
    assert repeat.due("hold", "y", RETRY_S)
    assert not repeat.due("hold", "y", 99.0, once=True)


def test_an_unconfirmed_effect_is_repeated_with_backoff() -> None:
    """A thousand members that each write twice a second would keep a slow etcd from catching up."""
    repeat = Repeater()
    times = [now / 10 for now in range(200) if repeat.due("hold", "x", now / 10)]
    assert times == [0.0, 0.5, 1.5, 3.5, 5.5, 7.5, 9.5, 11.5, 13.5, 15.5, 17.5, 19.5]
    repeat.clear("hold")
    assert repeat.due("hold", "x", 20.0)
    assert repeat.due("hold", "x", 20.0 + RETRY_S), "an effect that is requested again is soon repeated"


NAMES = "abc"
INCARNATIONS = ("1", "2")


@st.composite
def news(draw: st.DrawFn) -> ev.Listed | ev.Changed:
    """Draw any event that a watch of three members may report."""
    section = draw(st.sampled_from(["members", "tickets", "departed", "epoch"]))
    values: dict[str, st.SearchStrategy[object]] = {
        "members": st.builds(record, st.just("x"), st.sampled_from(INCARNATIONS)),
        "departed": st.builds(Departed, replica_id=st.just("x"), incarnation=st.sampled_from(INCARNATIONS)),
        "tickets": st.builds(
            Ticket,
            replica_id=st.just("x"),
            incarnation=st.sampled_from(INCARNATIONS),
            epoch=st.integers(1, 3),
        ),
        "epoch": st.builds(
            lambda id, entries: Quorum(
                id=id, members=tuple(QuorumMember(r, i, FRESH) for r, i in sorted(entries.items()))
            ),
            st.integers(1, 3),
            st.dictionaries(st.sampled_from(NAMES), st.sampled_from(INCARNATIONS)),
        ),
    }
    names = st.just("") if section == "epoch" else st.sampled_from(NAMES)
    if draw(st.integers(0, 4)):
        value = draw(st.none() | values[section])
        return ev.Changed(section, draw(names), value, draw(st.integers(1, 9)))  # type: ignore[arg-type]
    items = draw(st.dictionaries(names, values[section]))
    found = [ev.Changed(section, r, v, draw(st.integers(1, 9))) for r, v in items.items()]  # type: ignore[arg-type]
    return ev.Listed(section, tuple(found))  # type: ignore[arg-type]


@given(st.lists(news(), max_size=25))
@settings(max_examples=100)
@pytest.mark.slow
def test_incremental_updates_give_the_same_view_as_a_full_scan(script: list) -> None:
    """A change has the same cost in a job of any size, because only the affected member is examined."""
    made = Seen()
    since: dict[tuple[str, str], float] = {}
    for now, event in enumerate(script):
        before = 0 if made.quorum is None else made.quorum.id
        made.absorb(event, float(now))
        entries = () if made.quorum is None else made.quorum.members
        new_quorum = made.quorum is None or made.quorum.id != before
        if new_quorum or (isinstance(event, ev.Listed) and event.section == "members"):
            since = {key: at for key, at in since.items() if key[0] != "empty"}
        holds = {("stands", r) for r in made.tickets if pending_ticket(made, r) is not None}
        holds |= {("empty", s.replica_id) for s in entries if not is_live(made, s)}
        since = {key: since.get(key, float(now)) for key in holds}
        assert made.tickets_seen == {r: at for (what, r), at in since.items() if what == "stands"}
        assert made.gone_since == {r: at for (what, r), at in since.items() if what == "empty"}
        ended = [s for s in entries if exit_reason(made, s) is not None]
        if made.quorum is not None:
            doubted = made.in_doubt(made.quorum)
            assert [s for s in doubted if exit_reason(made, s) is not None] == ended
            assert set(made.gone_since) <= {s.replica_id for s in doubted}
