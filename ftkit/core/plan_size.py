"""Apply a job's default plan to the size of its quorums (invariant I25).

The settings cannot hold these limits. The plan comes from the replicas that start first, and only the running
script shows whether the members can take over an absent replica's batches. The tickets therefore carry both.
"""

from __future__ import annotations

from msgspec.structs import replace

from ftkit.core.model import Policy
from ftkit.core.quorum import View, is_live, pending_ticket


def sized(view: View, policy: Policy, *, is_running: bool = False) -> Policy:
    """Return the policy with the limits of the pending tickets.

    Only the holders of the newest state know whether a step needs all replicas. The members of a quorum that
    `is_running` have no tickets. They let a replica leave, and then ask for the next quorum if they need it.
    """
    tickets = [one for name in view.tickets_seen if (one := pending_ticket(view, name)) and not one.leaving]
    if not (planned := max((one.planned_replicas for one in tickets), default=0)):
        return policy
    best = max(one.version for one in tickets)
    needs_all = not is_running and any(one.needs_all for one in tickets if one.version == best)
    least = max(policy.min_replicas, planned * needs_all)
    return replace(policy, min_replicas=least, max_replicas=min(policy.max_replicas or planned, planned))


def is_beyond_plan(view: View, replica_id: str, planned: int) -> bool:
    """Return whether the quorum has all planned members without this replica, and none of them leaves."""
    members = () if view.quorum is None else view.quorum.members
    if len(members) < planned:
        return False
    leaving = {name for name in view.tickets_seen if (one := pending_ticket(view, name)) and one.leaving}
    others = (one for one in members if one.replica_id != replica_id and one.replica_id not in leaving)
    return sum(is_live(view, one) for one in others) >= planned
