"""Send the tensors, containers and plain objects in attributes that have changed during a Trainer's run.

`attributes.py` sends the numbers. The data travels as bytes, for three reasons. It may differ between the
replicas, so only one of them must write it to a checkpoint. A joiner may lack it, and can then still receive
the model in place. And nothing is written into a tensor that may belong to a CUDA graph.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, Sampler

from ftkit.checkpoint.share import PRIVATE_BYTES
from ftkit.checkpoint.torch_inside import version_of
from ftkit.loop.small_state import is_scheduler
from ftkit.preparation.attributes import LAYER
from ftkit.preparation.torch_inside import map_instances, tensors_of
from ftkit.process.exit_code import is_own_file
from ftkit.runtime.state.digest import checksum
from ftkit.runtime.state.hidden import attributes_of, report, walk
from ftkit.runtime.state.tree import memory_of
from transport.errors import UnsupportedState
from transport.state.encoded import decode, encode
from transport.state.tensors import is_ordinary
from transport.state.tree import flatten

_CONTAINERS = (dict, list, deque, set)
_DATA = (*_CONTAINERS, tuple, torch.Tensor, np.ndarray)
_SCALARS = (bool, int, float, str, type(None), np.generic)
_OF_TORCH = frozenset(vars(nn.Module()))
_NO_HELPERS = (nn.Module, torch.optim.Optimizer, Dataset, Sampler, DataLoader, type)
_OF_A_FRAMEWORK = {
    "ftkit",
    "torch",
    "lightning",
    "lightning_fabric",
    "pytorch_lightning",
    "accelerate",
    "transformers",
}
_STATE = "state_dict()"
_LONG = 100_000
"""A longer container, such as a dataset, is hashed as a whole, and its tensors get no checksums."""
_MOST_HOLDERS = 100_000


class ChangedData:
    """Finds the data that has changed in the attributes of some objects, and of their helper objects."""

    def __init__(
        self,
        owners: Callable[..., Iterable[tuple[str, Any]]],
        ignored: Collection[str],
        declared: Callable[[], Iterable[object]],
        is_sent: Callable[[object, object], bool] = lambda holder, value: False,
    ) -> None:
        """See `ChangedAttributes`. `is_sent` names the values that the adapter sends in another way."""
        self._is_sent = is_sent
        self._owners = owners
        self._ignored = _OF_TORCH.union(ignored)
        self._declared = declared
        self._initial: dict[str, tuple[int, dict[str, object]]] = {}

    def _holders(self, *declared: object) -> dict[str, Any]:
        def helpers_in(path: str, holder: Any) -> Iterator[tuple[str, Any]]:
            return (
                (f"{path}.{key}", one) for key, one in self._attributes(holder).items() if _is_helper(one)
            )

        return walk(dict(self._owners(*declared)), helpers_in, declared=declared, limit=_MOST_HOLDERS)

    def _attributes(self, holder: Any) -> dict[str, Any]:
        if _has_state(holder) and _is_helper(holder):
            return {_STATE: holder.state_dict()}
        found = attributes_of(holder).items()
        return {key: one for key, one in found if not (key in self._ignored or self._is_sent(holder, one))}

    def _marks(self, holder: Any) -> dict[str, object]:
        return {key: _mark_of(value) for key, value in self._attributes(holder).items()}

    def observe(self) -> None:
        """Record the initial data of the objects that have not been seen yet."""
        for name, holder in self._holders().items():
            if self._initial.get(name, (0,))[0] != id(holder):
                self._initial[name] = id(holder), self._marks(holder)

    def save(self) -> list[bytes]:
        """Return the data that has changed since `observe`, in pieces that a checkpoint does not divide."""
        holders = self._holders(*self._declared())
        modules = (one for one in holders.values() if isinstance(one, nn.Module))
        weights = {_storage(t) for one in modules for t in (*one.parameters(False), *one.buffers(False))}
        found = {}
        for name, holder in holders.items():
            known, before = self._initial.get(name, (0, {}))
            # An object that has replaced another may be a shared constant, such as a member of an enum.
            marks = self._marks(holder) if known == id(holder) else {}
            values = self._attributes(holder)
            changed = {key: values[key] for key, mark in marks.items() if before.get(key, ...) != mark}
            if not name.startswith(LAYER):
                changed = {key: _without_graphs(value) for key, value in changed.items()}
            sendable = {key: value for key, value in changed.items() if _can_send(value, weights)}
            has_data = _is_helper(holder) or not all(isinstance(one, _SCALARS) for one in sendable.values())
            # A layer's cache is of no use without its other parts.
            is_whole = sendable.keys() == changed.keys() or not name.startswith(LAYER)
            if sendable and has_data and is_whole:
                found[name] = sendable
        if not found:
            return []
        report("replicates the attributes", (f"{name}.{key}" for name in found for key in found[name]))
        data = memoryview(encode([found, [one.is_cpu for one in tensors_of(found)]]).tobytes())
        return [bytes(data[at : at + PRIVATE_BYTES - 1]) for at in range(0, len(data), PRIVATE_BYTES - 1)]

    def load(self, pieces: Sequence[bytes], device: torch.device) -> None:
        """Load a result of `save`. A container keeps its identity, because the script may refer to it."""
        if not pieces:
            return
        found, on_host = cast(Any, decode(b"".join(pieces)))
        places = iter(on_host)
        copies: dict[object, torch.Tensor] = {}  # Several attributes may share a tensor.

        def moved(one: torch.Tensor) -> torch.Tensor:
            return copies.setdefault(memory_of(one), one.to("cpu" if next(places) else device, copy=True))

        found = map_instances(torch.Tensor, moved, found)
        for name, holder in self._holders().items():
            for key, value in found.get(name, {}).items():
                own = vars(holder).get(key)
                if key == _STATE:
                    holder.load_state_dict(value)
                elif any(isinstance(own, kind) and isinstance(value, kind) for kind in _CONTAINERS):
                    own.clear()
                    (own.update if isinstance(own, dict | set) else own.extend)(value)
                else:
                    vars(holder)[key] = value


def _is_helper(value: object) -> bool:
    """Return whether a value is a plain object of the script's own code, or has a state of its own."""
    kind = type(value)
    if not kind.__dictoffset__ or isinstance(value, (*_NO_HELPERS, Iterable)):
        return False
    if _has_state(value):  # The frameworks and their adapters send their own objects, and all schedulers.
        return not (
            _OF_A_FRAMEWORK & {one.__module__.partition(".")[0] for one in kind.__mro__}
            or is_scheduler(value)
        )
    return kind is SimpleNamespace or is_own_class(kind)


