"""Divide a data loader's batches among the ranks in the same way as Accelerate does under DDP.

Only this module uses undocumented parts of Accelerate (invariant H7).
`tests/frameworks/test_private_interfaces.py` shows which of them a new release has changed.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from itertools import chain, islice
from typing import Any

import torch
from accelerate import DataLoaderConfiguration
from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderStateMixin,
    IterableDatasetShard,
    SeedableRandomSampler,
    get_sampler,
    prepare_data_loader,
)
from accelerate.utils import concatenate, find_batch_size, slice_tensors
from torch.utils.data import DataLoader

from ftkit.data.proxy import inner_loader, length_of, patched
from ftkit.data.sources import sharding
from ftkit.data.sources.ranks import in_turn
from ftkit.data.sources.streamed import Split, iterate, iterate_whole
from ftkit.data.torch_inside import KEPT_ITERATOR
from ftkit.errors import ConfigError
from ftkit.runtime.state.registry import reshard


class LoaderState(DataLoaderStateMixin):  # type: ignore[misc]  # accelerate has no types that mypy could follow
    """The base class that makes Accelerate treat a data loader as one that it has prepared."""

    _is_accelerate_prepared = True


def is_prepared(part: object) -> bool:
    """Return whether an optimizer or a scheduler is the result of Accelerate's `prepare`."""
    return bool(getattr(part, "_is_accelerate_prepared", False))


@contextmanager
def without_wrappers(accelerator: Any) -> Iterator[None]:
    """Let torch save or load sharded state within the context, without ftkit's optimizer wrappers.

    torch steps an empty optimizer before it saves or loads its sharded state. That step must not be voted on.
    """
    for model in accelerator._models:
        reshard(model)  # An evaluation leaves FSDP2's weights gathered, unless this replica has saved since.
    with ExitStack() as stack:
        for prepared in accelerator._optimizers:
            stack.enter_context(patched(prepared, optimizer=prepared.optimizer.optimizer))
        yield


def without_models(accelerator: Any) -> AbstractContextManager[None]:
    """Return a context in which `save_state` and `load_state` leave out the models and the optimizers."""
    return patched(accelerator, _models=[], _optimizers=[])


def prepare(loader: Any, config: Any, world_size: int) -> tuple[Any, Split | None]:
    """Prepare a loader as Accelerate would for `world_size` ranks, and return `(loader, split)`.

    `split` is a function that divides the batches among the ranks. It is needed only for a loader that must
    be read in order, and is None otherwise.
    """
    if not isinstance(config, DataLoaderConfiguration):
        config = DataLoaderConfiguration()
    if not isinstance(loader, DataLoader):
        return loader, None  # Accelerate does not divide other iterables
    inner = inner_loader(loader)
    has_indices = sharding.has_indices(inner)
    dispatches = not has_indices if config.dispatch_batches is None else config.dispatch_batches
    is_indexed = has_indices and not dispatches and length_of(inner) is not None
    size = inner.batch_size or getattr(inner.batch_sampler, "batch_size", None)
    if config.split_batches and (size is None or size % world_size):
        raise ConfigError(
            f"split_batches=True needs a batch size that is a multiple of {world_size}, the number of "
            f"processes that the job expects, but the batch size is {size}"
        )
    if inner is loader:
        loader = prepare_data_loader(
            loader,
            num_processes=world_size if is_indexed else 1,
            process_index=0,
            split_batches=config.split_batches,
            dispatch_batches=False,
            even_batches=config.even_batches,
            use_seedable_sampler=config.use_seedable_sampler,
            data_seed=config.data_seed,
        )
        inner = inner_loader(loader)
    if is_indexed:
        _shard_indices(inner, config, world_size)
        return loader, None
    return loader, (_Dispatch if dispatches or has_indices else _Shards)(loader, config.split_batches)


def _shard_indices(loader: Any, config: Any, world_size: int) -> None:
    """Make the loader divide its batches among `world_size` ranks.

    Accelerate does not shard a loader when it sees only one process. This function adds the missing
    `BatchSamplerShard`, and seeds the sampler where Accelerate would.
    """
    if sharding.is_batch_shard(sharding.sharder_of(loader)):
        return
    sampler = get_sampler(loader)
    is_unseeded = getattr(sampler, "generator", False) is None
    # With `use_seedable_sampler`, Accelerate lets other samplers draw from torch's global generator.
    is_seedable = config.use_seedable_sampler or isinstance(sampler, SeedableRandomSampler)
    if world_size > 1 and is_unseeded and not is_seedable:
        seed = int(torch.empty((), dtype=torch.int64).random_().item())
        sampler.generator = torch.Generator().manual_seed(seed)
    name = sharding.index_attribute(loader)
    vars(loader)[name] = BatchSamplerShard(
        getattr(loader, name),
        num_processes=world_size,
        split_batches=config.split_batches,
        even_batches=config.even_batches and world_size > 1,  # a single process does not pad its last batch
    )


