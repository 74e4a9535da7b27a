"""Say which ranks of a quorum's members average and vote together: a plane.

Usually that are the ranks with one group rank, one from each group. When the groups divide the model in
different ways, a rank has no counterpart in the others, and all ranks of all groups are one plane.

Pure: every rank reads the same from the same quorum and the same records.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate

import msgspec

from ftkit.core.model import Quorum, Record


class Plane(msgspec.Struct, frozen=True, kw_only=True):
    """The ranks that meet, and this one's place among them."""

    name: str
    rank: int
    size: int
    groups: tuple[range, ...] = ()
    """Where the groups divide the model in different ways: the places of each group's ranks."""
    group: int = 0
    """Which of them is this rank's."""

    @property
    def speaks(self) -> bool:
        """Whether this rank speaks for its group, where one of each is enough."""
        return not self.groups or self.rank == self.groups[self.group].start


def plane_of(quorum: Quorum, records: Mapping[str, Record], replica_id: str, group_rank: int) -> Plane:
    """Return the plane of one rank of a member of the quorum."""
    ids = [seat.replica_id for seat in quorum.seats]
    own = ids.index(replica_id)
    if len({records[name].cut for name in ids}) == 1:
        return Plane(name=str(group_rank), rank=own, size=len(ids))
    ends = list(accumulate(len(records[name].transports) for name in ids))
    groups = tuple(map(range, [0, *ends], ends))
    return Plane(name="all", rank=groups[own][group_rank], size=ends[-1], groups=groups, group=own)