def is_own_class(kind: type) -> bool:
    """Return whether the script defines a class, and not an installed package."""
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    return kind.__module__ == "__main__" or (file is not None and is_own_file(file))


def _has_state(value: object) -> bool:
    return all(callable(getattr(type(value), name, None)) for name in ("state_dict", "load_state_dict"))


def _storage(tensor: torch.Tensor) -> int:
    return tensor.untyped_storage().data_ptr() if is_ordinary(tensor) else 0


def _mark_of(value: Any) -> object:
    """Return something that changes when a value does."""
    if isinstance(value, _SCALARS):
        return repr(value)
    if not isinstance(value, _DATA):
        return id(value)
    if isinstance(value, _CONTAINERS) and len(value) > _LONG:
        return _hash_of(value)
    try:
        tree, leaves = flatten(value)
    except UnsupportedState:
        return id(value), len(value) if isinstance(value, _CONTAINERS) else 0
    return tree, [checksum([leaf.tensor]) for leaf in leaves]


def _hash_of(container: Collection[Any]) -> int:
    """Hash a long container's values, or else the identities of its items."""
    items = [*container, *container.values()] if isinstance(container, dict) else [*container]
    try:
        return hash(msgspec.msgpack.encode(items, enc_hook=_stamp_of))
    except (TypeError, ValueError, OverflowError, RecursionError):
        return hash(tuple(map(id, items)))


def _stamp_of(value: object) -> object:
    """Stand in for a value that is not plain. A checksum for each of a dataset's tensors would be slow."""
    if isinstance(value, np.ndarray | np.generic):
        return hash(value.tobytes())
    return id(value), version_of(value) if isinstance(value, torch.Tensor) else 0


def _without_graphs(value: Any) -> Any:
    """Detach the outputs that a list has collected, because no later pass computes those again."""
    if type(value) is not list:
        return value
    return map_instances(torch.Tensor, lambda one: one if one.is_leaf else one.detach(), value)


def _can_send(value: Any, weights: set[int]) -> bool:
    """A pass computes a tensor with a gradient again, and a copy would not follow the model's own weights."""
    try:
        flatten(value)
    except UnsupportedState:
        return False
    return all(
        is_ordinary(one) and not (one.requires_grad or (one.numel() and _storage(one) in weights))
        for one in tensors_of(value)
    )
