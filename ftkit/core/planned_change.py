"""Decide when replicas may join or leave without stopping the training of the other replicas.

The set of replicas that train together is called a quorum. In a planned change, the members keep training
while they connect to the next quorum in the background. They switch at the end of the first step at which all
of them are ready.

The module does no I/O. The module `quorum` handles the other case, in which the members have stopped
training.
"""

from __future__ import annotations

from collections.abc import Set

from ftkit.core.model import Policy, Quorum, QuorumMember, Ticket, Version
from ftkit.core.quorum import Propose, View, Wait, describe, exit_reason, is_live, next_id, pending_ticket

UNSEEN_S = 1.0
"""How many seconds a joining replica's etcd key may be missing before the job stops waiting for it.

A short absence is tolerated, because updates from etcd can arrive late.
"""


PAUSE_S = 1.0
"""How many seconds the job trains after a join before more replicas may join.

Replicas that arrive during this time are then admitted together. The pause also protects training from a
replica that keeps joining and crashing. `restarts_pause` decides when a new pause begins.
"""

TOGETHER_S = 1.0
"""The longest time for which a joiner waits for the replicas that have arrived together with it.

That wait costs only the joiners' time, whereas each further quorum pauses all members for another heal.
"""


def restarts_pause(previous: Quorum | None, running: Quorum) -> bool:
    """Return whether the quorum `running` must train for `PAUSE_S` seconds before new replicas may join.

    `previous` is the last quorum that committed a step before `running`, if the caller knows it.

    The result is False if `running` has only lost members since `previous`, so a crashed replica can usually
    rejoin at once. The result is True if members were added, or if both quorums have the same members. The
    members stay the same when a joining replica dies while it receives the state.
    """
    return previous is None or not {s[:2] for s in running.members} < {s[:2] for s in previous.members}


def follow(
    view: View, running: Quorum, version: Version, policy: Policy, now: float, *, begun: float = 0.0
) -> Propose | Wait:
    """Choose the replicas for the next quorum while the quorum `running` keeps training.

    `version` is a state version that all members of `running` have reached. `begun` is the time, on the
    caller's clock, from which the `PAUSE_S` seconds between joins are counted.

    Only one change is prepared at a time. Requests to join or leave that arrive in the meantime wait for the
    following change.
    """
    current = view.quorum
    if current is None or current.id < running.id:
        return Wait(reason="the running quorum is not in etcd yet")
    asking = {r: t for r in view.tickets_seen if (t := pending_ticket(view, r)) is not None}
    if not asking and not view.gone_since and current.after in (0, running.id):
        return Wait(reason="no replica is joining or leaving")
    inside = {(s.replica_id, s.incarnation) for s in running.members}
    out = [r for r, t in asking.items() if (r, t.incarnation) in inside and not t.leaving]
    missing = [s.replica_id for s in running.members if not is_live(view, s)]
    if out or missing:  # the quorum has ended, or continues with a member whose key has vanished (I7)
        return Wait(reason=f"{[*out, *missing][0]} has left quorum {running.id}")
    staying = [s._replace(version=version) for s in running.members if not _leaves(view, s)]
    waiting = [s for s in current.members if s[:2] not in inside]
    kept = [s for s in waiting if _still_waits(view, s, now) and s.replica_id not in asking]
    stands = len(kept) == len(waiting) and not any(_leaves(view, s) for s in current.members)
    if current.after == running.id and stands:
        return Wait(reason=f"quorum {current.id} is about to be entered")

    joiners, until = _admitted_joiners(view, asking, staying, policy, now, begun)
    saved = max((s.version.step for s in joiners if s.version.epoch == running.id), default=-1)
    if saved >= version.step:  # a joiner has a checkpoint of this quorum, which has trained on since
        staying = [s._replace(version=Version(running.id, saved + 1)) for s in staying]
    room = policy.max_replicas - len(staying) if policy.max_replicas else len(kept) + len(joiners)
    entries = tuple(sorted([*staying, *[*kept, *joiners][: max(room, 0)]]))
    if not staying or len(entries) < policy.min_replicas:
        return Wait(reason=f"too few members of quorum {running.id} would remain", until=until)
    if until is not None or (
        current.id == running.id and len(staying) == len(entries) == len(running.members)
    ):
        return Wait(reason="no replica can join yet", until=until)
    reason = describe({s.replica_id for s in running.members}, {s.replica_id for s in entries})
    return Propose(id=next_id(view, asking.values()), members=entries, reason=reason, after=running.id)


def _still_waits(view: View, entry: QuorumMember, now: float) -> bool:
    """Return whether a joining replica is still waiting to enter the quorum.

    A missing etcd key is tolerated for a short time, because the etcd watch may lag. A request to leave
    counts even before that key has arrived.
    """
    if _leaves(view, entry):
        return False
    if is_live(view, entry):
        return True
    return exit_reason(view, entry) is None and now < view.gone_since.get(entry.replica_id, now) + UNSEEN_S


def _leaves(view: View, entry: QuorumMember) -> bool:
    ticket = view.tickets.get(entry.replica_id)
    return ticket is not None and ticket.leaving and ticket.incarnation == entry.incarnation


def _admitted_joiners(
    view: View,
    asking: dict[str, Ticket],
    staying: list[QuorumMember],
    policy: Policy,
    now: float,
    begun: float,
) -> tuple[list[QuorumMember], float | None]:
    """Choose the waiting replicas that may join the running job now.

    Return the chosen replicas' entries for the next quorum, and the time at which to check again, if any.
    Join requests are collected for a short time, so that several replicas can join in one quorum change.

    A replica that cannot reach a current member is not admitted. The members would otherwise wait for a
    connection that never comes (invariant I6).
    """
    members = {s.replica_id for s in staying}
    able = {r: t for r, t in asking.items() if t.leaving or not members & set(t.unreached)}
    if not able:
        return [], None
    until = min(view.tickets_seen[r] for r in able) + policy.gather_window
    if not any(ticket.leaving for ticket in able.values()):
        if not policy.always_gathers:
            until = _gathered_at(view, able.keys(), members, policy)
        until = max(until, begun + PAUSE_S)
    if now < until:
        return [], until
    able = {r: t for r, t in able.items() if not t.leaving}
    return [QuorumMember(r, able[r].incarnation, able[r].version) for r in sorted(able)], None


def _gathered_at(view: View, joiners: Set[str], members: Set[str], policy: Policy) -> float:
    """Return the time from which the joiners no longer wait for further ones.

    Each request extends the wait by `gather_window`. The joiners also wait for a replica that has registered
    at about the same time, but has not asked yet.
    """
    asked_at = [view.tickets_seen[name] for name in joiners]
    size = len(members) + len(joiners)
    if size == len(view.members) == policy.expected_replicas or 0 < policy.max_replicas <= size:
        return min(asked_at)  # No further replica is expected, or would fit.
    latest = min(asked_at) + TOGETHER_S
    since = min(view.arrived_at.get(name, view.tickets_seen[name]) for name in joiners) - TOGETHER_S
    preparing = view.arrived_at.keys() - members - view.tickets.keys()
    if any(view.arrived_at[name] > since for name in preparing):
        return latest
    return min(latest, max(asked_at) + policy.gather_window)
