"""Reach the parts of torch that have no public hooks, such as a loader's random numbers (invariant H7)."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.jit import _builtins
from torch.utils.data import IterableDataset
from torch.utils.data._utils import fetch, worker
from torch.utils.data.dataloader import _BaseDataLoaderIter

from ftkit.data.lanes import workers
from ftkit.portcheck.generators import GENERATORS
from ftkit.runtime.state.tree import tensors_in

_worker_loop: Callable[..., None] = worker._worker_loop
without_modes = torch._C.DisableTorchFunction
"""A context in which no mode or subclass of the script sees the calls of torch."""
has_lost_cuda: Callable[[], bool] = torch.cuda._is_in_bad_fork
"""Returns whether this process was forked from one that had used CUDA."""
_ALIASES: dict[int, list[tuple[dict[str, Any], str]]] = {}
"""For the id of a function, the variables in which the modules of `follow_aliases` hold it."""
_OPERATORS: list[tuple[object, str, object, object]] = []
"""The owner and the name of each surrounded operator, its original and its replacement."""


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


def surround_builtin(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Surround one of torch's operators, so that TorchScript and `__torch_function__` still recognize it."""
    original = getattr(owner, name)
    surround(owner, name, functools.partial(_dispatch, wrapper))
    _OPERATORS.append((owner, name, original, getattr(owner, name)))
    if operator := _builtins._find_builtin(original):  # type: ignore[no-untyped-call]
        _builtins._register_builtin(getattr(owner, name), operator)


def _dispatch(wrapper: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Put torch's operators back while a subclass or a mode runs, because it may look them up in a table."""
    operators = _OPERATORS if torch.overrides.has_torch_function([*tensors_in(args)]) else ()
    for owner, name, original, _ in operators:
        setattr(owner, name, original)
    try:
        return wrapper(*args, **kwargs)
    finally:
        for owner, name, _, patched in operators:
            setattr(owner, name, patched)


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
