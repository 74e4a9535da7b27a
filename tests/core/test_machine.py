"""The state machine of a single member. The simulation tests many members together."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.machine import RECORD_GRACE_S
from ftkit.core.model import BROKEN, FRESH, Abort, Control, Departed, QuorumMember, Record, Version
from ftkit.core.proposing import PROPOSE_STAGGER_S
from ftkit.core.seen import RETRY_S
from tests.core.talk import POLICY, Talk, none_of, only, quorum, record, ticket


def test_a_member_repeats_the_write_of_its_key_and_ticket_until_it_is_confirmed() -> None:
    """A lost write causes a short delay, not a deadlock."""
    talk = Talk()
    hold = only(talk.hear(ev.Want(version=Version(3, 9))), ev.Hold)
    assert hold.ticket == ticket("a", 4, Version(3, 9))
    assert none_of(talk.tick(RETRY_S / 2), ev.Hold)
    assert only(talk.tick(RETRY_S), ev.Hold) == hold
    talk.hear(ev.Held(hold.ticket))
    assert none_of(talk.tick(9.0), ev.Hold)


def test_a_quorum_that_includes_the_member_is_offered_once_with_all_records() -> None:
    talk = Talk(others="b")
    talk.hear(ev.Want(version=FRESH))
    talk.hold()
    offer = only(talk.change("epoch", "", quorum(1, "ab")), ev.Offer)
    assert set(offer.records) == {"a", "b"}
    assert none_of(talk.tick(1.0), ev.Offer)
    assert talk.machine.running == offer.quorum


def test_a_training_member_writes_nothing() -> None:
    """etcd's load does not depend on the step rate."""
    talk = Talk()
    talk.run_in(1, "abc")
    assert [talk.tick(1.0) for _ in range(5)] == [[]] * 5


def test_an_excluded_member_requests_the_next_quorum_immediately() -> None:
    talk = Talk(others="b")
    talk.hear(ev.Want(version=FRESH))
    talk.hold()
    effects = talk.change("epoch", "", quorum(5, "b"))
    assert none_of(effects, ev.Offer)
    assert only(effects, ev.Hold).ticket == ticket("a", 6)


def test_a_quorum_based_on_a_stale_version_is_declined_and_aborted() -> None:
    """Its plan would treat this member as up to date with a state that it does not have."""
    talk = Talk(others="b")
    talk.hear(ev.Want(version=Version(2, 7)))
    talk.hold()
    effects = talk.change("epoch", "", quorum(3, "ab"))
    assert none_of(effects, ev.Offer)
    assert only(effects, ev.PutAbort).abort.epoch == 3
    ticket_ = only(effects, ev.Hold).ticket
    assert ticket_ is not None
    assert ticket_.epoch == 4


def test_an_unknown_member_of_a_new_quorum_gets_a_grace_period() -> None:
    """The watch of the member keys may lag behind the watch of the quorum."""
    talk = Talk()
    talk.hear(ev.Want(version=FRESH))
    talk.hold()
    assert none_of(talk.change("epoch", "", quorum(1, "ab")), ev.Offer, ev.PutAbort)
    assert only(talk.change("members", "b", record("b"), after=0.5), ev.Offer)
    late = Talk()
    late.hear(ev.Want(version=FRESH))
    late.hold()
    late.change("epoch", "", quorum(1, "ab"))
    assert only(late.tick(RECORD_GRACE_S), ev.PutAbort).abort.why == "b is gone"


def test_a_failing_member_repeats_its_abort_until_etcd_shows_it() -> None:
    talk = Talk()
    talk.run_in(1, "ab")
    effects = talk.hear(ev.Want(version=FRESH, failed="no answer", offered=1))
    abort = only(effects, ev.PutAbort).abort
    assert (abort.epoch, abort.by, abort.why) == (1, "a", "no answer")
    assert only(talk.tick(RETRY_S), ev.PutAbort).abort == abort
    talk.change("abort", "", Abort(epoch=1, by="b"))
    assert none_of(talk.tick(RETRY_S), ev.PutAbort)


