"""Read a few batches of a script's loader for a comparison, and then put the loader back as it was."""

from __future__ import annotations

import copy
import heapq
import logging
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any

import numpy as np
import torch
from msgspec.structs import replace
from torch.utils.data import DataLoader

from ftkit.data.discovery.fingerprints import sampled_fields
from ftkit.data.discovery.undo import undone
from ftkit.data.discovery.verdict import Reading
from ftkit.data.positions import parts_of
from ftkit.data.proxy import length_of
from ftkit.data.sources import sharding
from ftkit.data.sources.prefetch import Prefetcher
from ftkit.data.sources.streamed import iterate
from ftkit.data.torch_inside import KEPT_ITERATOR
from ftkit.runtime.state.seeds import SeedingIndices, global_generators, seed

logger = logging.getLogger(__name__)

BATCHES = 3
"""How many batches a reading loads."""
_INDICES = 2**17
_LOWEST = 256
_ROWS = 32
_DEPTH = 5


@contextmanager
def _on_trial(loader: Any, *, is_seeded: bool) -> Iterator[None]:
    """Let a reading start its own workers. With `is_seeded`, give the seeds the same value on all ranks."""
    with undone(loader) as generators:
        for part in (*parts_of(loader, in_workers=True), *sharding.samplers_of(loader)):
            attributes = getattr(part, "__dict__", {})
            if isinstance(part, DataLoader):
                attributes.update({KEPT_ITERATOR: None, "persistent_workers": False})
            for name in ("seed", "initial_seed"):
                if is_seeded and isinstance(attributes.get(name), int):
                    attributes[name] = 0
        if is_seeded:
            for generator in generators:
                generator.seed(0)
        yield


def read_dataset(loader: Any, *, is_seeded: bool) -> Reading:
    """Return a reading of some samples of a loader's indexed dataset, whatever its sampler."""
    size = len(loader.dataset)
    spread = _with_sampler(loader, range(0, size, size // 12 + 1))
    return replace(read(spread, is_seeded=is_seeded), length=size)


def first_batches(loader: Any) -> list[Any]:
    """Load an indexed loader's first batches, and then the first again. Each gets the same global seeds."""
    with _on_trial(loader, is_seeded=True):
        chosen = [*map(copy.copy, islice(sharding.samplers_of(loader)[0], BATCHES))]
        chosen = [SeedingIndices("", one) if loader.num_workers else one for one in chosen + chosen[:1]]
        found = []
        seed("", global_generators())
        for batch in _load(loader, chosen, []):
            found.append(batch)
            seed("", global_generators())
        return found


def read(loader: Any, *, is_seeded: bool, loads: bool = True) -> Reading:
    """Return a reading of a loader. Without `loads`, a sampler's indices stand for the samples."""
    try:
        with _on_trial(loader, is_seeded=is_seeded):
            if sharding.has_indices(loader):
                return _read_indexed(loader, loads=loads)
            return Reading(fields_of(islice(iterate(loader), BATCHES)), length_of(loader))
    except Exception:  # The script may complete its loader later, for example with `set_epoch`.
        logger.info("a trial reading of a loader has failed, so its real batches decide", exc_info=True)
        return Reading(has_failed=True)


def _read_indexed(loader: Any, *, loads: bool) -> Reading:
    batches = []
    indices: list[Any] = []
    for batch in sharding.samplers_of(loader)[0]:
        batches.append(copy.copy(batch))
        indices.extend(batch if isinstance(batch, Iterable) else [batch])
        if max(len(indices), len(batches)) >= _INDICES:
            break
    if not indices:
        return Reading({"empty": []}, 0)
    indices = [index.tolist() if hasattr(index, "tolist") else index for index in indices]
    length = length_of(loader)
    batch_size = len(indices) / len(batches)
    count = len(indices) if len(indices) < _INDICES else batch_size * (length or 0)
    size = length_of(loader.dataset) or 0
    num_needed = round(size / count) if count else 0
    chosen = [batches[0], batches[len(batches) // 2], batches[-1]]
    errors: list[str] = []
    fields = fields_of(_load(loader, chosen, errors) if loads else chosen)
    return Reading(
        fields,
        length,
        error=errors[0] if errors and not fields else "",
        order=1 + zlib.crc32(ascii(indices).encode()),
        lowest=frozenset(heapq.nsmallest(_LOWEST, {index for index in indices if isinstance(index, int)})),
        num_needed=num_needed if abs(size - num_needed * count) < num_needed * batch_size else 0,
    )


def _with_sampler(loader: Any, sampler: Iterable[Any]) -> Any:
    """Return a plain loader over the same dataset. A dataset that expects to run in a worker gets one."""
    options = ("collate_fn", "worker_init_fn", "multiprocessing_context", "timeout")
    return DataLoader(
        loader.dataset,
        batch_size=None if loader.batch_sampler is None else 4,
        sampler=sampler,
        num_workers=min(loader.num_workers, 1),
        **{name: getattr(loader, name) for name in options},
    )


def _load(loader: Any, chosen: list[Any], errors: list[str]) -> Iterator[Any]:
    """Load these batches of indices. For one that fails, add the exception's last line to `errors`."""
    prefetcher = Prefetcher(_with_sampler(loader, chosen))
    left: deque[tuple[object, Any]] = deque(enumerate(chosen))
    try:
        while left:
            try:
                yield prefetcher.get(left[0][0], lambda: iter([*left]), torch.get_rng_state)
            except Exception as error:  # The script may skip a damaged sample.
                logger.info("a trial reading of a loader could not load a batch", exc_info=True)
                errors.append(f"{type(error).__name__}: {error}".strip().splitlines()[-1])
            left.popleft()
    finally:
        prefetcher.close()


def fields_of(batches: Iterable[Any]) -> dict[str, list[int]]:
    """Return a hash of the first rows of these batches, for each of their fields."""
    found: dict[str, list[int]] = {}
    for batch in batches:
        for name, rows in sampled_fields(batch, "batch", _DEPTH, _ROWS, _rows):
            found.setdefault(name, []).extend(map(_hash, rows))
    return found


def _rows(value: Any, most: int) -> Any:
    """Return the bytes of a picture or of an array's first rows, and any other value as it is."""
    if isinstance(value, torch.Tensor):
        with suppress(RuntimeError, TypeError):  # Sparse and nested tensors have no plain rows.
            value = (value.float() if value.dtype is torch.bfloat16 else value).numpy(force=True)
    if isinstance(value, np.ndarray):
        return [row if value.dtype.hasobject else row.tobytes() for row in np.atleast_1d(value)[:most]]
    is_picture = hasattr(type(value), "__array_interface__") and not isinstance(value, np.generic)
    return np.asarray(value).tobytes() if is_picture else value


def _hash(row: object) -> int:
    if isinstance(row, str) and row.startswith("/"):  # Nodes may keep the same file in different folders.
        row = row.rpartition("/")[2]
    return zlib.crc32(row if isinstance(row, bytes) else ascii(row).encode())
