"""Determine which ranks all-reduce together across replica groups. Such a set of ranks is called a plane.

Usually, rank i of each group all-reduces with rank i of the other groups. All ranks of all groups form a
single plane instead if the groups shard the model differently, or if each rank holds a copy of the model.

The module does no I/O, and every rank computes the same planes.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate

import msgspec

from ftkit.core.model import Quorum, Record


class Plane(msgspec.Struct, frozen=True, kw_only=True):
    """The ranks that all-reduce together across the replica groups, and this rank's position among them."""

    name: str
    rank: int
    size: int
    groups: tuple[range, ...] = ()
    """For each replica group, the ranks that its processes have in the all-reduce across groups.

    For example, groups of two and three processes give `range(0, 2)` and `range(2, 5)`. The tuple is empty if
    all groups shard the model in the same way.
    """
    group: int = 0
    """The index of this rank's group in `groups`."""
    number: int = 0
    """The index of this plane among the planes of the quorum."""

    @property
    def represents(self) -> bool:
        """Whether this rank acts on behalf of its whole replica group.

        Some operations need only one rank from each group. If several ranks of a group take part in the same
        all-reduce across groups, the first of them acts for the group.
        """
        return not self.groups or self.rank == self.groups[self.group].start

    def group_of(self, rank: int, num_groups: int) -> int:
        """Return the index in the quorum of the replica group to which a rank of this plane belongs."""
        if self.groups:
            return next(index for index, ranks in enumerate(self.groups) if rank in ranks)
        return rank * num_groups // self.size


def plane_of(
    quorum: Quorum, records: Mapping[str, Record], replica_id: str, group_rank: int, copies: int = 1
) -> Plane:
    """Return the set of ranks (plane) with which the given rank all-reduces across replica groups.

    `copies` is the size of a group whose ranks hold copies of the model, and otherwise 1.
    """
    ids = [entry.replica_id for entry in quorum.members]
    own = ids.index(replica_id)
    if copies > 1:
        return Plane(name="copies", rank=own * copies + group_rank, size=len(ids) * copies)
    if len({records[name].sharding for name in ids}) == 1:
        return Plane(name=str(group_rank), rank=own, size=len(ids), number=group_rank)
    ends = list(accumulate(len(records[name].transports) for name in ids))
    groups = tuple(map(range, [0, *ends], ends))
    return Plane(name="all", rank=groups[own][group_rank], size=ends[-1], groups=groups, group=own)
