"""Control the random numbers of torch's DataLoader, which has no public hooks (invariant H7)."""

from __future__ import annotations

import functools
import random
import sys
import threading
import zlib
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.data import IterableDataset
from torch.utils.data._utils import fetch, worker
from torch.utils.data.dataloader import _BaseDataLoaderIter

_worker_loop: Callable[..., None] = worker._worker_loop


def seed_from(*key: object) -> None:
    """Seed the global generators from a key. A background thread must not disturb the script's numbers."""
    if threading.current_thread() is threading.main_thread():
        seed = zlib.crc32(repr(key).encode())
        torch.manual_seed(seed)
        random.seed(seed)
        if numpy := sys.modules.get("numpy"):
            numpy.random.seed(seed)


def surround(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function of a class or module with `wrapper`, whose first argument is the original."""
    original = getattr(owner, name)
    patched = functools.wraps(original)(lambda *args, **kwargs: wrapper(original, *args, **kwargs))
    setattr(owner, name, patched)


def control_loaders(on_batch: Callable[[], None]) -> None:
    """Make the augmentations of a map-style dataset depend only on the indices of the batch.

    `on_batch` is called whenever such a loader was asked for a batch.
    """

    def draw(original: Callable[..., Any], iterator: _BaseDataLoaderIter) -> Any:
        try:
            return original(iterator)
        finally:
            if not isinstance(iterator._dataset, IterableDataset):
                on_batch()

    surround(_BaseDataLoaderIter, "__next__", draw)
    surround(fetch._MapDatasetFetcher, "fetch", _fetch)
    worker._worker_loop = _run_worker


def _run_worker(*args: Any, **kwargs: Any) -> None:
    surround(fetch._MapDatasetFetcher, "fetch", _fetch)  # A spawned worker has imported torch anew.
    _worker_loop(*args, **kwargs)


def _fetch(original: Callable[..., Any], fetcher: object, indices: object) -> Any:
    seed_from(indices)
    return original(fetcher, indices)
