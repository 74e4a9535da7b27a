"""Decide whether the writer still owes the code after its loop, which saves the job's result (I24).

The end of training and the end of the writer's script are two events. Any member may record the first, and
`Finished.owed_by` then names the writer until the second is known.

If the writer dies in between, its restart runs that code again, in a quorum that commits nothing. It gets the
final state from a peer that has stayed for that purpose, or from the final checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import Enum

from msgspec.structs import replace

from ftkit.core.exits import Kind
from ftkit.core.model import Departed, Finished, QuorumMember, Run
from ftkit.core.quorum import is_live, pending_ticket, proposers, quorum_id
from ftkit.core.seen import Seen


class PeerDuty(Enum):
    """What a peer does that has finished training while the writer's script is still running."""

    WAIT = "wait for the writer to leave the job"
    AWAIT_RESTART = "wait for the restart of the writer, which has died"
    SERVE = "give the final state to the restarted writer"
    RECORD = "record the end in place of the writer, which has died, and leave"
    GO = "leave, because nobody needs this replica's state"


def is_of_peer(end: Finished) -> bool:
    """Return whether a member has written this record for a writer other than itself."""
    return end.owed_by is not None and end.owed_by.replica_id != end.by


def debtor(end: Finished | None, departed: Mapping[str, Departed]) -> QuorumMember | None:
    """Return the start of the writer that may not have saved the result of `end`, or None."""
    if end is None or end.owed_by is None:
        return None
    gone = departed.get(end.owed_by.replica_id)
    has_left = (
        gone is not None and gone.incarnation == end.owed_by.incarnation and gone.cause.kind is Kind.LEFT
    )
    # A writer that has recorded the end itself runs more of its script after it has left the job.
    return None if has_left and is_of_peer(end) else end.owed_by


def merge_ends(stored: Finished | None, own: Finished) -> Finished:
    """Return the record that a member writes over `stored`. A peer never undoes what the writer has said."""
    is_same_run = stored is not None and (stored.run_id, stored.training) == (own.run_id, own.training)
    if stored is None or not is_same_run or not is_of_peer(own) or stored.version < own.version:
        return own
    return replace(stored, trains_since=min(stored.trains_since, own.trains_since))


def known_end(seen: Seen) -> Finished | None:
    """Return the recorded end of training, or else the end that a staying peer states in its ticket."""
    tickets = (pending_ticket(seen, name) for name in seen.tickets)
    return seen.finished or next((ticket.end for ticket in tickets if ticket and ticket.end), None)


def restarted_writer(seen: Seen, end: Finished, name: str) -> bool:
    """Return whether the live replica `name` is a later start of the writer that owes the result of `end`."""
    owing = debtor(end, seen.departed)
    record = seen.members.get(name)
    if owing is None or record is None or owing.replica_id != name:
        return False
    return record.incarnation != owing.incarnation and record.training == end.training


def repeater_among(seen: Seen, members: Iterable[QuorumMember]) -> str:
    """Return the member of a quorum after the end that must run the code after the loop again, or ""."""
    end = known_end(seen)
    names = (entry.replica_id for entry in members)
    return next((name for name in names if end is not None and restarted_writer(seen, end, name)), "")


def review_stay(seen: Seen, end: Finished, last_quorum: int, *, is_overdue: bool) -> PeerDuty:
    """Decide what the peer that has reached `end` in the quorum `last_quorum` does next.

    `is_overdue` means that it has waited long enough for a restart. Only the replicas that may propose a
    quorum stay, because only they see the tickets, and a few copies of the state are enough.
    """
    writer = debtor(end, seen.departed)
    stored = seen.finished
    is_told_by_writer = stored is not None and stored.version >= end.version and not is_of_peer(stored)
    if writer is None or is_told_by_writer or quorum_id(seen) > last_quorum:
        return PeerDuty.GO
    tickets = [ticket for name in seen.tickets if (ticket := pending_ticket(seen, name)) is not None]
    # A member that asks for a quorum has more to do, and must not wait for this one.
    has_work = any(ticket.end is None and ticket.trains_since is not None for ticket in tickets)
    must_leave = has_work or end.by not in proposers(seen)
    if is_live(seen, writer):
        return PeerDuty.GO if must_leave else PeerDuty.WAIT
    gone = seen.departed.get(writer.replica_id)
    would_fail_again = gone is not None and gone.proves(writer.incarnation) and gone.cause.kind.blames_script
    if must_leave or would_fail_again:
        return PeerDuty.RECORD
    if any(restarted_writer(seen, end, ticket.replica_id) for ticket in tickets):
        return PeerDuty.SERVE
    return PeerDuty.RECORD if is_overdue else PeerDuty.AWAIT_RESTART


def skipped_debt(departed: Mapping[str, Departed], name: str, run: Run) -> Finished | None:
    """Return the end of the training `run` if the last start of `name` owes it. The peers are past it."""
    gone = departed.get(name)
    for end in (one.reached_end for one in departed.values()):
        if gone is not None and end is not None and end.training == run.training and run.has_ended(end):
            owing = debtor(end, departed)
            if owing is not None and owing.incarnation == gone.incarnation:
                return end
    return None
