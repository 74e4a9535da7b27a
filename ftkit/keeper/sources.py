"""Choose the running replicas from which a new replica downloads tensors before it joins the job.

The others keep training during that copy.
"""

from __future__ import annotations

import heapq

from ftkit.core.exits import Kind
from ftkit.core.model import QuorumMember, Record
from ftkit.core.quorum import View, is_live
from ftkit.keeper.messages import LiveSource, Sources

MAX_SOURCES = 3


def choose_sources(view: View, own: Record, rank: int) -> Sources:
    """Return up to `MAX_SOURCES` replicas from which one rank of a new replica can download tensors.

    `own` is the membership record of the new replica, and `rank` is the rank that will download. Only live
    replicas that are currently training are chosen.

    Replicas with the same sharding layout as the new replica are preferred. Ties are broken by a hash that
    includes the new replica's id. Several new replicas therefore tend to use different sources.
    """
    if view.quorum is None:
        return Sources(0, ())
    newest = view.quorum.newest()

    def order(entry: QuorumMember) -> tuple[bool, bool, int]:
        is_new = entry.version < newest  # it has joined with this quorum, and may offer nothing yet
        return (
            view.members[entry.replica_id].sharding != own.sharding,
            is_new,
            hash((own.replica_id, entry.replica_id)),
        )

    entries = [s for s in view.quorum.members if is_live(view, s) and s.replica_id != own.replica_id]
    entries = [s for s in entries if view.members[s.replica_id].training == own.training]
    records = (view.members[entry.replica_id] for entry in heapq.nsmallest(MAX_SOURCES, entries, key=order))
    sources = (
        LiveSource(r.replica_id, r.transports[rank % len(r.transports)], r.sharding == own.sharding)
        for r in records
    )
    # A replacement may have another name than the replica that has hung.
    follows_hang = any(gone.cause.kind is Kind.HANG for gone in view.departed.values())
    return Sources(view.quorum.id, tuple(sources), follows_hang)