def test_a_replica_that_exits_before_its_first_quorum_proves_its_earlier_incarnation_dead() -> None:
    """Its proof overwrites the earlier proof, which the other members may need in order to continue."""
    talk = Talk(others="b")
    talk.hear(ev.Want(version=FRESH))
    talk.hold()
    found = quorum(5, "ab")
    entries = tuple(QuorumMember(name, f"{name}0", FRESH) for name in "ab")
    talk.change("epoch", "", msgspec.structs.replace(found, members=entries))
    departed = only(talk.hear(ev.Died("SIGINT", FRESH)), ev.Depart).departed
    assert departed.proves("a0")
    assert not departed.proves("b0")


def test_leaving_at_a_voted_step_boundary_is_not_an_error() -> None:
    talk = Talk()
    talk.run_in(1, "ab")
    assert none_of(talk.hear(ev.Want(version=Version(1, 4), offered=1)), ev.PutAbort)


def test_a_request_that_crosses_an_offer_is_ignored() -> None:
    """The ranks will receive the offer.

    Otherwise they and the state machine would be in different quorums.
    """
    talk = Talk()
    talk.run_in(4, "ab")
    assert talk.hear(ev.Want(version=FRESH, offered=2)) == []
    assert talk.machine.running is not None
    talk.hear(ev.Want(version=FRESH, offered=4, failed="threw it away"))
    assert talk.machine.running is None


def test_the_end_of_the_running_quorum_is_reported_once() -> None:
    for section, name, value, why in [
        ("abort", "", Abort(epoch=1, by="b", why="b fell"), "b fell"),
        ("epoch", "", quorum(2, "bc"), "superseded by quorum 2"),
        ("departed", "b", Departed(replica_id="b", incarnation="b1", how="SIGKILL"), "b is gone: SIGKILL"),
        ("members", "b", Record(replica_id="b", incarnation="b2"), "b is gone: was started again"),
    ]:
        talk = Talk()
        talk.run_in(1, "ab")
        end = only(talk.change(section, name, value), ev.AbortWork)
        assert (end.quorum_id, end.why) == (1, why)
        assert none_of(talk.tick(1.0), ev.AbortWork)


def test_events_about_other_quorums_and_incarnations_abort_nothing() -> None:
    talk = Talk()
    talk.run_in(3, "ab")
    assert none_of(talk.change("abort", "", Abort(epoch=2)), ev.AbortWork)
    assert none_of(
        talk.change("departed", "b", Departed(replica_id="b", incarnation="b0", how="exit 1")), ev.AbortWork
    )


def test_a_key_that_vanishes_without_proof_of_death_only_makes_its_member_a_suspect() -> None:
    """I7: a suspended etcd loses all leases at the same time."""
    talk = Talk()
    talk.run_in(1, "abc")
    effects = talk.change("members", "b", None)
    assert only(effects, ev.Suspects).names == ("b",)
    assert none_of(effects, ev.AbortWork)
    assert none_of(talk.tick(15.0), ev.AbortWork, ev.PutQuorum)
    assert only(talk.change("members", "b", record("b")), ev.Suspects).names == ()


def test_after_a_lost_lease_the_member_key_is_rewritten_without_the_old_ticket() -> None:
    """I8: in a wiped etcd, a ticket for the running quorum would look like a request for the next one."""
    talk = Talk()
    talk.run_in(1, "ab")
    assert only(talk.hear(ev.Held(None, member=False)), ev.Hold).ticket is None


def test_the_quorum_is_written_back_to_a_wiped_etcd() -> None:
    talk = Talk()
    restored = msgspec.structs.replace(talk.run_in(3, "ab").quorum, restored=True)
    put = only(talk.hear(ev.Listed("epoch")), ev.PutQuorum)
    assert (put.quorum, put.revision) == (restored, 0)
    put = only(talk.change("epoch", "", quorum(1, "n")), ev.PutQuorum)
    assert (put.quorum, put.revision) == (restored, talk.revision)


