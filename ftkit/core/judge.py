"""Answer questions about a quorum from the cached view of etcd, such as whether it has ended.

The functions are pure. The state machine decides what follows from their answers.
"""

from __future__ import annotations

from ftkit.core import events as ev
from ftkit.core.ending import known_end, restarted_writer
from ftkit.core.exits import Kind
from ftkit.core.failures import unconfirmed_end
from ftkit.core.model import FRESH, Abort, Finished, Quorum, Run, Ticket, Version
from ftkit.core.quorum import exit_reason, is_live, pending_ticket
from ftkit.core.seen import Seen


def objection(seen: Seen, replica_id: str, want: ev.Want, quorum: Quorum, *, frozen: bool) -> str | None:
    """Return why this replica must decline a quorum that lists it as a member, or None to accept.

    For example, the quorum may already be aborted, or one of its members may be dead.
    """
    entry = seen.entry(replica_id)
    if frozen:
        return "it is frozen"
    if 0 < quorum.after <= want.left:
        return f"it has left quorum {quorum.after}"
    if entry is None or entry.version != want.version:
        return "the quorum is based on a stale view of its version"
    if seen.abort is not None and seen.abort.epoch >= quorum.id:
        return seen.abort.why or "the quorum was aborted"
    dead = [s.replica_id for s in seen.in_doubt(quorum) if exit_reason(seen, s) is not None]
    return f"{dead[0]} is dead" if dead else None


def is_superseded(quorum: Quorum, newest: Quorum | None, *, goes_on: bool) -> bool:
    """Return whether the quorum `newest` has replaced `quorum`.

    A newer quorum normally replaces an older one at once. However, `newest` may have been prepared in the
    background while `quorum` keeps training. If this replica takes part in that planned switch (`goes_on`),
    it stays in `quorum` until the switch, and the result is False.
    """
    if newest is None or newest.id <= quorum.id:
        return False
    return newest.after == 0 or newest.after > quorum.id or (newest.after == quorum.id and not goes_on)


def end_of(
    seen: Seen, replica_id: str, quorum: Quorum, following: Quorum | None = None, *, leaving: bool = False
) -> str | None:
    """Return the reason why `quorum` has ended, or None if it has not.

    `quorum` is the quorum that the ranks are in or are about to enter. `following` is the successor that has
    been prepared for it. The exit of a member does not end `quorum` if `following` already excludes that
    member.
    """
    newest = seen.quorum
    if newest is not None and is_superseded(
        quorum, newest, goes_on=leaving or newest.entry(replica_id) is not None
    ):
        return f"superseded by quorum {newest.id}"
    if seen.abort is not None and seen.abort.epoch >= quorum.id:
        return seen.abort.why or f"aborted by {seen.abort.by}"
    for entry in seen.in_doubt(quorum):
        how = None if entry.replica_id == replica_id else exit_reason(seen, entry)
        if how is not None and (following is None or following.names(entry.replica_id, entry.incarnation)):
            return f"{entry.replica_id} is gone: {how}"
    return None


def has_ended_gracefully(seen: Seen, quorum: Quorum, following: Quorum | None) -> bool:
    """Return whether members have left `quorum` as planned, and none has failed; see `end_of`.

    A member that leaves without a plan aborts the quorum itself.
    """
    kinds = {
        name: gone.cause.kind
        for name, gone in seen.departed.items()
        if quorum.names(name, gone.incarnation) and (following or quorum).names(name, gone.incarnation)
    }
    is_unplanned = seen.abort is not None and seen.abort.epoch >= quorum.id and seen.abort.by in kinds
    return set(kinds.values()) == {Kind.LEFT} and not is_unplanned


def is_over(seen: Seen, abort: Abort) -> bool:
    """Return whether announcing a quorum's failure in etcd (the key `abort`) has become unnecessary.

    That is the case if etcd already announces the failure of the same or a later quorum. It is also the case
    if the members have moved on to a newer quorum.
    """
    newest = seen.quorum
    stands = seen.abort
    gone_on = newest is not None and newest.id > abort.epoch and not 0 < newest.after <= abort.epoch
    return gone_on or (stands is not None and stands.epoch >= abort.epoch)


def is_left_out(seen: Seen, replica_id: str, quorum: Quorum) -> bool:
    """Return whether the other members have replaced `quorum` with a quorum that excludes this replica."""
    newest = seen.quorum
    gone_on = newest is not None and newest.id > quorum.id and newest.after != quorum.id
    return gone_on and seen.entry(replica_id) is None


