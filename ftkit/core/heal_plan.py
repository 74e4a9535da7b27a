"""Compute a replica's rank in a quorum, and which replicas send or receive the training state.

The module has no side effects. Every replica computes the same plan from the same inputs.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import filterfalse

import msgspec

from ftkit.core.model import FRESH, Quorum, Version


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """What one replica has to do when a quorum starts.

    The plan gives the replica's rank. It also says which replicas are behind, and which replicas send them
    the training state. Copying the state in this way is called healing.
    """

    quorum_id: int
    replica_rank: int
    num_replicas: int
    version: Version
    """The highest version in the quorum. All members continue from this state."""
    sources: tuple[str, ...]
    """The ids of the replicas that hold the newest state. Each of them sends a part of it during a heal."""
    healing: tuple[str, ...]
    """The ids of the replicas that must receive the newest state."""
    heals: bool
    """Whether this replica must receive the newest training state from its peers."""
    drifted: tuple[str, ...] = ()
    """The replicas whose training state turned out to be wrong.

    They are at the newest step, but their state hash differs from the correct one. They receive a copy of the
    state, like replicas that are behind.
    """


def plan(
    quorum: Quorum,
    replica_id: str,
    *,
    versions: Sequence[Version] | None = None,
    new: Collection[str] = (),
    init_sync: bool = True,
) -> Plan:
    """Compute the rank of `replica_id` in `quorum`, and which members send or receive the training state.

    `versions` holds each member's current state version, in rank order. It defaults to the versions that are
    stored in `quorum`. With `init_sync`, members that start together copy the first member's initial state.

    `new` names the members that have not trained since they started. Such a member may have loaded a
    checkpoint, and a checkpoint can lack parts of the training state. The member therefore copies the state
    from any peer that has reached the same version by training. Before the first commit, it copies a peer
    that was in an earlier quorum, because that peer may have run the head of the first epoch.

    Raises:
        KeyError: `replica_id` is not a member of the quorum.
    """
    ids = [s.replica_id for s in quorum.members]
    if replica_id not in ids:
        raise KeyError(f"{replica_id} is not a member of quorum {quorum.id}")
    held = [s.version for s in quorum.members] if versions is None else versions
    highest = held[0]
    sources = ids
    if held.count(highest) < len(ids):  # After most deaths, the ranks of a large job can skip this.
        highest = max(held)
        sources = [r for r, version in zip(ids, held, strict=True) if version == highest]
    is_initial_sync = highest == FRESH and init_sync
    if new and (highest > FRESH or is_initial_sync):
        sources = [r for r in sources if r not in new] or sources
    if is_initial_sync:
        sources = sources[:1]
    healing = [] if sources is ids else list(filterfalse(set(sources).__contains__, ids))
    return Plan(
        quorum_id=quorum.id,
        replica_rank=ids.index(replica_id),
        num_replicas=len(ids),
        version=highest,
        sources=tuple(sources),
        healing=tuple(healing),
        heals=replica_id in healing,
    )
