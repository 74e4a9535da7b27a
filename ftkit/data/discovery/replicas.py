"""Find out in a job's first step whether the script has given each replica its own part of the data.

Replicas may differ by design, as with data that they draw at random. They therefore read their loaders for a
trial only if something suggests a difference, and a verdict of shares needs more evidence than in a group.

A difference gets only a warning if chance could explain it. That is always so for a Python generator. If the
replicas have different seeds, it is also so for tensors, arrays and subsets, unless the replicas have cut
them from different places.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from itertools import pairwise
from typing import Any, TypeVar

import msgspec
import numpy as np
import torch
from torch.utils.data import Subset

from ftkit.data.discovery import probe
from ftkit.data.discovery.columns import samples_at
from ftkit.data.discovery.undo import can_repeat
from ftkit.data.discovery.verdict import DataKind, Reading, judge_replicas
from ftkit.data.proxy import length_of
from ftkit.data.sources import sharding
from ftkit.data.walk import walk
from ftkit.manager import Manager, loader_interface
from ftkit.runtime.state.hidden import attributes_of

logger = logging.getLogger(__name__)

T = TypeVar("T")

_FEW = 8
"""So many equal steps between the first indices of a subset do not occur by chance."""

EVIDENCE = "the replicas read different samples"
_MAY_BE_DIVIDED = (
    "the replicas may have different samples in %s. If the script chooses them by replica, they are DIVIDED "
    "TWICE, and each replica trains on 1/%d of its own, so give each replica all data. If they are drawn at "
    "random, that is harmless, and divided=False in ftkit.prepare says so (docs/data.md#who-divides-the-data)"
)


def gather(exchange: Callable[[bytes], list[bytes] | None], own: T, kind: type[T]) -> list[T]:
    """All-gather a value with `exchange`. If the step has failed, the result holds only this rank's."""
    parts = exchange(msgspec.msgpack.encode(own))
    return [msgspec.msgpack.decode(part, type=kind) for part in parts] if parts else [own]


def have_shares(manager: Manager, loader: Any, label: str, *, orders_differ: bool = False) -> bool:
    """Return whether the replicas have their own shares, or warn if that is open. All must call this."""

    def of_all(own: T, kind: type[T]) -> list[T]:
        with loader_interface(manager).channel() as channel:
            return gather(channel.all_gather, own, kind)

    is_indexed = sharding.has_indices(loader) and bool(length_of(loader.dataset))
    if len({*of_all(_outline(loader.dataset) if is_indexed else "", str)}) == 1 and (
        is_indexed or not orders_differ
    ):
        return False
    kind, number = DataKind.UNKNOWN, max(manager.planned_replicas(), len(manager.members()))
    if all(of_all(is_indexed or can_repeat(loader), bool)):
        read = probe.read_dataset if is_indexed else probe.read
        kind = judge_replicas(*(of_all(read(loader, is_seeded=True), Reading) for _ in range(2)))
    if len({*of_all(torch.initial_seed(), int)}) > 1 and all(of_all(_may_be_drawn(loader), bool)):
        is_cut_alike = len({*of_all(_cuts(loader), str)}) == 1
        kind = DataKind.UNKNOWN if kind is DataKind.SHARES and is_cut_alike else kind
    if kind is DataKind.UNKNOWN and not manager.settings.group_rank:
        logger.warning(_MAY_BE_DIVIDED, label, number)
    return kind is DataKind.SHARES


def _outline(dataset: Any) -> str:
    """Return hashes of a dataset's attributes and of its first and last entries, without loading a sample."""
    scalars = {name: one for name, one in attributes_of(dataset).items() if type(one) in (int, str)}
    return ascii(probe.fields_of([len(dataset), scalars, *samples_at(dataset, [0, len(dataset) - 1])]))


def _cuts(loader: Any) -> str:
    """Return where each slice of the data begins. The indices of `random_split` are not in order."""
    starts = []
    for _, part in walk({"": getattr(loader, "dataset", loader)}):
        if type(part) is torch.Tensor:
            starts.append(part.storage_offset())
        elif type(part) is np.ndarray and isinstance(part.base, np.ndarray):
            starts.append(part.ctypes.data - part.base.ctypes.data)
        elif isinstance(part, Subset) and len(part) > _FEW:
            head = [int(index) for index in part.indices[: _FEW + 1]]
            starts += head[:1] if len({after - before for before, after in pairwise(head)}) == 1 else []
    return ascii(starts)


def _may_be_drawn(loader: Any) -> bool:
    """Return whether the data has arrays or subsets, as after `randn` or `random_split`."""
    parts = walk({"": getattr(loader, "dataset", loader)})
    return any(isinstance(part, Subset) or type(part) in (torch.Tensor, np.ndarray) for _, part in parts)