def test_an_unrelated_quorum_with_the_same_id_is_superseded() -> None:
    """I8: joining replicas were faster in the wiped etcd, and two jobs must not run side by side."""
    talk = Talk()
    running = talk.run_in(1, "ab").quorum
    put = only(talk.change("epoch", "", quorum(1, "n")), ev.PutQuorum)
    assert (put.quorum.id, put.quorum.members, put.quorum.restored) == (2, running.members, True)
    end = only(talk.change("epoch", "", put.quorum), ev.AbortWork)
    assert "superseded" in end.why
    assert not end.left_out


def test_an_excluded_member_is_told_that_the_others_have_continued() -> None:
    """It would otherwise wait in vain for a quorum in which to salvage its step."""
    talk = Talk()
    talk.run_in(1, "ab")
    assert only(talk.change("epoch", "", quorum(2, "b")), ev.AbortWork).left_out


def test_the_first_proposer_proposes_immediately_and_the_third_after_a_delay() -> None:
    for name, order in [("a", 0), ("b", 1), ("c", 2)]:
        talk = Talk(name, others="abc", current=quorum(4, "abc"))
        for other in "abc":
            talk.change("tickets", other, ticket(other, 5))
        early = talk.tick()
        assert none_of(early, ev.PutQuorum) or order == 0
        if order:
            assert only(talk.tick(PROPOSE_STAGGER_S * order), ev.PutQuorum).quorum.id == 5


def test_a_member_counts_its_own_ticket_before_etcd_has_it() -> None:
    """Every write of the ticket may be lost while the write of the quorum succeeds."""
    talk = Talk(others="b")
    talk.hear(ev.Want(version=Version(2, 7)))
    talk.change("tickets", "b", ticket("b", 1))
    proposal = only(talk.tick(5.0), ev.PutQuorum)
    assert [(s.replica_id, s.version) for s in proposal.quorum.members] == [
        ("a", Version(2, 7)),
        ("b", FRESH),
    ]


def test_a_proposal_is_guarded_by_the_revision_that_it_was_based_on() -> None:
    talk = Talk("b", others="b", current=quorum(4, "a"))
    talk.hear(ev.Want(version=FRESH))
    talk.hold()
    assert none_of(talk.change("tickets", "b", ticket("b", 5)), ev.PutQuorum)
    put = only(talk.tick(POLICY.takeover_after), ev.PutQuorum)
    assert (put.revision, put.absent) == (7, ("a",))


def test_a_stale_view_evicts_no_member_and_restarts_the_timers() -> None:
    """I3: a member that appears to be missing may have returned in the meantime."""
    talk = Talk("b", others="b", current=quorum(4, "a"))
    talk.hear(ev.Want(version=FRESH))
    talk.change("tickets", "b", ticket("b", 5))
    talk.hear(ev.Silence(True), after=20.0)
    assert none_of(talk.tick(20.0), ev.PutQuorum)
    assert none_of(talk.hear(ev.Silence(False)), ev.PutQuorum)
    assert none_of(talk.tick(POLICY.takeover_after - 1.0), ev.PutQuorum)
    assert only(talk.tick(1.0), ev.PutQuorum)


def test_a_frozen_group_deletes_its_keys_and_rewrites_them_when_it_resumes() -> None:
    """Its keeper is alive, but the other members should not wait for the group."""
    talk = Talk()
    talk.run_in(1, "ab")
    effects = talk.hear(ev.Frozen(True))
    assert only(effects, ev.Hold).record is None
    assert only(effects, ev.PutAbort).abort.why == "a is frozen"
    assert only(effects, ev.AbortWork)
    talk.hear(ev.Held(None, member=False))
    assert none_of(talk.tick(5.0), ev.Hold)
    assert only(talk.hear(ev.Frozen(False)), ev.Hold)


