"""Load any batches of an evaluation, and collect their results in the loader's order."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any

import torch
import xxhash
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SequentialSampler

from ftkit.data.discovery.fingerprints import sampled_fields
from ftkit.data.sources.sharding import is_batch_shard
from ftkit.runtime.checks.batch_check import tensors_within
from ftkit.runtime.state.digest import checksums
from ftkit.runtime.state.seeds import global_generators

MOST_BYTES = 256 << 20
"""The limit for the results of all batches together. Each replica receives them, and holds them at once."""
_OPTIONS = "num_workers collate_fn pin_memory timeout worker_init_fn multiprocessing_context prefetch_factor"


def hash_of(*values: object) -> str:
    """Return a short text that differs if the representations of the values do."""
    return xxhash.xxh64_hexdigest(ascii(values).encode())


def hash_of_batch(batch: object) -> str:
    """Return a hash of a batch's values, or "" if they cannot be read."""
    with suppress(RuntimeError, TypeError):  # Sparse and nested tensors cannot be flattened.
        if fields := [*sampled_fields(batch, "batch", depth=4, most=4096)]:
            return hash_of(fields)
    return ""


def hash_of_weights(models: Iterable[nn.Module]) -> str:
    """Return a hash of the models' parameters and buffers."""
    return hash_of(checksums(one for model in models for one in chain(model.parameters(), model.buffers())))


def _indices_of(loader: Any, limit: int | None) -> list[Any]:
    """List the batches of a plain loader with a fixed order. Any other loader gives an empty list."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__ or not loader.in_order:
        return []
    outer = loader.batch_sampler
    inner = outer.batch_sampler if is_batch_shard(outer) else outer
    fixed = (SequentialSampler, DistributedSampler, list, range)
    return [*islice(outer, limit)] if type(inner) is BatchSampler and type(inner.sampler) in fixed else []


def _batches_at(loader: Any, indices: list[Any], positions: Iterable[int], worker: str) -> Iterator[Any]:
    if positions:
        options = {name: getattr(loader, name) for name in _OPTIONS.split()}
        batches: Any = (indices[position] for position in positions)
        generator = torch.Generator().manual_seed(xxhash.xxh32_intdigest(worker.encode()))
        yield from DataLoader(loader.dataset, batch_sampler=batches, generator=generator, **options)


class EvaluationPass(ABC):
    """One pass over an evaluation loader. A subclass says how the ranks divide it.

    Args:
        worker: the name of this rank, or of its group if the group's ranks evaluate each batch together.
        loader: the loader, or None if the caller knows that this pass must not be divided.
        effects: describes what evaluating a batch must not change.
        limit: the number of batches after which the pass ends.
    """

    def __init__(self, worker: str, loader: Any, effects: Callable[[], object], limit: int | None) -> None:
        self._worker = worker
        self._loader = loader
        self._effects = effects
        self._indices = _indices_of(loader, limit)
        self._loading: Iterator[Any] = iter(())
        self._first: Any = None
        self.results: dict[int, Any] = {}
        """The result of each batch by its position. None means that it must be evaluated in its turn."""

    def __len__(self) -> int:
        return len(self._indices)

    @abstractmethod
    def begin(self, *claims: object) -> bool:
        """Return whether the pass may be divided among ranks with equal `claims`. If not, use the loader."""

    @abstractmethod
    def batches(self) -> Iterator[tuple[int, Any]]:
        """Yield this rank's batches with their positions. The caller enters their results in `results`."""

    def in_order(self) -> Iterator[tuple[Any, Any]]:
        """Yield `(result, None)` for each batch that has a result, and `(None, batch)` for any other."""
        loading = self._load([at for at in range(len(self)) if self.results.get(at) is None])
        for position in range(len(self)):
            result = self.results.pop(position, None)
            yield result, next(loading) if result is None else None

    def _load(self, positions: Iterable[int]) -> Iterator[Any]:
        # The result must not refer to this object. If only a garbage collection could free the result, torch
        # would wait five seconds for each of its workers.
        return _batches_at(self._loader, self._indices, positions, self._worker)

    def _draw_seed(self) -> None:
        """Draw the seed for the loader's workers, as a pass over the loader itself would."""
        if not self._loader.persistent_workers:
            torch.empty((), dtype=torch.int64).random_(generator=self._loader.generator)

    def _describe(self) -> object:
        return self._effects(), [generator.hash(0) for generator in global_generators().values()]

    def _results_fit(self) -> bool:
        """Return whether the results of all batches stay within the limit, if they are like the first."""
        return sum(tensor.nbytes for tensor in tensors_within(self.results.get(0))) * len(self) <= MOST_BYTES
