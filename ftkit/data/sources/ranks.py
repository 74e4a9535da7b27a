"""Join the batches that a distributed sampler gives to all ranks into one sequence.

Batch `i` of rank `r` is at position `i * world_size + r`. The user's sampler may give a new order in each
run, and a shuffle of a large dataset takes seconds. Where possible, the sampler therefore runs only once.
"""

from __future__ import annotations

import copy
from array import array
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice, zip_longest
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler

from ftkit.data.proxy import patched
from ftkit.data.randomness import Randomness, States
from ftkit.data.sources.sharding import WRAPPED_SAMPLER, as_rank, is_batch_shard, wrapped_sampler

_MISSING = object()


def _acts_as(sampler: object, kind: type[Iterable[Any]]) -> bool:
    """Return whether a sampler iterates as torch's class `kind` does. So do torchdata's subclasses."""
    method = getattr(type(sampler), "__iter__", None)
    return isinstance(sampler, kind) and (
        method is kind.__iter__ or method.__module__.startswith("torchdata.")
    )


def is_strided(outer: Any, sharder: Any) -> bool:
    """Return whether each rank cuts every n-th sample of one common order into batches of one size."""
    is_known = _acts_as(sharder, DistributedSampler) or type(sharder).__name__ == "DistributedSamplerWrapper"
    return is_known and (outer is sharder or (_acts_as(outer, BatchSampler) and outer.sampler is sharder))


def strided(outer: Any, sharder: Any, world_size: int) -> tuple[int, Callable[[int], Any]]:
    """Shuffle once, and return the number of batches and a function from a position to its indices."""
    wrapped = wrapped_sampler(sharder)
    samples = range(len(sharder.dataset)) if wrapped is None else [*wrapped]
    with as_rank(sharder, 0, 1):
        order = array("I" if len(samples) < 2**32 else "Q", DistributedSampler.__iter__(sharder))
    with as_rank(sharder, 0, world_size):
        total = len(outer) * world_size
        padded = len(sharder) * world_size
    per_step = world_size * (1 if outer is sharder else outer.batch_size)

    def indices(position: int) -> Any:
        step, rank = divmod(position, world_size)
        places = range(step * per_step + rank, min((step + 1) * per_step, padded), world_size)
        batch = [samples[order[at % len(order)]] for at in places]
        return batch[0] if outer is sharder else batch

    return total, indices


class _Recorded(list[Any]):
    """Some batches of a batch sampler, stored so that they can be read repeatedly."""

    def __init__(self, batches: Iterable[Any], batch_size: int | None) -> None:
        super().__init__(batches)
        self.batch_size = batch_size

    def __iter__(self) -> Iterator[Any]:
        return map(copy.copy, super().__iter__())  # Accelerate pads batches in place


def in_turn(ranks: Iterable[Iterable[Any]]) -> Iterator[Any]:
    """Yield one batch of each rank in turn, until all have ended."""
    rows = zip_longest(*ranks, fillvalue=_MISSING)
    return (batch for batch in chain.from_iterable(rows) if batch is not _MISSING)


def of_batch_shard(shard: Any, world_size: int) -> Iterator[Any]:
    """Yield the batches of all ranks of Accelerate's `BatchSamplerShard`.

    The shard hands out full steps as they come. It runs itself only for an incomplete last step, which it may
    pad with samples of the first step.
    """
    with as_rank(shard, 0, world_size):  # The batches of `batch_rebalance` depend on the number of ranks.
        batches = iter(shard.batch_sampler)
    size = shard.batch_size
    splits = shard.split_batches
    per_step = 1 if splits else world_size
    head: list[Any] = []
    tail: deque[list[Any]] = deque(maxlen=2)
    is_full = begins_full = True
    while step := [*islice(batches, per_step)]:
        is_full = len(step) == per_step and (size is None or len(step[-1]) == size)
        if head:
            tail.append(step)
        else:
            head = step
            begins_full = is_full
        if is_full:
            each = size // world_size if splits else 0
            yield from (step[0][r * each : (r + 1) * each] for r in range(world_size)) if splits else step
    if is_full:
        return
    num_done = begins_full + sum(size is None or len(step[-1]) == size for step in [*tail][:-1])
    ends = _Recorded(chain(head, *tail), size)
    ranks = []
    for rank in range(world_size):
        with patched(shard, batch_sampler=ends), as_rank(shard, rank, world_size):
            ranks.append([*shard][num_done:])
    yield from in_turn(ranks)


def of_each_rank(
    outer: Any, sharder: Any, world_size: int, randomness: Randomness, limit: int
) -> Iterator[Any]:
    """Run any other distributed sampler once for each rank, and return the batches of all ranks.

    The first `limit` batches of each rank are listed at once, so that a finite sampler frees its shuffle
    before it runs for the next rank.
    """
    target = sharder
    recorded = dict[str, object]()
    if is_batch_shard(sharder):
        recorded = {"batch_sampler": _Recorded(sharder.batch_sampler, sharder.batch_size)}
    elif (wrapped := wrapped_sampler(sharder)) is not None:
        target = sharder.dataset
        recorded = {WRAPPED_SAMPLER: [*wrapped]}
    counters = {name: vars(sharder)[name] for name in ("epoch", "seed") if name in vars(sharder)}

    def read(rank: int, states: States) -> Iterator[Any]:
        batches = None
        number = limit
        own = counters
        while True:
            with randomness.using(states), patched(target, **recorded), patched(sharder, **own):
                with as_rank(sharder, rank, world_size):
                    batches = iter(outer) if batches is None else batches
                    count, found = _packed(islice(batches, number))
                own = {name: vars(sharder)[name] for name in own}
            yield from found
            if count < number:
                return
            number = 64

    states = [randomness.get() for _ in range(world_size)]
    joined = in_turn(map(read, range(world_size), states))
    first = [*islice(joined, 1)]
    randomness.set(states[-1])  # The generators advance as in one run of the sampler.
    return chain(first, joined)


def _packed(batches: Iterable[Any]) -> tuple[int, Iterator[Any]]:
    """Store batches with four bytes for each integer index, and return their number and an iterator."""
    flat = array("I")
    rows: list[int | tuple[Any]] = []
    for batch in batches:
        is_plain = type(batch) is list and all(type(index) is int and 0 <= index < 2**32 for index in batch)
        flat.extend(batch if is_plain else ())
        rows.append(len(batch) if is_plain else (batch,))
    indices = iter(flat)
    return len(rows), ([*islice(indices, row)] if isinstance(row, int) else row[0] for row in rows)
