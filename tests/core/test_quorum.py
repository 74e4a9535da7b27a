"""The seven rules of quorum formation, tested one by one and against a naive reference implementation."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftkit.core.model import (
    BROKEN,
    FRESH,
    Departed,
    Finished,
    Policy,
    Quorum,
    QuorumMember,
    Ticket,
    Version,
)
from ftkit.core.quorum import Propose, View, Wait, decide, exit_reason, proposers
from tests.core.twin import twin
from tests.support.quorums import POLICY, V, quorum, record, ticket, view


def names(decision: Propose | Wait) -> str:
    """Return the letters of the proposed members, and fail if there is no proposal."""
    assert isinstance(decision, Propose), decision
    return "".join(s.replica_id for s in decision.members)


def reason(decision: Propose | Wait) -> str:
    assert isinstance(decision, Wait), decision
    return decision.reason


def test_the_first_quorum_waits_for_min_replicas_and_then_for_the_gather_window() -> None:
    policy = Policy(min_replicas=2, gather_window=1.0)
    one = view("a", [ticket("a", 1)])
    assert "1 of at least 2" in reason(decide(one, policy, 0.0))
    two = view("ab", [ticket("a", 1), ticket("b", 1)], tickets_seen={"a": 0.0, "b": 5.0})
    assert decide(two, policy, 5.5) == Wait(reason="gathering replicas for 1 s", until=6.0)
    assert names(decide(two, policy, 6.0)) == "ab"


def test_rule_2_does_not_wait_for_members_that_refuse_connections_unless_they_are_the_majority() -> None:
    """A proposer behind a firewall sees all others refuse, and must not continue without them."""
    current = quorum(7, dict.fromkeys("abc", V(6, 9)))
    a, b = (ticket(name, 8, V(7, 9)) for name in "ab")
    assert names(decide(view("abc", [a, b], current, refusing=frozenset("c")), POLICY, 0.0)) == "ab"
    for refusing in ("c", "bc"):
        alone = view("abc", [a], current, refusing=frozenset(refusing))
        assert "waiting for b, c" in reason(decide(alone, POLICY, 0.0))


def test_rule_1_only_live_members_with_a_ticket_for_the_next_quorum_are_candidates() -> None:
    current = quorum(7, {"a": V(6, 9), "b": V(6, 9)})
    stale = view("ab", [ticket("a", 8, V(7, 9)), ticket("b", 7, V(6, 9))], current)
    assert "waiting for b of quorum 7 to stop" in reason(decide(stale, POLICY, 1.0))
    other = view("a", [ticket("a", 8, V(7, 9)), ticket("b", 8, V(7, 9))], current)
    assert names(decide(other, POLICY, 1.0)) == "a"
    restarted = view("a", [ticket("a", 8, V(7, 9), incarnation="0")], current)
    assert "no member asks" in reason(decide(restarted, POLICY, 1.0))


def test_rule_2_a_live_member_is_waited_for_but_not_forever() -> None:
    """A keeper may be alive while its trainer hangs."""
    current = quorum(7, {"a": V(6, 9), "b": V(6, 9)})
    seen = view("ab", [ticket("a", 8, V(7, 9))], current)
    decision = decide(seen, POLICY, 3.0)
    assert reason(decision) == "waiting for b of quorum 7 to stop, 3.0 s of 10 s"
    assert isinstance(decision, Wait)
    assert decision.until == 10.0
    assert names(decide(seen, POLICY, 10.0)) == "a"


def test_rule_2_the_wait_does_not_count_from_a_request_to_salvage_a_step() -> None:
    """I13: b asked in the middle of a long step, so its request does not show that c is late."""
    current = quorum(7, dict.fromkeys("abc", V(6, 9)))
    tickets = [ticket("a", 8, V(7, 9)), ticket("b", 8, V(7, 9), salvages=True)]
    seen = view("abc", tickets, current, tickets_seen={"a": 20.0, "b": 0.0})
    assert reason(decide(seen, POLICY, 21.0)) == "waiting for c of quorum 7 to stop, 1.0 s of 10 s"
    assert names(decide(seen, POLICY, 30.0)) == "ab"


def test_rule_2_a_leaving_member_is_not_waited_for() -> None:
    current = quorum(7, {"a": V(6, 9), "b": V(6, 9)})
    seen = view("ab", [ticket("a", 8, V(7, 9)), ticket("b", 8, V(7, 9), leaving=True)], current)
    assert names(decide(seen, POLICY, 0.0)) == "a"


def test_rule_3_too_few_members_form_no_quorum() -> None:
    current = quorum(7, {"a": V(6, 9), "b": V(6, 9)})
    seen = view("a", [ticket("a", 8, V(7, 9))], current)
    assert "1 of at least 2" in reason(decide(seen, Policy(min_replicas=2), 99.0))


def test_rule_4_outsiders_wait_until_a_vanished_member_must_have_fenced_itself() -> None:
    """I3: without proof of death, the member may still be committing."""
    current = quorum(7, {"a": V(6, 9)})
    seen = view("b", [ticket("b", 8)], current, gone_since={"a": 100.0})
    decision = decide(seen, POLICY, 110.0)
    assert isinstance(decision, Wait)
    assert decision.until == 130.0
    taken = decide(seen, POLICY, 130.0)
    assert names(taken) == "b"
    assert isinstance(taken, Propose)
    assert taken.absent == ("a",)
    assert not taken.unless_recent


def test_rule_4_lets_the_recent_keys_decide_early_only_if_they_can_tell() -> None:
    def decided(now: float = 110.0, entries="a", live: str = "b", trusts: bool = True, **more: Any):
        current, gone = quorum(7, dict.fromkeys(entries, V(6, 9)), **more), dict.fromkeys(entries, 100.0)
        return decide(
            view(live, [ticket("b", 8)], current, gone_since=gone, trusts_recent_keys=trusts), POLICY, now
        )

    assert decided(104.0).until == 105.0
    assert (decided().unless_recent, decided().absent) == (True, ("a",))
    assert not decided(130.0).unless_recent
    assert decided(restored=True).until == decided(trusts=False).until == 130.0
    assert decided(entries=[f"a{number}" for number in range(101)]).until == 130.0
    assert "held by c" in reason(decided(entries="ac", live="bc"))


@pytest.mark.parametrize(("reached_at", "until"), [(97.0, 102.0), (76.0, None), (74.0, 105.0)])
def test_rule_4_counts_an_early_contact_unless_a_long_outage_may_have_followed(reached_at, until) -> None:
    known = {"gone_since": {"a": 100.0}, "trusts_recent_keys": True, "reached_at": reached_at}
    decision = decide(view("b", [ticket("b", 8)], quorum(7, {"a": V(6, 9)}), **known), POLICY, 100.0)
    assert decision.unless_recent if until is None else decision.until == until


def test_rule_4_proof_of_death_ends_the_wait() -> None:
    current = quorum(7, {"a": V(6, 9)})
    dead = {"a": Departed(replica_id="a", incarnation="1", how="SIGKILL")}
    assert names(decide(view("b", [ticket("b", 8)], current, departed=dead), POLICY, 5.0)) == "b"


def test_rule_4_a_new_incarnation_is_proof_of_death_unless_its_key_is_stale() -> None:
    """The watch of the member keys may lag behind a quorum that names a newer incarnation."""
    current = quorum(7, {"a": V(6, 9)})
    members = {"a": record("a", "2"), "b": record("b")}
    asked = {"b": ticket("b", 8)}
    seen = View(members=members, tickets=asked, quorum=current, tickets_seen={"b": 0.0})
    assert names(decide(seen, POLICY, 5.0)) == "b"
    behind = View(members=members, tickets=asked, quorum=current, behind={"a"})
    assert "disappeared without proof" in reason(decide(behind, POLICY, 5.0))


def test_rule_4_outsiders_never_replace_live_members() -> None:
    current = quorum(7, {"a": V(6, 9)})
    decision = decide(view("ab", [ticket("b", 8)], current), POLICY, 1e6)
    assert decision == Wait(reason="quorum 7 is held by a, which did not request a new quorum")


def test_rule_4_a_member_that_has_not_healed_waits_for_the_holders_of_the_state() -> None:
    """I1: a short partition during a heal would otherwise discard all training."""
    current = quorum(8, {"a": V(7, 100), "b": FRESH})
    seen = view("b", [ticket("b", 9, BROKEN)], current, gone_since={"a": 50.0})
    assert "no live member has a complete state" in reason(decide(seen, POLICY, 60.0))
    seen = view("bc", [ticket("b", 9, BROKEN), ticket("c", 9)], current, gone_since={"a": 50.0})
    assert "only a had the state of quorum 8" in reason(decide(seen, POLICY, 60.0))
    assert names(decide(seen, POLICY, 80.0)) == "bc"


def test_rule_4_a_live_holder_of_the_state_gets_the_time_of_an_evaluation() -> None:
    """I16: the quorum has failed while a evaluates, and b has not received the state yet."""
    policy = Policy(takeover_after=90.0, busy_timeout=600.0)
    current = quorum(8, {"a": V(7, 100), "b": FRESH})
    busy = view("ab", [ticket("b", 9)], current)
    assert "only a may hold the state of quorum 8" in reason(decide(busy, policy, 599.0))
    assert names(decide(busy, policy, 600.0)) == "b"
    vanished = view("b", [ticket("b", 9)], current, gone_since={"a": 0.0})
    assert names(decide(vanished, policy, 90.0)) == "b"


def test_rule_4_a_joiner_with_the_initial_state_of_the_quorum_does_not_replace_its_members() -> None:
    """I1: a continued from step 100, while c was restored from a checkpoint of that step."""
    current = quorum(8, {"a": V(7, 100), "b": FRESH})
    tickets = [ticket("b", 9, BROKEN), ticket("c", 9, V(7, 100))]
    seen = view("bc", tickets, current, gone_since={"a": 50.0})
    assert "only a had the state of quorum 8" in reason(decide(seen, POLICY, 60.0))


def test_rule_5_shrink_only_excludes_joiners_if_enough_members_remain() -> None:
    current = quorum(7, {"a": V(6, 9), "b": V(6, 9)})
    tickets = [ticket("a", 8, V(7, 9), shrink_only=True), ticket("c", 8)]
    assert names(decide(view("ac", tickets, current), POLICY, 0.0)) == "a"
    assert names(decide(view("ac", tickets, current), Policy(min_replicas=2), 0.0)) == "ac"


def test_members_that_only_repeat_a_collective_between_steps_do_not_wait_for_more_members() -> None:
    """A member has died during an evaluation, and the survivors continue that evaluation."""
    current = quorum(7, {"a": V(6, 9), "b": V(6, 9), "d": V(6, 9)})
    policy = Policy(min_replicas=3)
    asking = [ticket(r, 8, V(7, 9), shrink_only=True, few_will_do=True) for r in "ab"]
    assert names(decide(view("abc", [*asking, ticket("c", 8)], current), policy, 0.0)) == "ab"
    tickets = [asking[0], ticket("b", 8, V(7, 9)), ticket("c", 8)]  # b is at its next step
    assert names(decide(view("abc", tickets, current), policy, 0.0)) == "abc"


def test_the_last_member_to_end_its_script_does_not_wait_for_more_members() -> None:
    """It has begun a step that no member makes. For a real step, the next quorum needs `min_replicas`."""
    current = quorum(7, {"a": V(6, 9), "b": V(6, 9)})
    for how, decided in (("SIGKILL", False), ("left", True)):
        gone = {"b": Departed(replica_id="b", incarnation="1", how=how)}
        seen = view("a", [ticket("a", 8, V(7, 9))], current, departed=gone)
        assert isinstance(decide(seen, Policy(min_replicas=2), 0.0), Propose) is decided
    alone = view("a", [ticket("a", 9, V(7, 9))], quorum(8, {"a": V(7, 9)}), departed=gone)
    assert "1 of at least 2" in reason(decide(alone, Policy(min_replicas=2), 0.0))


def test_rule_5_a_joiner_that_asks_for_shrink_only_does_not_exclude_itself() -> None:
    """It made the request as a member, and the following quorum excluded it."""
    current = quorum(7, {"a": V(6, 9)})
    tickets = [ticket("a", 8, V(7, 9)), ticket("c", 8, V(6, 9), shrink_only=True)]
    assert names(decide(view("ac", tickets, current), POLICY, 0.0)) == "ac"


def test_rule_6_the_new_id_is_above_all_ids_that_the_candidates_know() -> None:
    """A job that resumes from a checkpoint with an empty etcd must not reuse its earlier ids."""
    decision = decide(view("ab", [ticket("a", 1, V(41, 9)), ticket("b", 50)]), POLICY, 9.0)
    assert isinstance(decision, Propose)
    assert decision.id == 50


@pytest.mark.parametrize(
    ("held", "all_defer", "members"), [(V(7, 9), True, "bc"), (V(7, 9), False, "abc"), (BROKEN, True, "abc")]
)
def test_rule_7_a_member_that_is_behind_is_deferred_only_if_all_sources_ask(held, all_defer, members) -> None:
    """A source that does not ask would not end the quorum for the deferred replica."""
    tickets = [
        ticket("a", 8, held),
        ticket("b", 8, V(7, 10), defers=True),
        ticket("c", 8, V(7, 10), defers=all_defer),
    ]
    decision = decide(view("abc", tickets, quorum(7, dict.fromkeys("abc", V(6, 5)))), POLICY, 0.0)
    assert names(decision) == members
    assert {entry.replica_id for entry in decision.deferred} == set("abc") - set(members)


def test_rule_7_a_deferred_replica_is_awaited_and_admitted_but_never_continues_alone() -> None:
    current = quorum(8, {"b": V(7, 10)}, deferred=(QuorumMember("a", "1", V(7, 9)),))
    behind, source = ticket("a", 9, V(7, 9)), ticket("b", 9, V(7, 10), shrink_only=True)
    assert isinstance(decide(view("ab", [behind], current), POLICY, 1e6), Wait)
    assert isinstance(decide(view("ab", [source], current), POLICY, 0.0), Wait)
    assert names(decide(view("abn", [behind, source, ticket("n", 9)], current), POLICY, 0.0)) == "ab"


def test_spares_are_excluded_but_never_all_holders_of_the_newest_state() -> None:
    current = quorum(7, {"a": V(6, 9), "b": V(6, 9)})
    policy = Policy(max_replicas=2, join_timeout=0.0)
    tickets = [ticket("a", 8, V(7, 9)), ticket("b", 8, V(7, 9)), ticket("c", 8, V(6, 9))]
    assert names(decide(view("abc", tickets, current), policy, 0.0)) == "ab"
    tickets = [ticket("a", 8, BROKEN), ticket("b", 8, V(6, 9)), ticket("c", 8, V(7, 10))]
    assert names(decide(view("abc", tickets, current), policy, 0.0)) == "ac"


def test_after_a_clash_of_ids_an_equal_version_of_an_outsider_is_not_trusted() -> None:
    """I8: in a wiped etcd, an unrelated job has reached the same quorum id and step."""
    current = quorum(2, {"a": V(1, 5)}, restored=True)
    tickets = [ticket("a", 3, V(1, 5)), ticket("n", 3, V(1, 5))]
    assert names(decide(view("an", tickets, current), POLICY, 0.0)) == "a"
    tickets = [ticket("a", 3, V(1, 5)), ticket("n", 3, V(1, 4))]
    assert names(decide(view("an", tickets, current), POLICY, 0.0)) == "an"


def test_proposers_are_the_first_live_members_of_the_quorum_or_else_the_lowest_names() -> None:
    current = quorum(7, dict.fromkeys("bcdef", V(6, 9)))
    assert proposers(view("acdef", [], current)) == ("c", "d", "e")
    assert proposers(view("hgaz", [], current)) == ("a", "g", "h")
    assert proposers(view("", [], current)) == ()


def test_proof_of_death_must_name_this_incarnation_or_its_successor() -> None:
    entry = QuorumMember("a", "1", FRESH)
    other = {"a": Departed(replica_id="a", incarnation="0", how="exit 1")}
    assert exit_reason(view("a", [], departed=other), entry) is None
    later = {"a": Departed(replica_id="a", incarnation="2", how="left", earlier="1")}
    assert exit_reason(view("a", [], departed=later), entry) == "left"
    assert exit_reason(View(members={"a": record("a", "2")}), entry) == "was started again"


versions = st.sampled_from([BROKEN, FRESH, V(1, 3), V(2, 3), V(2, 4)])
flags = st.sampled_from([False, False, False, True])
tokens = st.sampled_from("111122")


@st.composite
def views(draw: st.DrawFn) -> View:
    """Draw arbitrary views, including inconsistent ones. Both implementations must agree on all of them."""
    some = st.lists(st.sampled_from("abcd"), unique=True)
    live, asking, in_quorum = draw(some), draw(some), draw(some)
    tickets = {
        r: Ticket(
            replica_id=r,
            incarnation=draw(tokens),
            epoch=draw(st.integers(1, 5)),
            version=draw(versions),
            leaving=draw(flags),
            shrink_only=draw(flags),
            few_will_do=draw(flags),
            stood_still=draw(flags),
        )
        for r in asking
    }
    entries = tuple(QuorumMember(r, draw(tokens), draw(versions)) for r in sorted(in_quorum))
    times = st.dictionaries(st.sampled_from("abcd"), st.integers(0, 40).map(float))
    return View(
        members={r: record(r, draw(tokens)) for r in live},
        tickets=tickets,
        departed={
            r: Departed(replica_id=r, incarnation=draw(tokens), how=draw(st.sampled_from(["left", "exit 1"])))
            for r in draw(some)
        },
        quorum=Quorum(
            id=draw(st.integers(1, 4)),
            members=entries,
            restored=draw(flags),
            after=draw(st.sampled_from([0, 0, 1])),
        )
        if entries
        else None,
        tickets_seen=draw(times),
        gone_since=draw(times),
        behind=frozenset(draw(some)),
        finished=draw(st.sampled_from([None, None, Finished(version=V(1, 1))])),
    )


@st.composite
def failed_quorums(draw: st.DrawFn) -> View:
    """Draw views in which member a asks to replace its quorum. `views` rarely draws these."""
    live = ["a", *(r for r in "bcd" if not draw(flags))]
    tickets = [
        ticket(r, 4, draw(versions), defers=draw(st.booleans()), shrink_only=draw(flags))
        for r in live
        if r == "a" or draw(st.booleans())
    ]
    deferred = (QuorumMember("d", "1", V(1, 3)),) * draw(flags)
    return msgspec.structs.replace(
        draw(views()),
        members={r: record(r) for r in live},
        tickets={t.replica_id: t for t in tickets},
        tickets_seen={t.replica_id: draw(st.sampled_from([0.0, 5.0])) for t in tickets},
        quorum=quorum(3, {"a": draw(versions), "b": V(2, 3), "c": draw(versions)}, deferred=deferred),
    )


policies = st.builds(
    Policy,
    min_replicas=st.integers(1, 3),
    max_replicas=st.sampled_from([0, 0, 1, 2, 3]),
    join_timeout=st.just(10.0),
    gather_window=st.just(1.0),
    takeover_after=st.just(30.0),
    busy_timeout=st.sampled_from([60.0, 20.0, 0.0]),
)


@pytest.mark.slow
@given(views() | failed_quorums(), policies, st.integers(0, 80).map(float))
@settings(max_examples=500)
def test_the_reference_implementation_makes_the_same_decision(seen: View, policy: Policy, now: float) -> None:
    """If the two implementations differ, one of them is wrong."""
    decision = decide(seen, policy, now)
    if isinstance(decision, Propose):
        assert twin(seen, policy, now) == ("propose", decision.id, (decision.members, decision.absent))
    else:
        assert twin(seen, policy, now) == ("wait", decision.until, None)
        assert decision.reason


@given(views() | failed_quorums(), policies, st.integers(0, 80).map(float))
@settings(max_examples=500)
@pytest.mark.slow
def test_a_wait_with_a_deadline_is_over_at_that_deadline(seen: View, policy: Policy, now: float) -> None:
    """The state machine would otherwise wake up repeatedly for nothing."""
    dated = {**dict.fromkeys("abcd", 0.0), **seen.tickets_seen, **seen.gone_since}
    seen = msgspec.structs.replace(seen, tickets_seen=dated, gone_since=dated)
    for _ in range(4):
        decision = decide(seen, policy, now)
        if isinstance(decision, Propose) or decision.until is None:
            return
        assert decision.until > now
        now = decision.until
    raise AssertionError(f"still waiting: {decision}")


@pytest.mark.slow
@given(views() | failed_quorums(), policies, st.integers(0, 80).map(float))
@settings(max_examples=200)
def test_every_proposal_is_valid(seen: View, policy: Policy, now: float) -> None:
    """Its members are sorted, live and within the limits, its id is new, and one state is complete."""
    decision = decide(seen, policy, now)
    if isinstance(decision, Wait):
        return
    ids = [s.replica_id for s in decision.members]
    assert ids == sorted(set(ids))
    has_left = any(gone.how == "left" for gone in seen.departed.values())
    assert len(ids) >= policy.min_replicas or has_left or any(t.few_will_do for t in seen.tickets.values())
    assert not policy.max_replicas or len(ids) <= policy.max_replicas
    assert all(seen.members[s.replica_id].incarnation == s.incarnation for s in decision.members)
    assert all(decision.id >= seen.tickets[r].epoch > seen.tickets[r].version.epoch - 6 for r in ids)
    assert seen.quorum is None or decision.id > seen.quorum.id
    assert max(s.version for s in decision.members) >= FRESH


def parted(versions: dict[str, Version], apart: dict[str, str], **policy: Any) -> Propose | Wait:
    """Let all members of quorum 7 request the next one. `apart` lists the members that each cannot reach."""
    current = quorum(7, dict.fromkeys(versions, V(6, 9)))
    tickets = [ticket(r, 8, v, unreached=tuple(apart.get(r, ""))) for r, v in versions.items()]
    return decide(view("".join(versions), tickets, current), Policy(**policy), 0.0)


def test_members_that_cannot_reach_each_other_are_separated() -> None:
    """I6: one host without a network must not stop all other hosts from training."""
    equal = dict.fromkeys("abcd", V(6, 9))
    assert names(parted(equal, {"c": "abd", "a": "c", "b": "c", "d": "c"})) == "abd"
    assert names(parted(equal, {"a": "bcd"})) == "bcd", "it is the only one to say so"
    assert names(parted(equal, {"a": "cd", "b": "cd", "c": "ab", "d": "ab"})) == "ab"
    assert names(parted(equal, {"a": "x"})) == "abcd", "whoever is not there parts nobody"


def test_a_partition_does_not_exclude_the_newest_state() -> None:
    """I1: the steps that only one member has committed outweigh a larger number of members."""
    ahead = {"a": V(6, 9), "b": V(6, 9), "c": V(7, 10)}
    assert names(parted(ahead, {"c": "ab"})) == "c"
    assert names(parted(ahead, {"c": "a"})) == "bc"


def test_all_members_try_again_if_too_few_would_remain() -> None:
    assert names(parted(dict.fromkeys("abc", V(6, 9)), {"a": "bc", "b": "ac"}, min_replicas=2)) == "abc"


@given(
    st.dictionaries(st.sampled_from("abcde"), st.integers(0, 2), min_size=1),
    st.dictionaries(st.sampled_from("abcde"), st.sets(st.sampled_from("abcde"))),
    st.integers(1, 3),
)
def test_a_proposal_has_all_members_or_only_members_that_reach_each_other(
    steps: dict[str, int], apart: dict[str, set[str]], least: int
) -> None:
    versions = {r: V(6, step) for r, step in steps.items()}
    current = quorum(7, dict.fromkeys(steps, V(6, 0)))
    tickets = [ticket(r, 8, v, unreached=tuple(sorted(apart.get(r, ())))) for r, v in versions.items()]
    decision = decide(view("".join(steps), tickets, current), Policy(min_replicas=least), 0.0)
    if len(steps) < least:
        assert isinstance(decision, Wait)
        return
    chosen = names(decision)
    assert len(chosen) >= least
    assert max(versions.values()) in {versions[r] for r in chosen}
    if set(chosen) != set(steps):
        assert not any(b in apart.get(a, ()) for a in chosen for b in chosen if a != b)


def test_a_suspended_member_lets_the_members_that_continued_lead() -> None:
    """I9: they may return from a checkpoint that is newer than its state. The wait is bounded."""
    left_behind = Ticket(replica_id="c", incarnation="1", epoch=9, version=V(6, 9), stood_still=True)
    dead = {r: Departed(replica_id=r, incarnation="1", how="SIGKILL") for r in "ab"}
    current = quorum(8, {"a": V(7, 20), "b": V(7, 20)})
    alone = view("c", [left_behind], current, departed=dead, tickets_seen={"c": 0.0})
    assert "other members may have continued during the suspension of" in reason(decide(alone, POLICY, 5.0))
    assert names(decide(alone, POLICY, 31.0)) == "c"
    ended = msgspec.structs.replace(alone, finished=Finished(version=V(8, 30), by="a"))
    assert names(decide(ended, POLICY, 5.0)) == "c", "it only has the end of its script left to do"
    together = view("ac", [left_behind, ticket("a", 9, V(7, 18))], None, tickets_seen={"a": 0.0, "c": 0.0})
    assert names(decide(together, POLICY, 5.0)) == "ac"
