"""Keep a loader's parts from loading a position of their own, because ftkit restores the position.

A stream with `state_dict` may be part of the script's state. Its position includes the batches that were read
ahead. If it were loaded, the stream would seek, and ftkit would then pass over as many batches again. A state
that reading never changes, such as the weights of a mixture, is loaded as usual.
"""

from __future__ import annotations

import copy
import logging
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler

from ftkit.data.proxy import patched
from ftkit.data.randomness import Randomness
from ftkit.errors import ConfigError
from ftkit.runtime.state.hidden import attributes_of, report, walk
from ftkit.runtime.state.tree import map_leaves

logger = logging.getLogger(__name__)
_warn_once = cache(logger.warning)

PENDING_STATE = "next_iter_state"
"""The attribute in which torchdata's loader keeps a loaded state. `stateful.py` handles that loader."""

_READERS = (DataLoader, IterableDataset, Sampler)
_SMALL = 1000
"""A state of up to this many characters is compared in every draw. It may only count files."""
_EARLY = 256
"""A larger state is compared in this many draws of each epoch."""

_LOADED = (
    "%s seems to have loaded its own position, and ftkit passes over the earlier batches of the loader %r "
    "too, so data would be skipped. Remove that object from the checkpoint, and resume again"
)
_NOT_LOADED = (
    "the saved state of %s is not loaded, because ftkit restores the position of the stream or sampler in "
    "the loader %r itself. Remove that object from the state, and keep any other values of it in a dict"
)
_MAY_BE_POSITION = (
    "the state of %s has changed within the epoch, but not in its first %d batches. If it is a position "
    "in the loader %r, loading it would skip data. Remove that object from the state, keep any other values "
    "of it in a dict, and resume again"
)


def parts_of(loader: Any, *, in_workers: bool = False) -> list[Any]:
    """Return a loader, and the loaders, streams and samplers that it reads here, or also `in_workers`."""

    def readers_in(path: str, part: Any) -> Iterator[tuple[str, Any]]:
        for name, value in attributes_of(part).items():
            if name == "dataset" and isinstance(part, DataLoader) and part.num_workers and not in_workers:
                continue  # The workers read their own copies.
            # A dataset that subclasses `list` may load its items on demand, and may not support slices.
            is_plain = getattr(type(value), "__getitem__", None) in (list.__getitem__, tuple.__getitem__)
            values = value if is_plain else [value]
            if any(isinstance(inner, _READERS) for inner in values[:256]):  # Other lists hold samples.
                for at, inner in enumerate(values):
                    if isinstance(inner, _READERS):
                        yield f"{path}.{name}[{at}]", inner

    return [*walk({"loader": loader}, readers_in).values()]


def _text_of(part: Any) -> str:
    with suppress(Exception):  # The method may need arguments or a running epoch.
        return ascii(map_leaves(part.state_dict(), _unabridged))
    return ""


def _unabridged(value: Any) -> Any:
    """Replace a tensor or an array by a hash, because its text omits digits and elements."""
    if isinstance(value, torch.Tensor):
        value = value.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy()
    if not isinstance(value, np.ndarray):
        return value
    return zlib.crc32(value.tobytes()), " " * min(value.nbytes, _SMALL)  # The length tells a large state.


def _state_of(part: Any) -> int:
    return zlib.crc32(_text_of(part).encode())


def _moves(stream: Any) -> bool:
    """Return whether reading a copy of a stream changes its state. If that fails, return True."""
    with suppress(Exception), Randomness(()).using({}):
        other = copy.deepcopy(stream)
        before = _state_of(other)
        deque(islice(other, 2), maxlen=0)
        return _state_of(other) != before
    return True


class OwnPositions:
    """Finds the streams and samplers of a loader whose state changes when they are read."""

    def __init__(self, loader: Any, name: str) -> None:
        self._name = name
        parts = (part for part in parts_of(loader) if not hasattr(part, PENDING_STATE))
        self._parts = [
            part for part in parts if hasattr(part, "load_state_dict") and hasattr(part, "__dict__")
        ]
        self.found: list[int] = []
        """The numbers of the parts that have a position. This is replicated state."""
        self._is_known = True
        self._large: set[int] = set()
        self._at_start: list[int] = []
        """The hash of each part's state when the current epoch was opened."""
        self._at_first: list[int] = []
        """The same before this process has read anything. A new process starts with these states too."""
        self._saved: list[int] = []

    def state_dict(self) -> dict[str, list[int]]:
        """Return the findings, and the hashes of the states that have changed in this epoch."""
        moved = {*map(_state_of, self._parts)} - {*self._at_start, *self._at_first} if self._at_start else ()
        return {"positioned": self.found, "moved": sorted(moved)}

    def load(self, state: Any) -> None:
        """Adopt the findings of a peer or a checkpoint. Older releases have stored none."""
        self._is_known = "positioned" in state
        self.found = sorted({*self.found, *state.get("positioned", ())})
        self._saved = state["moved"]

    def before_reading(self) -> None:
        """Note the states with which this process has started, before ftkit itself changes them."""
        self._at_first = self._at_first or [*map(_state_of, self._parts)]

    @contextmanager
    def opening(self) -> Iterator[None]:
        """Watch the start of an epoch, and refuse a stream that another checkpoint than ftkit's has moved."""
        saved = [] if self._at_start else self._saved
        self._at_start = [*map(_state_of, self._parts)]
        self.before_reading()
        with self.watching():
            yield
        report(
            "restores the position of",
            (type(part).__name__ for at, part in enumerate(self._parts) if at in self.found),
        )
        for at, part in enumerate(self._parts):
            was_loaded = self._at_first[at] == self._at_start[at] in saved
            if at in self.found and was_loaded and not isinstance(part, Sampler):
                raise ConfigError(_LOADED % (type(part).__name__, self._name))

    @contextmanager
    def watching(self, index: int = 0) -> Iterator[None]:
        """Note the parts whose state changes within the context, which reads for the draw `index`."""
        left_out = {*self.found, *(self._large if index >= _EARLY else ())}
        before = {at: _text_of(part) for at, part in enumerate(self._parts) if at not in left_out}
        self._large |= {at for at, state in before.items() if len(state) > _SMALL}
        yield
        self.found = self.found + [at for at, state in before.items() if _text_of(self._parts[at]) != state]

    @contextmanager
    def not_loading(self) -> Iterator[None]:
        """Defer each `load_state_dict` to the end of the context, and omit it for a part with a position."""
        self.before_reading()  # An adapter may load the stream's attributes, which moves no iterator.
        states: dict[int, Any] = {}
        with ExitStack() as stack:
            for at, part in enumerate(self._parts):
                stack.enter_context(patched(part, load_state_dict=partial(states.__setitem__, at)))
            yield
        for at, state in states.items():
            part = self._parts[at]
            if at in self.found or (not self._is_known and _moves(part)):
                _warn_once(_NOT_LOADED, type(part).__name__, self._name)
            else:
                part.load_state_dict(state)
                if len(_text_of(part)) > _SMALL and _state_of(part) in self._saved:
                    raise ConfigError(_MAY_BE_POSITION % (type(part).__name__, _EARLY, self._name))