def test_a_suspended_member_learns_that_the_others_have_continued() -> None:
    """Its state is then old, and must not overwrite their checkpoints."""
    talk = Talk()
    talk.run_in(1, "abc")
    assert not only(talk.hear(ev.Frozen(True)), ev.AbortWork).left_out
    assert only(talk.change("epoch", "", quorum(2, "bc")), ev.AbortWork).left_out
    assert none_of(talk.tick(1.0), ev.AbortWork)


def test_one_transaction_records_a_death_and_aborts_the_quorum() -> None:
    talk = Talk()
    talk.run_in(1, "ab")
    failure = Failure(Kind.CRASH, "another host", 3)
    depart = only(talk.hear(ev.Died("SIGKILL", Version(1, 5), failure)), ev.Depart)
    assert depart.departed == Departed(
        replica_id="a", incarnation="a1", how="SIGKILL", host="host-a", version=Version(1, 5), failure=failure
    )
    assert depart.abort is not None
    assert depart.abort.epoch == 1
    assert only(talk.tick(RETRY_S), ev.Depart) == depart
    assert talk.hear(ev.Vanished()) == []
    assert talk.tick(9.0) == []


def test_a_new_keeper_continues_where_the_dead_keeper_stopped() -> None:
    talk = Talk()
    running = talk.run_in(3, "ab").quorum
    heir = Talk("a", others="b", current=running)
    effects = heir.hear(ev.Ready(record=record("a"), running=running))
    assert none_of(effects, ev.AbortWork, ev.Offer, ev.PutQuorum)
    ticket_ = only(heir.hear(ev.Want(version=FRESH, failed="x", offered=3)), ev.Hold).ticket
    assert ticket_ is not None
    assert ticket_.epoch == 4, "it must never ask for a quorum again that it has left"


def test_an_operators_request_is_passed_on_once_and_acknowledged_until_it_is_deleted() -> None:
    talk = Talk()
    talk.run_in(1, "ab")
    effects = talk.change("control", "drain/a", Control(what="drain", replica_id="a"))
    assert only(effects, ev.Leave).what == "drain"
    assert only(effects, ev.AckControl)
    effects = talk.tick(RETRY_S)
    assert none_of(effects, ev.Leave)
    assert only(effects, ev.AckControl)
    assert none_of(talk.change("control", "drain/a", None), ev.AckControl)


names = st.sampled_from("abc")
versions = st.sampled_from([FRESH, Version(1, 2), Version(2, 2)])
some_quorums = st.builds(
    lambda id, entries, before: quorum(
        id, "".join(sorted(entries)), FRESH, after=max(id - before, 0) if before else 0
    ),
    st.integers(1, 5),
    st.sets(names, min_size=1),
    st.sampled_from([0, 0, 1, 2]),
)
records = st.builds(lambda n, i: Record(replica_id=n, incarnation=f"{n}{i}"), names, st.integers(1, 2))
tickets = st.builds(lambda n, e, v: ticket(n, e, v), names, st.integers(1, 6), versions)
some_events: st.SearchStrategy[ev.Event] = st.one_of(
    records.map(lambda r: ev.Changed("members", r.replica_id, r, 5)),
    names.map(lambda n: ev.Changed("members", n, None, 6)),
    tickets.map(lambda t: ev.Changed("tickets", t.replica_id, t, 7)),
    some_quorums.map(lambda e: ev.Changed("epoch", "", e, e.id)),
    st.just(ev.Listed("epoch")),
    st.just(ev.Listed("members")),
    st.integers(1, 5).map(lambda i: ev.Changed("abort", "", Abort(epoch=i), 8)),
    names.map(lambda n: ev.Changed("departed", n, Departed(replica_id=n, incarnation=f"{n}1"), 9)),
    st.builds(ev.Want, version=versions, failed=st.sampled_from(["", "x"])),
    st.builds(ev.Entered, st.integers(1, 5), st.sampled_from([None, Version(1, 2)])),
    st.builds(ev.Frozen, st.booleans()),
    st.builds(ev.Silence, st.booleans(), st.booleans()),
    st.sampled_from([ev.Tick(), ev.Held(None, member=False), ev.ProposalFailed(), ev.Held(None)]),
)


