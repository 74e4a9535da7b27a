"""Test sums across replica groups that shard the same tensors differently."""

from __future__ import annotations

from datetime import timedelta

import pytest
import torch

from ftkit.core.plane import Plane
from ftkit.errors import GroupError
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.mixed_sharding import MixedShardingWork, ShardTable
from tests.groups.ranks import in_a_group
from transport.state.boxes import Box

SHAPES = ((7, 5), (3,), (4, 6))
GROUPS = (range(2), range(2, 5), range(5, 6))
"""The positions of the ranks of three groups."""


def rows(shape: tuple[int, ...], rank: int, ranks: int, dim: int = 0) -> Box:
    """Return a rank's shard as FSDP2 computes it; the last ranks may have empty shards."""
    step = -(-shape[dim] // ranks)
    start, stop = (min(at * step, shape[dim]) for at in (rank, rank + 1))
    return Box(
        tuple(start if d == dim else 0 for d in range(len(shape))),
        tuple(stop - start if d == dim else n for d, n in enumerate(shape)),
    )


def boxes(rank: int) -> list[Box]:
    """The second group shards the last tensor by columns, and replicates the second tensor."""
    group = next(group for group in GROUPS if rank in group)
    place, size = rank - group.start, len(group)
    found = [rows(shape, place, size) for shape in SHAPES]
    if group is GROUPS[1]:
        found[1:] = [Box((0,), (3,)), rows(SHAPES[2], place, size, dim=1)]
    return found


def shard_table(rank: int) -> ShardTable:
    group = next(number for number, group in enumerate(GROUPS) if rank in group)
    plane = Plane(name="all", rank=rank, size=6, groups=GROUPS, group=group)
    return ShardTable(plane, [boxes(other) for other in range(6)])


def test_each_rank_gets_its_part_of_one_sum_with_equal_bits() -> None:
    given = [[torch.randn(shape) for shape in SHAPES] for _ in GROUPS]

    def reduce(group: ProcessGroupGloo) -> list[torch.Tensor]:
        mine = shard_table(group.rank)
        own = given[mine.plane.group]
        works, found = [], []
        for numbers in ([2, 1], [0]):  # Use several buckets, each summed by a different group.
            cuts = [own[n][boxes(group.rank)[n].within(Box((0,) * own[n].dim(), SHAPES[n]))] for n in numbers]
            flat = torch.cat([cut.reshape(-1) for cut in cuts])
            views = [
                v.view(c.shape) for v, c in zip(flat.split([c.numel() for c in cuts]), cuts, strict=True)
            ]
            works.append(MixedShardingWork(group, flat, mine, list(zip(numbers, views, strict=True))))
            found += views
        assert all(work.wait(timedelta(seconds=10)) for work in works)
        return [found[2], found[1], found[0]]

    found = in_a_group(6, reduce)
    for number, shape in enumerate(SHAPES):
        whole = []
        for group in GROUPS:
            total = torch.full(shape, float("nan"))
            for rank in group:
                part = found[rank]
                assert isinstance(part, list), part
                total[boxes(rank)[number].within(Box((0,) * len(shape), shape))] = part[number]
            whole.append(total)
        assert torch.equal(whole[0], whole[1])
        assert torch.equal(whole[0], whole[2])
        torch.testing.assert_close(whole[0], sum(own[number] for own in given))


def test_a_group_that_does_not_hold_the_whole_model_is_refused() -> None:
    """Its gradients would count for some elements and not for others."""
    held = [boxes(rank) for rank in range(6)]
    held[0][0] = Box((0, 0), (2, 5))
    with pytest.raises(GroupError, match="do not hold the same model"):
        ShardTable(shard_table(0).plane, held)
