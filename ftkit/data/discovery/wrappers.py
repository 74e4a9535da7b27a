"""Measure whether a wrapper treats each batch of its loader by itself, so that a rank can load only its own.

Any other wrapper is read as a stream, of which each rank loads all batches.
"""

from __future__ import annotations

import inspect
import logging
import threading
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import count, cycle, islice
from math import prod
from numbers import Real
from operator import is_
from typing import Any

from numpy import ndarray
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Sampler

from ftkit.data.copying import deep_copy_of
from ftkit.data.discovery import probe
from ftkit.data.discovery.stream_check import hash_of
from ftkit.data.discovery.undo import can_repeat, undone
from ftkit.data.proxy import length_of
from ftkit.data.sources.indexed import has_order
from ftkit.data.sources.sharding import sharder_of
from ftkit.data.sources.wrapped import feeding
from ftkit.data.walk import members, walk
from ftkit.runtime.state.seeds import global_generators, restored

logger = logging.getLogger(__name__)

_BATCHES = 8
"""How many batches the wrapper gets in a row. It must read fewer than these ahead."""
_OWN_EPOCHS = ("set_epoch", "state_dict", "__next__")
"""A wrapper with one of these methods keeps a position or an epoch of its own."""


def attribute_of_loader(wrapper: Any) -> str | None:
    """Return the attribute in which a wrapper has its only loader, if that has all data and equal length."""
    if isinstance(wrapper, DataLoader) or any(hasattr(type(wrapper), name) for name in _OWN_EPOCHS):
        return None
    found = {
        name: one for name, one in getattr(wrapper, "__dict__", {}).items() if isinstance(one, DataLoader)
    }
    if len(found) != 1:
        return None
    [(name, loader)] = found.items()
    is_whole = getattr(sharder_of(loader), "num_replicas", 1) == 1
    is_plain = type(loader) is DataLoader and has_order(loader)
    return name if is_plain and is_whole and len(loader) == length_of(wrapper) else None


class _Feed:
    """Yields copies of some batches, and records which thread reads each. It has no loader's attributes."""

    def __init__(self, batches: Sequence[Any]) -> None:
        self._batches = batches
        self.threads: list[int] = []

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        for batch in self._batches:
            self.threads.append(threading.get_ident())
            yield deep_copy_of(batch)


def outputs_of(wrapper: Any, name: str) -> list[int]:
    """Return hashes of the wrapper's outputs for some batches, or none unless each depends only on its batch.

    Ranks get equal hashes unless their data or their wrappers differ.
    """
    loader = getattr(wrapper, name)
    try:
        if not can_repeat(loader):
            return []
        *batches, again = probe.first_batches(loader)
        if hash_of(again) != hash_of(batches[0]):  # A dataset's own generator is exact only in a stream.
            return []
        with undone(wrapper), restored(global_generators()):
            return _compare(wrapper, name, [*islice(cycle(batches), _BATCHES)])
    except Exception:  # The wrapper may need more of its loader than the batches.
        logger.info(
            "a trial of %s has failed, so it is read as a stream", type(wrapper).__name__, exc_info=True
        )
        return []


def _compare(wrapper: Any, name: str, batches: Sequence[Any]) -> list[int]:
    """Compare the outputs for the batches in a row with those for each batch alone."""
    before = dict(vars(wrapper))
    keys = [str(number % probe.BATCHES) for number in range(len(batches))]
    feed = _Feed(batches)
    together: list[int] = []
    numbers = []
    with feeding(wrapper, name, feed, deque(keys)):
        outputs = iter(wrapper)
        for output in islice(outputs, len(batches) + 1):
            if not together and len(feed.threads) == len(batches):
                return []
            together.append(hash_of(output))
            if len(together) in (2, 2 + probe.BATCHES):  # These outputs have the same batch and seed.
                numbers.append(_numbers_in({"wrapper": wrapper, "iterator": outputs}))
    # A wrapper that counts its batches may change them only after the trial's last one.
    if len(together) != len(batches) or numbers[0] != numbers[1]:
        return []
    has_changed = before.keys() != vars(wrapper).keys() or not all(
        map(is_, before.values(), map(vars(wrapper).get, before))
    )
    is_readable = len({*together}) > 1  # Equal hashes could not show a change of the order.
    if has_changed or not is_readable or {*feed.threads} != {threading.get_ident()}:
        return []
    alone: list[int] = []
    for batch, key in zip(batches, keys, strict=True):
        with feeding(wrapper, name, _Feed([batch]), deque([key])):
            alone += map(hash_of, islice(wrapper, 2))
    return together if together == alone else []


def _numbers_in(roots: dict[str, Any]) -> list[str]:
    """Return the text of each single number that these objects hold, at any depth."""
    return [
        repr(value.item() if isinstance(value, Tensor | ndarray) else value)
        for _, holder in walk(roots, _members)
        for _, value in _members(holder)
        if isinstance(value, Real | count) or (isinstance(value, Tensor | ndarray) and prod(value.shape) == 1)
    ]


def _members(holder: Any) -> Iterator[tuple[object, Any]]:
    """Yield what an object holds, including a generator's variables."""
    if inspect.isgenerator(holder):
        yield from inspect.getgeneratorlocals(holder).items()
        yield "yield from", holder.gi_yieldfrom
    if isinstance(holder, dict | deque):  # `members` does not read a subclass, such as a `Counter`.
        holder = dict(holder) if isinstance(holder, dict) else list(holder)
    if not isinstance(holder, Dataset | Sampler):
        yield from members(holder)
