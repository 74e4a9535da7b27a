"""Find out whether a distributed sampler can run for another number of ranks than it was built for.

`sharding.as_rank` sets only the attributes of torch's class. A subclass may have derived more from
`num_replicas` in its constructor, such as the padding of its buckets, and would then lose or repeat samples.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

from ftkit.data.discovery.undo import can_repeat, undone
from ftkit.data.sources import ranks, sharding
from ftkit.errors import ConfigError

_NOT_RESIZED = (
    "the %s was built for %d rank(s), and ftkit cannot adapt it to %d, so its batches would differ from "
    "DDP's. If it reads self.rank in __iter__, pass it num_replicas=manager.planned_world_size and rank=0. "
    "Otherwise derive it from torch's Sampler, and let it yield all batches, which the ranks take in turn"
)


def world_size_for(sharder: Any, planned: int) -> int:
    """Return `planned` if the sampler can run for so many ranks. Otherwise return its own size."""
    own = sharding.world_size_of(sharder)
    if own == planned or not sharding.has_own_constructor(sharder) or _can_resize(sharder, own, planned):
        return planned
    return own


def refusal(sharder: Any, planned: int) -> ConfigError:
    """Return the error for training on a sampler that cannot run for `planned` ranks."""
    return ConfigError(_NOT_RESIZED % (type(sharder).__name__, sharding.world_size_of(sharder), planned))


def _can_resize(sharder: Any, own: int, planned: int) -> bool:
    """Return whether a rank's part of the sampler shrinks in proportion to the number of ranks."""
    if sharding.has_own_sizes(sharder):
        return False
    if ranks.is_strided(sharder, sharder):
        return True
    if not can_repeat(sharder):
        return False
    try:
        endless = 2 * len(sharder.dataset)
        before, after = (_count(sharder, size, endless) for size in (own, planned))
    except Exception:  # A sampler often asserts its own sizes.
        return False
    return before == after == endless or abs(after - before * own / planned) <= 1


def _count(sharder: Any, world_size: int, limit: int) -> int:
    """Count what the sampler yields to the first rank, with the same seeds on all replicas."""
    with undone(sharder) as generators, sharding.as_rank(sharder, 0, world_size):
        for generator in generators:
            generator.seed(0)
        return sum(1 for _ in islice(sharder, limit))
