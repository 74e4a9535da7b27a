"""Read from a quorum what one member has to do in it: its rank, who heals, and from whom.

Pure: every member computes the same plan from the same quorum and the same versions.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from ftkit.core.model import FRESH, Quorum, Version


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """One member's part in a quorum."""

    quorum_id: int
    replica_rank: int
    num_replicas: int
    version: Version
    """The highest version of the quorum: the state that all start from."""
    sources: tuple[str, ...]
    """Replica ids that hold this state and serve it; all of them, for striping."""
    healing: tuple[str, ...]
    """Replica ids that must receive it."""
    heals: bool
    """Whether this member is one of `healing`."""
    drifted: tuple[str, ...] = ()
    """Those of `healing` that are at this version, too, but hold other bits than the sources."""


def plan(
    quorum: Quorum,
    replica_id: str,
    *,
    versions: Sequence[Version] | None = None,
    new: Collection[str] = (),
    init_sync: bool = True,
) -> Plan:
    """Compute the part of `replica_id` in `quorum`.

    `versions` are what the members hold now, in the order of their seats; by default what the quorum says.
    `new` names the members that have not trained since they started. If such a member has the highest
    version, it has loaded a checkpoint, which may lack parts of the live state. It therefore heals if a
    member that has trained holds the same version.
    With `init_sync`, members that start together take the initial state of the first of them.

    Raises:
        KeyError: `replica_id` is not a member of the quorum.
    """
    ids = [s.replica_id for s in quorum.seats]
    if replica_id not in ids:
        raise KeyError(f"{replica_id} is not a member of quorum {quorum.id}")
    held = [s.version for s in quorum.seats] if versions is None else versions
    highest = max(held)
    sources = [r for r, version in zip(ids, held, strict=True) if version == highest]
    anew = highest == FRESH and init_sync
    if anew:
        sources = sources[:1]
    elif highest > FRESH:
        sources = [r for r in sources if r not in new] or sources
    whole = set(sources)
    healing = [r for r in ids if r not in whole]
    return Plan(
        quorum_id=quorum.id,
        replica_rank=ids.index(replica_id),
        num_replicas=len(ids),
        version=highest,
        sources=tuple(sources),
        healing=tuple(healing),
        heals=replica_id in healing,
    )
