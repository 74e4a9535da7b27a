"""Reach the parts of torch that have no public hooks, such as a loader's random numbers (invariant H7)."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.data import IterableDataset
from torch.utils.data._utils import fetch, worker
from torch.utils.data.dataloader import _BaseDataLoaderIter

from ftkit.data.lanes import workers
from ftkit.lab.port.generators import GENERATORS

_worker_loop: Callable[..., None] = worker._worker_loop
without_modes = torch._C.DisableTorchFunction
"""A context in which no `TorchFunctionMode` sees, and slows down, the calls of torch."""
has_lost_cuda: Callable[[], bool] = torch.cuda._is_in_bad_fork
"""Returns whether this process was forked from one that had used CUDA."""
_ALIASES: dict[int, list[tuple[dict[str, Any], str]]] = {}
"""For the id of a function, the variables in which the modules of `follow_aliases` hold it."""


def import_compiler() -> None:
    """Import torch's compiler, which takes seconds. The recorder and each optimizer need it."""
    import torch._dynamo  # noqa: F401


def follow_aliases(modules: Iterable[str]) -> None:
    """Let `surround` also reach the functions that these modules have taken with `from torch import save`."""
    for name in modules:
        scope = getattr(sys.modules[name], "__dict__", {})
        for key in [key for key, value in scope.items() if callable(value)]:
            _ALIASES.setdefault(id(scope[key]), []).append((scope, key))


def surround(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function of a class or module with `wrapper`, whose first argument is the original."""
    original = getattr(owner, name)
    patched = functools.wraps(original)(lambda *args, **kwargs: wrapper(original, *args, **kwargs))
    setattr(owner, name, patched)
    for scope, key in _ALIASES.get(id(original), ()):
        scope[key] = patched


def control_loaders(on_batch: Callable[[object, bool], None]) -> None:
    """Make the augmentations of a map-style dataset depend only on the indices of the batch.

    Whenever a loader was asked for a batch, `on_batch` receives that batch or None, and whether the dataset
    is map-style.
    """

    def draw(original: Callable[..., Any], iterator: _BaseDataLoaderIter) -> Any:
        batch = None
        try:
            batch = original(iterator)
        finally:
            on_batch(batch, _is_indexed(iterator._dataset))
        return batch

    surround(_BaseDataLoaderIter, "__next__", draw)
    surround(fetch._MapDatasetFetcher, "fetch", _fetch)
    worker._worker_loop = _run_worker


def _run_worker(*args: Any, **kwargs: Any) -> None:
    surround(fetch._MapDatasetFetcher, "fetch", _fetch)  # A spawned worker has imported torch anew.
    _worker_loop(*args, **kwargs)


def _is_indexed(dataset: object) -> bool:
    """Return whether a dataset is map-style. The one through which ftkit reads lanes stands for a stream."""
    return not (isinstance(dataset, IterableDataset) or type(dataset).__module__ == workers.__name__)


def _fetch(original: Callable[..., Any], fetcher: Any, indices: object) -> Any:
    if _is_indexed(fetcher.dataset):
        GENERATORS.seed(indices, is_common=False)
    return original(fetcher, indices)