def is_held_elsewhere(seen: Seen, replica_id: str, version: Version) -> bool:
    """Return whether the job would lose no training if this replica, whose state is `version`, were killed.

    That is the case if another live member holds the same state or a newer one, or if the job has finished
    at a later version. A member that has only missed the last vote counts too, because it can repeat that
    step. So do the members of a quorum that has restarted from an older state, which replaces this one (I4).
    """
    if seen.finished is not None and seen.finished.version > version:
        return True
    quorum = seen.quorum
    # All members of the quorum that committed `version` hold it, whatever they held when the quorum formed.
    needed = None if quorum is None or quorum.id == version.epoch else min(version, quorum.newest())
    for name in seen.members.keys() - {replica_id}:
        ticket = pending_ticket(seen, name)
        entry = seen.entry(name)
        if ticket is not None:
            has_missed_vote = ticket.version >= FRESH and ticket.version.step == version.step - 1
            if not ticket.leaving and (ticket.version >= version or has_missed_vote):
                return True
        elif entry is not None and is_live(seen, entry) and (needed is None or entry.version >= needed):
            return True
    return False


def missed_commit(seen: Seen, version: Version) -> list[str]:
    """Return the members that ask for a quorum because they have just missed the commit of `version`."""
    if seen.quorum is None or version.epoch not in (seen.quorum.id, seen.quorum.after):
        return []
    tickets = (pending_ticket(seen, entry.replica_id) for entry in seen.quorum.members)
    return [t.replica_id for t in tickets if t and not t.leaving and t.version.step == version.step - 1]


def has_job_restarted(seen: Seen, last: Quorum | None) -> bool:
    """Return whether other replicas have restarted the job after etcd lost its data.

    `last` is the last quorum that this replica knows. A quorum of the restarted job may have the same id.
    """
    newest = seen.quorum
    if last is None or newest is None or newest.id > last.id or seen.is_current(last):
        return False
    return len(seen.gone_since) < len(newest.members)


def has_finished(seen: Seen, replica_id: str, want: ev.Want, run: Run) -> bool:
    """Return whether this replica group should exit because the job finished without it.

    Without this check, a late group would repeat all training alone, and might overwrite the result.

    The result is False if the group can join a live member that is still training or holds the final state.
    The result is also False if the group was in the job's last quorum. Such a group has missed at most one
    step, so it runs its script to the end.
    """
    finished = seen.finished
    if (finished is None or not run.has_ended(finished)) and want.version.step <= 0:
        finished = unconfirmed_end(seen)
    if finished is None or want.version.step > finished.version.step:
        return False
    # A user has started it by hand to train longer.
    if want.version.step == finished.version.step and not run.is_told:
        return False
    if want.left >= finished.version.epoch:
        return False
    for name in seen.members.keys() - {replica_id}:
        ticket = pending_ticket(seen, name)
        entry = seen.entry(name)  # a restarted replica has the name of a member, but not its incarnation
        at_work = ticket is None and entry is not None and is_live(seen, entry)
        if at_work or (ticket is not None and ticket.version.step >= finished.version.step):
            return False
    return run.has_ended(finished)


def final_step(seen: Seen, run: Run) -> int | None:
    """Return the step at which this run of the job finished, or None if training may continue.

    One replica's report that training has finished is not always final. Training continues if a member that
    is waiting for a quorum has more steps to run (invariant I11).
    """
    finished = known_end(seen)
    if finished is None or not run.has_ended(finished):
        return None
    for name in seen.tickets:
        ticket = pending_ticket(seen, name)
        if ticket is None or ticket.leaving or ticket.end is not None:
            continue
        if ticket.version.step <= finished.version.step and restarted_writer(seen, finished, name):
            continue
        if seen.members[name].training > finished.training or _may_train_on(ticket, finished, run):
            return None
    return finished.version.step


def _may_train_on(ticket: Ticket, finished: Finished, run: Run) -> bool:
    """Return whether a member may keep training although another member has reported the end of the job.

    Replicas can disagree about where training ends, because a replica that joined late may count its loop
    iterations differently. The replica that has trained longer decides. If both have trained equally long,
    the replica that still has data continues.
    """
    step = ticket.version.step
    final = finished.version.step
    if step > final:
        return True
    if ticket.trains_since is None:  # a user may start it by hand from the last checkpoint, to train longer
        return step == final and not run.is_told
    return step >= final - 1 and ticket.trains_since <= finished.trains_since  # it may have missed one vote


def suspects(seen: Seen, replica_id: str, quorum: Quorum) -> tuple[str, ...]:
    """Return the peers in `quorum` whose etcd keys are missing.

    These peers may have lost only their connection to etcd, and may still be training (invariant I7).
    """
    doubtful = [entry for entry in seen.in_doubt(quorum) if entry.replica_id != replica_id]
    return tuple(entry.replica_id for entry in doubtful if not is_live(seen, entry))
