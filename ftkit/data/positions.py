"""Keep a loader's parts from loading a position of their own, because ftkit restores the position.

A stream with `state_dict` may be part of the script's state. Its position includes the batches that were read
ahead. If it were loaded, the stream would seek, and ftkit would then pass over as many batches again.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, Sampler

from ftkit.data.proxy import patched

logger = logging.getLogger(__name__)

_NOT_LOADED = (
    "the saved state of %s is not loaded, because ftkit restores the position of the stream or sampler in "
    "the loader %r itself. Remove that object from the state, and keep any other values of it in a dict"
)


def parts_of(loader: Any) -> list[Any]:
    """Return a loader, and the loaders, streams and samplers that it reads in this process."""
    found = [loader]
    for part in found:
        for name, value in getattr(part, "__dict__", {}).items():
            if name == "dataset" and isinstance(part, DataLoader) and part.num_workers:
                continue  # The workers read their own copies.
            for inner in value[:256] if isinstance(value, list | tuple) else [value]:
                if isinstance(inner, DataLoader | IterableDataset | Sampler) and id(inner) not in map(
                    id, found
                ):
                    found.append(inner)
    return found


@contextmanager
def not_loading(loader: Any, name: str, has_position: Callable[[object], bool]) -> Iterator[None]:
    """Within the context, turn off `load_state_dict` of those parts of a loader that have a position."""

    def load_unless_positioned(part: object, load: Callable[[Any], object], state: Any) -> None:
        if has_position(part):
            _warn_once(type(part).__name__, name)
        else:
            load(state)

    with ExitStack() as stack:
        for part in parts_of(loader):
            if hasattr(part, "load_state_dict") and hasattr(part, "__dict__"):
                guarded = partial(load_unless_positioned, part, part.load_state_dict)
                stack.enter_context(patched(part, load_state_dict=guarded))
        yield


@cache
def _warn_once(kind: str, name: str) -> None:
    logger.warning(_NOT_LOADED, kind, name)
