"""Sum gradient buckets across replica groups that shard the model differently.

For each bucket, one replica group does the addition. Each rank of that group receives the other groups'
values for its own shard, adds them up, and sends the sums back. No rank ever holds more than its own shard,
and each element is summed only once, so all groups get identical results.

Two terms are used here. A "box" is a rectangular slice of a tensor. A "plane" is the set of ranks, drawn from
all replica groups, that take part in the same reduction.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch.distributed import Work

from ftkit.core.plane import Plane
from ftkit.errors import GroupError
from ftkit.groups.base import ProcessGroup
from ftkit.groups.halves import HalvedWork
from transport.state.boxes import Box, intersect

Part = tuple[int, torch.Tensor]
"""One tensor in a bucket, as a pair.

The first item is the tensor's index in the model. The second is this rank's shard of the tensor.
"""

Piece = tuple[int, Box]
"""A rectangular slice of one tensor in a bucket, as a pair.

The first item is the tensor's position in the bucket. The second says which slice of the full tensor is
meant.
"""


class ShardTable:
    """A table of which slice of each model tensor each rank holds.

    The table covers all ranks that take part in one reduction.
    """

    def __init__(self, plane: Plane, boxes: Sequence[Sequence[Box]]) -> None:
        """Build the table from `boxes`, which is indexed by rank and then by tensor.

        Raises:
            GroupError: the ranks of a group do not hold the whole model.
        """
        self.plane = plane
        self._boxes = boxes
        self._contributes: list[list[bool]] = []
        """For each rank and tensor, whether the rank sends its slice of the tensor.

        If several ranks of a replica group hold the same slice, only the first of them sends it.
        """
        self._common: dict[tuple[int, int, tuple[int, ...]], list[Piece]] = {}
        sizes = set()
        for group in plane.groups:
            seen: set[tuple[int, Box]] = set()
            size = [0] * len(boxes[0])
            for rank in group:
                held = list(enumerate(boxes[rank]))
                self._contributes.append([item not in seen for item in held])
                for number, box in set(held) - seen:
                    size[number] += box.size
                seen.update(held)
            sizes.add(tuple(size))
        if len(sizes) > 1:
            raise GroupError(
                "the replicas do not hold the same model: their shards add up to different tensor sizes"
            )

    def represents(self, number: int) -> bool:
        """Return True if this rank must contribute its slice of tensor `number` to the sum.

        Several ranks of a replica group may hold the same slice. Only the first of them sends it, so that it
        is not added twice.
        """
        return self._contributes[self.plane.rank][number]

    def box(self, number: int) -> Box:
        """Return the slice (box) of tensor `number` that this rank holds."""
        return self._boxes[self.plane.rank][number]

    def common(self, source: int, target: int, numbers: tuple[int, ...]) -> list[Piece]:
        """Return the slices that rank `source` must send to rank `target`.

        These are the regions where the shards of the two ranks overlap. `numbers` lists the model tensors to
        consider.
        """
        key = source, target, numbers
        if key not in self._common:
            found = [
                (at, intersect(self._boxes[source][number], self._boxes[target][number]))
                for at, number in enumerate(numbers)
                if self._contributes[source][number]
            ]
            self._common[key] = [(at, box) for at, box in found if box is not None]
        return self._common[key]


class MixedShardingWork(HalvedWork):
    """A pending sum of a bucket of tensors across replica groups that shard the model differently.

    For example, one group may split each tensor over two ranks and another group over four. A plain
    all-reduce cannot add such shards. Instead, one group receives the matching slices, adds them, and sends
    the sums back.
    """

    def __init__(
        self, group: ProcessGroup, tensor: torch.Tensor, shard_table: ShardTable, parts: Sequence[Part]
    ) -> None:
        """Start the sum by sending the shards to the ranks that will add them.

        `tensor` is this rank's bucket, and receives the result. `parts` lists the model tensors in the
        bucket. Each entry holds a tensor's index in the model and the view of `tensor` that contains its
        shard.
        """
        super().__init__(group, tensor)
        self._table = shard_table
        self._numbers = tuple(number for number, _ in parts)
        self._views = [view for _, view in parts]
        groups = shard_table.plane.groups
        self._adders = groups[self._numbers[0] % len(groups)]  # The groups take turns, to balance the work.
        self._inner = self._exchange(forth=True)

    def _exchange(self, *, forth: bool) -> Work:
        """Start one of the two all-to-all exchanges that sum a bucket across the replica groups.

        If `forth` is true, the shards are sent to the ranks that compute the sums. Otherwise, those ranks
        send the sums back.
        """
        plane = self._table.plane
        numbers = self._numbers
        adds = plane.rank in self._adders
        going: list[list[Piece]] = [[] for _ in range(plane.size)]
        coming: list[list[Piece]] = [[] for _ in range(plane.size)]
        for other in range(plane.size):
            if (other in self._adders) == adds:
                continue
            if adds == forth:
                coming[other] = self._table.common(other, plane.rank, numbers)
            else:
                going[other] = self._table.common(plane.rank, other, numbers)
        sizes = [[sum(box.size for _, box in pieces) for pieces in way] for way in (coming, going)]
        self._coming = [piece for pieces in coming for piece in pieces]
        self._data = self._tensor.new_empty(sum(sizes[0]))
        sent = [self._mine(piece).reshape(-1) for pieces in going for piece in pieces]
        return self._group.alltoall_single(self._data, torch.cat([self._tensor.new_empty(0), *sent]), *sizes)

    def _mine(self, piece: Piece) -> torch.Tensor:
        """Return a view of the part of this rank's bucket that holds the given tensor slice."""
        at, box = piece
        return self._views[at][box.within(self._table.box(self._numbers[at]))]

    def _received(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield two tensors for each slice that arrived in the last exchange.

        The first is the place in this rank's bucket where the slice belongs. The second holds the received
        values.
        """
        start = 0
        for piece in self._coming:
            _, box = piece
            yield self._mine(piece), self._data[start : start + box.size].view(box.shape)
            start += box.size

    def _turn(self) -> Work:
        for mine, theirs in self._received():
            mine.add_(theirs)
        return self._exchange(forth=False)

    def _end(self) -> None:
        for mine, theirs in self._received():
            mine.copy_(theirs)
        del self._data
