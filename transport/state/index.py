"""Inspect a receiver's tensors before the source's manifest arrives.

A source needs time to encode its state, and the receiver does its own work per tensor meanwhile. It then
finds most tensors by their names. `match.py` walks only the branches that lead to the others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate

import msgspec
import torch
from torch.distributed.tensor import DTensor

from transport.state.dtypes import NAMES
from transport.state.manifest import TensorEntry
from transport.state.tensors import DistSpec, is_ordinary, local_tensor, memory_view
from transport.state.tree import MAX_DEPTH, join_path

_MAX_NAME = 1024
"""The longest name whose prefixes are listed, because their total length grows with its square."""


class Indexed(msgspec.Struct, gc=False):
    """A local tensor that is ready to receive in place."""

    value: torch.Tensor
    memory: torch.Tensor
    view: memoryview | None
    """The bytes of `memory`, if it is contiguous host memory."""
    kind: tuple[str | None, tuple[int, ...], DistSpec | None]
    """The dtype, shape and sharding that the source's tensor must have."""


class Index:
    """The tensors of a local state by their paths."""

    @torch.no_grad()
    def __init__(self, state: object) -> None:
        self._tensors: dict[str, Indexed | None] = {}
        for path, value in tensors_by_path(state, ""):
            self._tensors[path] = None if path in self._tensors else _inspect(value, path)

    def look_up(self, entries: Sequence[TensorEntry]) -> tuple[dict[int, Indexed], set[str] | None]:
        """Return the tensors that fit, by the numbers of their entries, and the paths that remain to match.

        Those paths lead to all other tensors of either side. None stands for all paths.
        """
        own = dict(self._tensors)
        found = {}
        others = []
        for number, entry in enumerate(entries):
            tensor = own.pop(entry.name, None)
            if tensor is not None and tensor.kind == (entry.dtype, entry.shape, entry.dist):
                found[number] = tensor
            elif "~" in entry.name or len(entry.name) > _MAX_NAME:  # "~" marks a repeated path.
                return {}, None
            else:
                others.append(entry.name)
        return found, {path for name in ("", *others, *own) for path in _prefixes(name)}


def _prefixes(name: str) -> Iterator[str]:
    return accumulate(name.split("/"), "{}/{}".format)


def _inspect(value: torch.Tensor, path: str) -> Indexed | None:
    memory = dist = None
    if is_ordinary(value):
        memory = value.detach()
    elif type(value) is DTensor and is_ordinary(value.to_local()):
        memory, dist = local_tensor(value, path)
    if memory is None or memory.dtype is torch.uint8:  # The source's uint8 tensor may stand for an array.
        return None
    view = memory_view(memory) if memory.is_cpu and memory.is_contiguous() else None
    return Indexed(value, memory, view, (NAMES.get(memory.dtype), memory.shape, dist))


def tensors_by_path(value: object, path: str, depth: int = 0) -> list[tuple[str, torch.Tensor]]:
    """Return each tensor in a nested state with its path."""
    if isinstance(value, torch.Tensor):
        return [(path, value)]
    found = []
    if depth <= MAX_DEPTH and isinstance(value, (dict, list, tuple, deque, Mapping)):
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            found += tensors_by_path(item, join_path(path, key), depth + 1)
    return found