class _Stream:
    """Base class of `_Dispatch` and `_Shards`, which divide a sequential loader among the ranks."""

    def __init__(self, loader: Any, splits_batches: bool) -> None:
        self._prepared = loader
        self._loader = inner_loader(loader)
        self.splits_batches = splits_batches


class _Dispatch(_Stream):
    """Divides batches among the ranks as Accelerate does with `dispatch_batches=True`.

    The batches of one step are concatenated, and the result is cut into one equal slice per rank.
    """

    def __call__(self, world_size: int) -> Iterator[Any]:
        batches = iterate_whole(self._loader)
        if world_size == 1:
            yield from batches
            return
        per_step = 1 if self.splits_batches else world_size
        head = None
        while step := [*islice(batches, per_step)]:
            if len(step) < per_step and self._loader.drop_last:
                return
            head = head or step
            yield from _slices(step, head, world_size)


def _slices(step: list[Any], head: list[Any], world_size: int) -> list[Any]:
    """Cut the batches of a step into equal slices, one for each rank.

    If the samples do not divide evenly, the first samples of the epoch are used as padding.
    """
    try:
        sizes = [find_batch_size(batch) for batch in step]
        if len(step) == world_size and len(set(sizes)) == 1:
            return step
        each = -(-sum(sizes) // world_size)
        whole = concatenate(step + head if sum(sizes) % world_size else step)
    except (RuntimeError, TypeError, ValueError):
        return step  # Accelerate refuses batches that cannot be concatenated, but they can be assigned whole
    return [slice_tensors(whole, slice(rank * each, (rank + 1) * each)) for rank in range(world_size)]


class _Shards(_Stream):
    """Divides an iterable dataset among the ranks as Accelerate does with `dispatch_batches=False`.

    If possible, each rank gets its own files of a Hugging Face dataset. Otherwise the samples of each step
    are divided.
    """

    def __init__(self, loader: Any, splits_batches: bool) -> None:
        super().__init__(loader, splits_batches)
        self._loaders: list[Any] = []
        """The data loaders that read the shards. Every epoch reuses them, to keep their workers alive."""
        self._world_size = 0

    def __call__(self, world_size: int) -> Iterator[Any]:
        loader = self._loader
        datasets = sys.modules.get("datasets")
        dataset = loader.dataset
        if world_size == 1:
            return iterate(loader)
        if (
            datasets is not None
            and isinstance(dataset, datasets.IterableDataset)
            and not self.splits_batches
            and dataset.n_shards >= world_size
        ):
            return self._by_files(world_size)
        if world_size != self._world_size:
            size = (loader.batch_size or 1) * (1 if self.splits_batches else world_size)
            padded = IterableDatasetShard(dataset, batch_size=size, drop_last=loader.drop_last)
            collate = partial(
                _collate_ranks, loader.collate_fn, world_size, batched=loader.batch_size is not None
            )
            sampler = torch.utils.data.BatchSampler(loader.sampler, size, drop_last=False)
            self._loaders = [_like(loader, dataset=padded, batch_sampler=sampler, collate_fn=collate)]
            self._world_size = world_size
        self._loaders[0].dataset.epoch = self._prepared.iteration
        return chain.from_iterable(iterate(self._loaders[0]))

    def _by_files(self, world_size: int) -> Iterator[Any]:
        dataset = self._loader.dataset
        if world_size != self._world_size:
            shards = [dataset.shard(num_shards=world_size, index=rank) for rank in range(world_size)]
            self._loaders = [_like(self._loader, dataset=s) for s in shards]
            self._world_size = world_size
        for loader in self._loaders:
            loader.dataset.set_epoch(dataset.epoch)
        yield from in_turn(map(iterate, self._loaders))


def _like(loader: Any, **attributes: Any) -> Any:
    """Return a shallow copy of a loader that has the given attributes and starts its own workers."""
    other = copy.copy(loader)
    vars(other).update(attributes | {KEPT_ITERATOR: None})
    return other


def _collate_ranks(collate: Any, world_size: int, samples: list[Any], *, batched: bool) -> list[Any]:
    """Collate the samples of one step into one batch for each rank."""
    each = len(samples) // world_size
    parts = [samples[at : at + each] for at in range(0, len(samples), each)]
    return [collate(part if batched else part[0]) for part in parts]
