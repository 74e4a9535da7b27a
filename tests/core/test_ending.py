"""The writer owes the code after its loop, and its peers keep the final state for it (I24)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from ftkit.core import events as ev
from ftkit.core.ending import PeerDuty, merge_ends, review_stay, skipped_debt
from ftkit.core.exits import Failure, Kind
from ftkit.core.failures import failure_after_training
from ftkit.core.model import FRESH, Departed, Finished, QuorumMember, Run, Version
from tests.core.talk import Talk, none_of, only, quorum, record, ticket

FINAL = Version(2, 99)
WRITER = QuorumMember("a", "a1", FRESH)
OF_PEER = Finished(version=FINAL, by="b", time=3000.0, owed_by=WRITER)
OF_WRITER = replace(OF_PEER, by="a")
SETTLED = replace(OF_WRITER, owed_by=None)


def gone(kind: Kind, start: str = "a1") -> Departed:
    return Departed(replica_id="a", incarnation=start, version=FINAL, failure=Failure(kind))


@pytest.mark.parametrize(
    ("end", "exit", "owes"),
    [
        (OF_PEER, gone(Kind.CRASH), True),
        (OF_PEER, None, True),
        (OF_PEER, gone(Kind.LEFT, "a2"), True),
        (OF_WRITER, gone(Kind.LEFT), True),
        (OF_PEER, gone(Kind.LEFT), False),
        (SETTLED, gone(Kind.LEFT), False),
    ],
    ids=["killed", "host lost", "a restart has left", "after shutdown", "has left later", "has ended well"],
)
def test_only_evidence_of_success_lets_a_restarted_writer_exit_with_0(end, exit, owes):
    """A kill or a lost host may leave no record at all."""
    talk = Talk("z", current=quorum(2, "ab"))
    talk.change("finished", "", end)
    talk.change("departed", "a", exit)
    assert bool(failure_after_training(talk.machine.seen, "a")) == owes
    assert failure_after_training(talk.machine.seen, "b") is None


@pytest.mark.parametrize("stored", [OF_WRITER, SETTLED])
def test_a_late_peer_does_not_undo_the_record_of_the_writer(stored):
    """It would either hide a failed save, or make a complete one count as failed."""
    assert merge_ends(stored, OF_PEER) == stored
    assert merge_ends(OF_PEER, stored) == stored
    assert merge_ends(replace(stored, run_id="earlier"), OF_PEER) == OF_PEER


def peer_after(death: Kind | None, *, has_restarted: bool = False) -> Talk:
    talk = Talk("b", "ac", current=quorum(2, "abc"))
    if death is not None:
        talk.change("members", "a", None)
        talk.change("departed", "a", gone(death))
    if has_restarted:
        talk.change("members", "a", replace(record("a"), incarnation="a2"))
        talk.change("tickets", "a", replace(ticket("a", 3), incarnation="a2"))
    return talk


@pytest.mark.parametrize(
    ("death", "has_restarted", "is_overdue", "outcome"),
    [
        (None, False, True, PeerDuty.WAIT),
        (Kind.LEFT, False, False, PeerDuty.GO),
        (Kind.CRASH, False, False, PeerDuty.AWAIT_RESTART),
        (Kind.CRASH, False, True, PeerDuty.RECORD),
        (Kind.CRASH, True, False, PeerDuty.SERVE),
        (Kind.SCRIPT, False, False, PeerDuty.RECORD),
    ],
)
def test_a_peer_stays_for_as_long_as_its_state_may_be_needed(death, has_restarted, is_overdue, outcome):
    seen = peer_after(death, has_restarted=has_restarted).machine.seen
    assert review_stay(seen, OF_PEER, 2, is_overdue=is_overdue) is outcome


@pytest.mark.parametrize("name", "ac")
def test_a_peer_leaves_if_another_member_has_more_steps(name):
    """That member waits for it, so both would wait forever."""
    talk = peer_after(None)
    talk.change("tickets", name, replace(ticket(name, 3, FINAL), trains_since=0))
    assert review_stay(talk.machine.seen, OF_PEER, 2, is_overdue=False) is PeerDuty.GO


def test_the_quorum_that_heals_the_writer_commits_nothing():
    talk = peer_after(Kind.CRASH, has_restarted=True)
    talk.change("members", "c", None)
    talk.hear(ev.Stays(OF_PEER))
    effects = talk.hear(ev.Want(version=FINAL, left=2, trains_since=0)) + talk.tick(5.0)
    made = [effect.quorum for effect in effects if isinstance(effect, ev.PutQuorum)][-1]
    assert (made.finished_at, made.repeater, len(made.members)) == (99, "a", 2)


@pytest.mark.parametrize("can_load_result", [False, True])
def test_a_restarted_writer_without_peers_needs_the_final_checkpoint(can_load_result):
    before = QuorumMember("a", "a0", FRESH)
    talk = Talk(current=replace(quorum(2, ""), members=(before,)))
    talk.hear(ev.Ready(record=record("a"), can_load_result=can_load_result))
    talk.change("finished", "", replace(OF_WRITER, owed_by=before))
    effects = talk.hear(ev.Want(version=FRESH)) + talk.tick(5.0)
    assert none_of(effects, ev.Leave if can_load_result else ev.PutQuorum)
    if not can_load_result:
        assert only(effects, ev.Leave).what == "finished"


@pytest.mark.parametrize(("start", "training", "owes"), [("a1", 0, True), ("a2", 0, False), ("a1", 1, False)])
def test_only_the_last_start_of_the_writer_owes_a_skipped_training(start, training, owes):
    """A writer that has died in the next training has passed the code after the first."""
    departed = {
        "a": gone(Kind.CRASH, start),
        "b": Departed(replica_id="b", incarnation="b1", reached_end=OF_PEER),
    }
    assert bool(skipped_debt(departed, "a", Run(training=training))) == owes
