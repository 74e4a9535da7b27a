"""Find the samplers of a loader, and set the rank and the epoch for which they run.

Lightning and Fabric shard with a `DistributedSampler`, and Accelerate with a `BatchSamplerShard`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from ftkit.data.positions import parts_of
from ftkit.data.proxy import inner_loader, length_of, patched

WRAPPED_SAMPLER = "_sampler"
"""The attribute in which the dataset of Lightning's `DistributedSamplerWrapper` keeps the user's sampler."""


def has_indices(loader: Any) -> bool:
    """Return whether this is a torch DataLoader over a map-style dataset."""
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def index_attribute(loader: Any) -> str:
    """Return the name of the loader's attribute that yields the indices of each batch."""
    return "sampler" if loader.batch_sampler is None else "batch_sampler"


def samplers_of(loader: Any) -> list[Any]:
    """Return the samplers of a loader from the outermost to the innermost."""
    found: list[Any] = []
    sampler = getattr(loader, index_attribute(loader)) if isinstance(loader, DataLoader) else None
    while sampler is not None and not any(sampler is known for known in found):
        found.append(sampler)
        inner = (getattr(sampler, name, None) for name in ("batch_sampler", "sampler"))
        sampler = next((one for one in inner if one is not None), wrapped_sampler(sampler))
    return found


def wrapped_sampler(sampler: Any) -> Any:
    """Return the user's sampler inside Lightning's `DistributedSamplerWrapper`, or None."""
    is_wrapper = any(kind.__name__ == "DistributedSamplerWrapper" for kind in type(sampler).__mro__)
    return getattr(getattr(sampler, "dataset", None), WRAPPED_SAMPLER, None) if is_wrapper else None


def is_batch_shard(sampler: object) -> bool:
    """Return whether this is Accelerate's `BatchSamplerShard`."""
    module = sys.modules.get("accelerate.data_loader")
    return module is not None and isinstance(sampler, module.BatchSamplerShard)


def sharder_of(loader: Any) -> Any:
    """Return the sampler that divides the loader's data among the ranks, or None if there is none.

    It is torch's `DistributedSampler` or Accelerate's `BatchSamplerShard`.
    """
    if has_indices(loader):
        for sampler in samplers_of(loader):
            if isinstance(sampler, DistributedSampler) or is_batch_shard(sampler):
                return sampler
    return None


def world_size_of(sharder: Any) -> int:
    """Return the number of ranks for which a sampler shards the data."""
    return int(sharder.num_processes if is_batch_shard(sharder) else sharder.num_replicas)


def _per_rank(sharder: Any, world_size: int) -> int:
    """Return the number of samples that torch's `DistributedSampler` gives each rank."""
    length = length_of(getattr(sharder, "dataset", None)) or 0  # A subclass may skip torch's constructor.
    return length // world_size if getattr(sharder, "drop_last", False) else -(-length // world_size)


def has_own_constructor(sharder: Any) -> bool:
    """Return whether this is a subclass of `DistributedSampler` that overrides `__init__`."""
    return not is_batch_shard(sharder) and type(sharder).__init__ is not DistributedSampler.__init__


def has_own_sizes(sharder: Any) -> bool:
    """Return whether a subclass of `DistributedSampler` gives a rank more or fewer samples than torch's."""
    usual = _per_rank(sharder, sharder.num_replicas)
    return has_own_constructor(sharder) and getattr(sharder, "num_samples", usual) != usual


@contextmanager
def as_rank(sharder: Any, rank: int, world_size: int) -> Iterator[None]:
    """Temporarily make a distributed sampler behave as it would on rank `rank` of `world_size`.

    This lets one process find out which samples another rank would get.
    """
    if is_batch_shard(sharder):
        attributes = {"process_index": rank, "num_processes": world_size}
    else:
        attributes = {"rank": rank, "num_replicas": world_size}
        if world_size != sharder.num_replicas:
            is_merged = world_size == 1 and has_own_sizes(sharder)
            each = sharder.num_samples * sharder.num_replicas if is_merged else _per_rank(sharder, world_size)
            attributes |= {"num_samples": each, "total_size": each * world_size}
    with patched(sharder, **attributes):
        yield


def set_epoch(loader: Any, epoch: int) -> None:
    """Call `set_epoch` on the loader or its samplers, exactly as the framework would."""
    inner = inner_loader(loader)
    samplers = samplers_of(inner)
    if inner is not loader:  # Accelerate
        loader.set_epoch(epoch)
        targets = [sampler.batch_sampler for sampler in samplers if is_batch_shard(sampler)]
    else:  # Lightning and Fabric
        batch_sampler = getattr(loader, "batch_sampler", None)
        found = (getattr(loader, "sampler", None), getattr(batch_sampler, "sampler", None))
        targets = [*{id(sampler): sampler for sampler in found}.values()]
    for target in targets:
        if callable(getattr(target, "set_epoch", None)):
            target.set_epoch(epoch)


def epoch_takers(loader: Any) -> list[Any]:
    """Return the parts of a loader whose order of samples a script may choose through `set_epoch`."""
    parts = (
        samplers_of(loader) if has_indices(loader) else [*parts_of(loader), getattr(loader, "dataset", None)]
    )
    return [part for part in parts if callable(getattr(part, "set_epoch", None))]


@contextmanager
def lagging(loader: Any, lag: int, loop: int) -> Iterator[None]:
    """Within the context, lower the epoch that the script has passed to `set_epoch` by `lag`.

    If a sampler does not show that epoch, the script is taken to have passed the number of its `loop`.
    """
    with ExitStack() as stack:
        for part, shown in [(part, getattr(part, "epoch", None)) for part in epoch_takers(loader) if lag]:
            epoch = shown if isinstance(shown, int) else loop
            part.set_epoch(max(0, epoch - lag))
            stack.callback(part.set_epoch, epoch)
        yield


def announced_epoch(loader: Any) -> int:
    """Return the epoch that the script or its framework last passed to the loader's `set_epoch`."""
    inner = inner_loader(loader)
    epoch = getattr(sharder_of(inner), "epoch", 0) if inner is loader else loader.iteration
    return epoch if isinstance(epoch, int) else 0


@contextmanager
def unsharded(loader: Any) -> Iterator[None]:
    """Temporarily turn off the division of a loader's data among the ranks.

    Inside the `with` block, the loader yields the whole dataset, as it would in a single process.
    """
    with ExitStack() as stack:
        if (sharder := sharder_of(loader)) is not None:
            stack.enter_context(as_rank(sharder, 0, 1))
            if is_batch_shard(sharder):
                stack.enter_context(patched(sharder, even_batches=False, split_batches=False))
        yield
