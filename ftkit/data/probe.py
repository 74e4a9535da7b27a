"""Read a few batches of a script's loader for a comparison, and then put the loader back as it was."""

from __future__ import annotations

import copy
import heapq
import operator
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import islice
from types import FunctionType
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from ftkit.data import sharding
from ftkit.data.positions import parts_of
from ftkit.data.prefetch import Prefetcher
from ftkit.data.proxy import length_of
from ftkit.data.streamed import iterate
from ftkit.data.torch_inside import KEPT_ITERATOR
from ftkit.data.verdict import Reading
from ftkit.data.walk import members, walk
from ftkit.runtime.state.generators import RandomGenerator, find_generators, is_generator

BATCHES = 3
"""How many batches a reading loads."""
_INDICES = 2**17
_LOWEST = 256
_ROWS = 32
_DEPTH = 5
_MOST_BYTES = 2**27
"""A larger array is not restored. If a loader shuffles it in place, it keeps its samples in another order."""
_RUNNING = ("queue", "threading", "socket", "multiprocessing.queues", "multiprocessing.connection")
"""The modules whose objects deliver each item only once."""


def _held(holder: Any) -> Iterable[tuple[object, Any]]:
    return () if type(holder).__module__ == "logging" else members(holder)


def can_repeat(loader: Any) -> bool:
    """Return whether a loader holds nothing that a reading would use up, such as a generator or a file."""
    stream, indexed = loader, None
    if sharding.has_indices(loader):
        stream, indexed = sharding.samplers_of(loader), loader.dataset
    elif type(loader) is DataLoader:
        stream = loader.dataset
    return not any(
        type(part).__module__ in _RUNNING
        or (isinstance(part, FunctionType) and "<locals>" in part.__qualname__)  # It may hide an iterator.
        or (isinstance(part, Iterator) and not isinstance(type(part).__next__, FunctionType))
        for _, part in walk({"": stream}, lambda holder: () if holder is indexed else _held(holder))
    )


def _restorer(value: Any) -> Callable[[], object]:
    """Return a function that gives a container its present items again."""
    if type(value) is torch.Tensor:
        with suppress(RuntimeError, TypeError):
            value = value.numpy()
    is_array = type(value) is np.ndarray and not value.dtype.hasobject
    if is_array and value.flags.writeable and value.nbytes <= _MOST_BYTES:
        array = value.copy()
        return lambda: np.copyto(value, array, where=value != array)
    if type(value) not in (list, deque, dict, set):
        return lambda: None
    items = copy.copy(value)
    return partial(_refill, value, items)


def _refill(container: Any, items: Any) -> None:
    """Give a container these items, unless it still has them. Another thread may be using it then."""
    now, before = (one.values() if isinstance(one, dict) else one for one in (container, items))
    if len(now) != len(before) or any(map(operator.is_not, now, before)):
        container.clear()
        fill = container.update if isinstance(container, dict | set) else container.extend
        fill(items)


@contextmanager
def _undone(loader: Any, *, is_seeded: bool) -> Iterator[None]:
    """Undo what a reading does to the random generators, and to the loader, its samplers and its datasets.

    With `is_seeded`, the generators and seeds have the same values on all ranks within the context.
    """
    held = [part for _, part in walk({"": loader}, _held)]
    generators = [RandomGenerator(part) for part in held if is_generator(part)]
    with ExitStack() as stack:
        for generator in (*find_generators({}, lambda: None).values(), *generators):
            stack.callback(generator.set, generator.get())
            if is_seeded:
                generator.seed(0)
        for part in held:
            has_items = isinstance(part, Iterable) or hasattr(type(part), "__getitem__")
            if has_items and hasattr(part, "__dict__") and not isinstance(part, torch.nn.Module):
                for value in (vars(part), *vars(part).values()):
                    # The arrays of an indexed dataset are its samples, which a reading does not shuffle.
                    if isinstance(part, Iterable) or not isinstance(value, np.ndarray | torch.Tensor):
                        stack.callback(_restorer(value))
        for part in (*parts_of(loader, in_workers=True), *sharding.samplers_of(loader)):
            attributes = getattr(part, "__dict__", {})
            if isinstance(part, DataLoader):
                attributes.update({KEPT_ITERATOR: None, "persistent_workers": False})
            for name in ("seed", "initial_seed") if is_seeded else ():
                if isinstance(attributes.get(name), int):
                    attributes[name] = 0
        yield


def read(loader: Any, *, is_seeded: bool, loads: bool = True) -> Reading:
    """Return a reading of a loader. Without `loads`, a sampler's indices stand for the samples."""
    try:
        with _undone(loader, is_seeded=is_seeded):
            if sharding.has_indices(loader):
                return _read_indexed(loader, loads=loads)
            return Reading(fields_of(islice(iterate(loader), BATCHES)), length_of(loader))
    except Exception:  # The script may complete its loader later, for example with `set_epoch`.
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
    return Reading(
        fields_of(_load(loader, chosen) if loads else chosen),
        length,
        order=1 + zlib.crc32(ascii(indices).encode()),
        lowest=frozenset(heapq.nsmallest(_LOWEST, {index for index in indices if isinstance(index, int)})),
        num_needed=num_needed if abs(size - num_needed * count) < num_needed * batch_size else 0,
    )


def _load(loader: Any, chosen: list[Any]) -> Iterator[Any]:
    """Load these batches of indices. A dataset that expects to run in a worker gets one."""
    options = ("collate_fn", "worker_init_fn", "multiprocessing_context", "timeout")
    prefetcher = Prefetcher(
        DataLoader(
            loader.dataset,
            batch_size=None if loader.batch_sampler is None else 1,
            sampler=chosen,
            num_workers=min(loader.num_workers, 1),
            **{name: getattr(loader, name) for name in options},
        )
    )
    left: deque[tuple[object, Any]] = deque(enumerate(chosen))
    try:
        while left:
            with suppress(Exception):  # The script may skip a damaged sample.
                yield prefetcher.get(left[0][0], lambda: iter([*left]), torch.get_rng_state)
            left.popleft()
    finally:
        prefetcher.close()


def fields_of(batches: Iterable[Any]) -> dict[str, list[int]]:
    """Return a hash of the first rows of these batches, for each of their fields."""
    found: dict[str, list[int]] = {}
    for batch in batches:
        for name, row in _rows(batch, "batch", _DEPTH):
            found.setdefault(name, []).append(zlib.crc32(row))
    return found


def _rows(value: Any, name: str, depth: int) -> Iterator[tuple[str, bytes]]:
    if isinstance(value, torch.Tensor):
        with suppress(RuntimeError, TypeError):  # Sparse and nested tensors have no plain rows.
            plain = value.float() if value.dtype is torch.bfloat16 else value
            yield from _rows(plain.numpy(force=True), name, depth)
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        yield from ((name, row.tobytes()) for row in np.atleast_1d(value)[:_ROWS])
    elif isinstance(value, str):  # Nodes may keep the same file in different folders.
        yield name, ascii(value.rpartition("/")[2] if value.startswith("/") else value).encode()
    elif isinstance(value, int | float | bytes | np.generic):
        yield name, ascii(value).encode()
    elif depth and isinstance(value, list | tuple | np.ndarray):
        for at, item in enumerate(value[:_ROWS]):
            yield from _rows(item, name if np.isscalar(item) else f"{name}[{at}]", depth - 1)
    elif hasattr(type(value), "__array_interface__"):
        yield name, np.asarray(value).tobytes()
    elif depth:
        parts = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        for key in sorted(parts, key=str):
            yield from _rows(parts[key], f"{name}[{key!r}]", depth - 1)