@given(st.lists(st.tuples(some_events, st.sampled_from([0.0, 0.1, 1.0, 40.0])), max_size=40))
@settings(max_examples=400)
@pytest.mark.slow
def test_a_member_keeps_its_promises_for_any_sequence_of_events(story: list[tuple[ev.Event, float]]) -> None:
    """It never goes back, never spins, and never enters a quorum that it has left or that excludes it."""
    talk = Talk()
    promised = entered = 0
    for event, pause in story:
        effects = talk.hear(event, pause)
        wake = talk.machine.wake_at()
        assert wake is None or wake > talk.now
        for effect in effects:
            if isinstance(effect, ev.Hold) and effect.ticket is not None:
                assert effect.ticket.epoch > entered
                promised = max(promised, effect.ticket.epoch)
            elif isinstance(effect, ev.Offer):
                assert effect.quorum.id > entered
                assert effect.quorum.id >= promised
                assert effect.quorum.names("a", "a1")
                assert set(effect.records) == {s.replica_id for s in effect.quorum.members}
                entered = effect.quorum.id
            elif isinstance(effect, ev.PutQuorum) and talk.machine.seen.quorum is not None:
                assert effect.quorum.id > talk.machine.seen.quorum.id


def test_a_batch_of_changes_has_the_effects_of_its_final_state() -> None:
    """A large job sends hundreds of changes at once.

    Intermediate states do not matter, as after a listing.
    """
    talk = Talk()
    talk.run_in(1, "abc")
    changes = [
        ev.Changed("members", "b", None, 20),
        ev.Changed("members", "b", record("b"), 21),
        ev.Changed("members", "c", None, 22),
    ]
    suspects = only(talk.machine.handle(*changes, now=talk.now), ev.Suspects)
    assert suspects.names == ("c",)
    superseded = [ev.Changed("epoch", "", quorum(n, "ab"), 20 + n) for n in (2, 3)]
    assert only(talk.machine.handle(*superseded, now=talk.now), ev.AbortWork).why == "superseded by quorum 3"


def test_a_suspended_member_yields_to_members_that_train_in_a_wiped_etcd() -> None:
    """I9: it neither restores its old quorum over the running one, nor contributes its state."""
    talk = Talk()
    talk.run_in(7, "ab")
    talk.hear(ev.Silence(True, stood_still=True))
    talk.change("members", "n", record("n"))
    effects = talk.change("epoch", "", quorum(2, "n", version=Version(1, 5)))
    assert none_of(effects, ev.PutQuorum)
    assert "restarted the job" in only(effects, ev.AbortWork).why
    talk.hear(ev.Want(version=Version(7, 420), left=7, failed="its peers are gone"))
    assert talk.machine.ticket is not None
    assert talk.machine.ticket.version == BROKEN


def test_a_suspended_member_does_not_abort_an_unrelated_quorum_with_its_id() -> None:
    """I9: the others have restarted without a checkpoint, so their quorum id is also 7, or lower."""
    for number in (7, 3):
        talk = Talk()
        talk.run_in(7, "ab")
        talk.hear(ev.Silence(True, stood_still=True))
        talk.hear(ev.Want(version=Version(7, 420), left=7, failed="its peers are gone"))
        assert none_of(talk.tick(0.1), ev.PutAbort), "it does not know yet whose quorum that would end"
        talk.change("members", "n", record("n"))
        talk.change("epoch", "", quorum(number, "n"))
        assert none_of(talk.hear(ev.Silence(False)), ev.PutAbort)
        assert none_of(talk.tick(600.0), ev.PutAbort, ev.PutQuorum), "nor later, if it is not let in"
        assert talk.machine.want is not None
        assert talk.machine.want.left == 0, "a quorum after the running one is not one that it has left"


def test_after_etcd_has_lost_quorums_the_next_id_is_derived_from_the_time() -> None:
    """I9: the checkpoint may be older than the last quorums, whose ids no member remembers."""
    for version, by_time in ((FRESH, False), (Version(3, 40), True)):
        talk = Talk()
        talk.hear(ev.Want(version=version))
        talk.hold()
        assert talk.machine.ticket is not None
        talk.change("tickets", "a", talk.machine.ticket)
        assert only(talk.tick(5.0), ev.PutQuorum).by_time == by_time


def hung_member() -> Talk:
    """Return the member `a`, which hangs after step 40 of its quorum with `b`."""
    talk = Talk()
    talk.run_in(1, "ab")
    talk.hear(ev.Stalled(Version(1, 40), awaited_s=600.0))
    only(talk.hear(ev.Frozen(True, "hangs")), ev.Hold)
    talk.hear(ev.Held(None, member=False))
    return talk


@pytest.mark.parametrize(
    ("version", "is_last"),
    [(Version(1, 40), False), (Version(1, 39), False), (Version(1, 38), True), (FRESH, True), (BROKEN, True)],
)
def test_a_waiting_peer_holds_the_state_if_it_lacks_at_most_one_step(version: Version, is_last: bool) -> None:
    """A peer that has missed the last vote must not keep a hung member alive, and the job stuck, forever."""
    talk = hung_member()
    talk.change("tickets", "b", ticket("b", 2, version))
    assert talk.machine.is_last_holder() == is_last


def test_a_hung_member_does_not_trust_a_stale_view_of_its_peers() -> None:
    talk = hung_member()
    assert not talk.machine.is_last_holder()
    talk.hear(ev.Silence(True))
    assert talk.machine.is_last_holder()


def test_the_last_holder_claims_its_state_only_for_a_limited_time() -> None:
    """If it hangs for good, the other replicas must be able to continue from a checkpoint."""
    talk = hung_member()
    claim = only(talk.change("members", "b", None), ev.Hold)
    assert claim.record == msgspec.structs.replace(record("a"), last_holder_of=Version(1, 40))
    talk.hear(ev.Held(None))
    talk.change("members", "a", claim.record)
    assert none_of(talk.tick(590.0), ev.Hold)
    assert only(talk.tick(20.0), ev.Hold).record is None
    assert talk.machine.is_last_holder()


def test_a_complaint_outlives_the_abort_that_replaces_it() -> None:
    """The keeper looks only now and then, and a missed complaint costs the peers another timeout."""
    talk = Talk()
    talk.run_in(1, "abc")
    talk.change("abort", "", Abort(epoch=1, by="b", waited=True))
    talk.change("abort", "", Abort(epoch=2, by="c"))
    assert talk.machine.complaint() == 1
    talk.change("abort", "", None)
    assert talk.machine.complaint() == 0


def test_a_later_wait_is_reported_although_the_last_one_had_the_same_reason(monkeypatch) -> None:
    """A launcher reads from that reason that its job cannot continue."""
    monkeypatch.setattr("tests.core.talk.POLICY", msgspec.structs.replace(POLICY, min_replicas=2))
    talk = Talk()
    for number, version in enumerate([FRESH, Version(1, 5)], 1):
        effects = talk.hear(ev.Want(version=version)) + talk.hear(ev.Held(talk.machine.ticket))
        assert ev.Waiting("1 of at least 2 replicas are ready") in effects
        talk.change("members", "b", record("b"))
        talk.change("epoch", "", quorum(number, "ab", version))
        talk.hear(ev.Entered(number, Version(number, 1)))
        talk.change("members", "b", None)
