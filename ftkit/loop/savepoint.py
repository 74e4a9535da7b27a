"""Copy some of the training state, and restore it in place, so that the script's references stay valid.

A savepoint remembers each mutable object that its states reach, together with that object's content. It holds
values of any size and depth. It warns once about each type of value that it cannot restore.
"""

from __future__ import annotations

import copy
import logging
import math
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from itertools import chain, repeat
from operator import is_
from types import NoneType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from ftkit.checkpoint.torch_inside import version_of
from ftkit.runtime.state.digest import has_same_bits, plain_tensors
from ftkit.runtime.state.torch_inside import is_taken_back

logger = logging.getLogger(__name__)

CONSTANTS = frozenset((NoneType, bool, int, float, str, np.float32, np.float64, np.int64, torch.dtype))
"""The most frequent immutable types. A container of nothing else is copied without a loop in Python."""
CONTAINERS = (dict, list, deque, set, bytearray)
_UNKNOWN = (
    "the state holds a value of the type %s, which ftkit cannot restore after a failed step. Use numbers, "
    "tensors, arrays, lists and dicts, and give a model or a generator its own name in `state`"
)


class Savepoint:
    """A copy of some objects' states, from which those objects can be restored any number of times.

    An adapter uses a savepoint to undo a failed step in objects that ftkit does not restore::

        before = ftkit.Savepoint().add(handler.state_dict(), handler.load_state_dict)
        ...
        before.restore()
    """

    def __init__(self, *, on_host: bool = False) -> None:
        """With `on_host`, the copies of tensors are kept in host memory."""
        self._device = "cpu" if on_host else None
        self._states: list[tuple[Any, Callable[[Any], object] | None]] = []
        self.copies: dict[int, tuple[Any, Any]] = {}
        """Each container, tensor and array by its id, with a copy of its content."""
        self._left_out: set[int] = set()
        self._on_gpu: dict[int, int] = {}
        """The version counters of the copied tensors that may be outputs of a CUDA graph, by their ids."""
        self.nbytes = 0
        """The size of the copied tensors and arrays."""

    def add(
        self,
        state: Any,
        load: Callable[[Any], object] | None = None,
        *,
        below: float = math.inf,
        is_shallow: bool = False,
    ) -> Savepoint:
        """Remember a nested state, and return this savepoint.

        `restore` writes the remembered values back into `state`, and then calls `load(state)`. Pass `load` if
        `state` is only a copy, such as the result of `state_dict()`. Omit it if `state` is the live object.

        Only tensors of less than `below` bytes are copied. Pass 0 if the state's owner always replaces its
        tensors, and never writes to them. With `is_shallow`, the savepoint remembers only containers, arrays
        and tensors that autograd does not follow, and not the attributes of other objects.
        """
        self._states.append((state, load))
        constants = CONSTANTS if below else CONSTANTS | {torch.Tensor}
        waiting = [state]
        while waiting:
            value = waiting.pop()
            if type(value) in constants or id(value) in self.copies:
                continue
            if (is_shallow and not _is_data(value)) or is_taken_back(value):
                self._left_out.add(id(value))
                continue
            if isinstance(value, CONTAINERS):
                self.copies[id(value)] = value, dict(value) if isinstance(value, dict) else list(value)
            elif _is_array(value):
                size = math.prod(value.shape) * value.itemsize
                if size < below or not isinstance(value, torch.Tensor):
                    self._copy(value, size)
            if not constants.issuperset(map(type, parts := _parts(value))):
                waiting += parts
        return self

    def add_list(self, items: list[Any]) -> Savepoint:
        """Remember which items a list has, but not their contents, and return this savepoint."""
        self._states.append((items, None))
        self.copies[id(items)] = items, list(items)
        return self

    def _copy(self, value: Any, size: int) -> None:
        """Remember the content of a tensor or an array of `size` bytes."""
        content = value.detach().to(self._device, copy=True) if torch.is_tensor(value) else value.copy()
        self.copies[id(value)] = value, content
        self.nbytes += size
        if type(value) is torch.Tensor and value.is_cuda and not value.requires_grad:
            self._on_gpu[id(value)] = version_of(value)

    def _renew(self, keys: Iterable[int]) -> None:
        """Let a new tensor take the place of each of these, so that `restore` does not write to them."""
        old = {key: self.copies.pop(key) for key in [*keys]}
        if not old:
            return
        new = {key: content.to(tensor.device, copy=True) for key, (tensor, content) in old.items()}
        for key, tensor in new.items():
            self.copies[id(tensor)] = tensor, old[key][1]
            self._on_gpu[id(tensor)] = version_of(tensor)
            del self._on_gpu[key]
        for value, content in self.copies.values():
            if isinstance(value, dict):
                content.update({key: _renewed(one, new) for key, one in content.items()})
            elif isinstance(value, CONTAINERS):
                content[:] = [_renewed(one, new) for one in content]
        self._states = [(_renewed(state, new), load) for state, load in self._states]

    def restore(self) -> None:
        """Give each object its content back, and then load the states in the order of their addition."""
        self._renew(key for key in self._on_gpu if is_taken_back(self.copies[key][0]))
        for value, content in self.copies.values():
            if isinstance(value, CONTAINERS):
                _refill(value, content)
            else:
                overwrite(value, content)
        for state, load in self._states:
            if load is not None:
                load(state)

    def let_go(self, present: Any) -> Any:
        """Keep `restore` from writing to the GPU's tensors that the last state has replaced with others.

        Such a tensor may be the output of a CUDA graph, which has reused the memory since. `present` is the
        state as it is now. The result is the state that `restore` restores, with new tensors in those places.
        """
        if self._on_gpu:
            held = _ids_within(present, is_shallow=self._states[-1][1] is None)
            gone = self._on_gpu.keys() - held
            self._renew(key for key in gone if version_of(self.copies[key][0]) == self._on_gpu[key])
        return self._states[-1][0]

    def export(self) -> Any:
        """Return the last state as it was when it was added. It shares only the copied tensors and arrays."""
        known = {
            key: copy.copy(one) if isinstance(one, CONTAINERS) else saved
            for key, (one, saved) in self.copies.items()
        }
        for key, (value, content) in self.copies.items():
            if isinstance(value, CONTAINERS):
                _refill(known[key], copy.deepcopy(content, known))
        return copy.deepcopy(self._states[-1][0], known)

    def equals(self, state: Any) -> bool:
        """Return whether `state` has exactly the values that the last state had when it was added."""
        waiting = [(self._states[-1][0], state)]
        seen = set()
        while waiting:
            before, now = waiting.pop()
            if type(before) is not type(now) or is_taken_back(now):
                return False
            if before is now and id(before) in self._left_out:
                continue
            if id(before) in self.copies:
                if (id(before), id(now)) in seen:
                    continue
                seen.add((id(before), id(now)))
                before = self.copies[id(before)][1]
            old, new = _parts(before), _parts(now)
            if len(old) != len(new) or not _look_alike(before, now):
                return False
            waiting += () if isinstance(now, set) else zip(old, new, strict=True)
        return True


def _ids_within(state: Any, *, is_shallow: bool) -> set[int]:
    """Return the ids of all values that a nested state reaches."""
    found: dict[int, Any] = {}
    waiting = [state]
    while waiting:
        value = waiting.pop()
        if type(value) not in CONSTANTS and id(value) not in found and (_is_data(value) or not is_shallow):
            found[id(value)] = value
            waiting += _parts(value)
    return set(found)


def _renewed(value: Any, new: Mapping[int, torch.Tensor]) -> Any:
    if not isinstance(value, tuple):
        return new.get(id(value), value)
    items = [_renewed(item, new) for item in value]
    return value if all(map(is_, items, value)) else getattr(value, "_make", type(value))(items)


def with_memory_of(own: Any, received: Any, used: set[int]) -> Any:
    """Return a received state, with each tensor or array moved into the one at its place in `own`."""
    if isinstance(received, dict) and isinstance(own, dict):
        for key, value in received.items():
            received[key] = with_memory_of(own.get(key), value, used)
    elif type(own) is type(received) and type(own) in (list, tuple):
        return type(own)(map(with_memory_of, chain(own, repeat(None)), received, repeat(used)))
    elif (
        type(own) is type(received)
        and _is_array(own)
        and id(own) not in used
        and (own.shape, own.dtype) == (received.shape, received.dtype)
    ):
        used.add(id(own))
        overwrite(own, received)
        return own
    return received


def _is_array(value: Any) -> bool:
    """Return whether a value is a tensor or an array that has its own elements."""
    if isinstance(value, torch.Tensor):
        return not (
            hasattr(value, "__tensor_flatten__") or torch.nn.parameter.is_lazy(value) or value.is_meta
        )
    return isinstance(value, np.ndarray) and not value.dtype.hasobject


def _is_data(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return not (value.requires_grad or isinstance(value, torch.nn.Parameter))
    return isinstance(value, (*CONTAINERS, tuple, np.ndarray))


def _parts(value: Any) -> Collection[Any]:
    """Return the values within a value. The keys of a dict are constants."""
    if isinstance(value, dict):
        return value.values()
    if isinstance(value, (*CONTAINERS, tuple)):
        return value
    if isinstance(value, torch.Tensor):
        return [*plain_tensors([value])] if hasattr(value, "__tensor_flatten__") else ()
    return [vars(value)] if not _is_array(value) and _has_attributes(value.__class__) else ()


@cache
def _has_attributes(kind: type) -> bool:
    """Return whether a type keeps its content in `__dict__`. Warn if it has content elsewhere."""
    if issubclass(kind, torch.optim.Optimizer):  # A scheduler may refer to it, but only a commit changes it.
        return False
    package = kind.__module__.partition(".")[0]  # Files, threads and loggers must not be turned back.
    is_foreign = package in (*sys.stdlib_module_names, "ftkit", "numpy") or issubclass(kind, torch.nn.Module)
    if kind is SimpleNamespace or (kind.__dictoffset__ and not is_foreign):
        return True
    is_function = "__call__" in dir(kind) and not issubclass(kind, torch.nn.Module)
    if kind.__hash__ in (None, object.__hash__) and not (is_function or kind in (slice, *CONSTANTS)):
        logger.warning(_UNKNOWN, f"{kind.__module__}.{kind.__qualname__}")
    return False


def _refill(value: Any, content: Any) -> None:
    keeps_keys = len(value) == len(content) and all(map(is_, value, content))
    if not (keeps_keys and all(map(is_, _parts(value), _parts(content)))):
        value.clear()
        (value.update if isinstance(value, dict | set) else value.extend)(content)


def overwrite(value: Any, content: Any) -> None:
    """Give a tensor or an array the shape and the elements of `content`."""
    # The host memory of a constant may not be writable, whereas a comparison would wait for a GPU.
    if not getattr(value, "is_cuda", False) and has_same_bits(value, content):
        return
    if isinstance(value, np.ndarray):
        if value.shape != content.shape:
            value.resize(content.shape, refcheck=False)
        value[...] = content
    elif (value.shape, value.dtype, value.layout) == (content.shape, content.dtype, torch.strided) and (
        0 not in value.stride()
    ):
        with torch.inference_mode():  # An evaluation may have created the tensor.
            value.data.copy_(content)
    else:
        value.data = content.to(value.device, copy=True)


def _look_alike(before: Any, now: Any) -> bool:
    """Return whether two values are equal, apart from the values within them."""
    if isinstance(now, dict | set):
        return set(before) == set(now) if isinstance(now, set) else [*before] == [*now]
    if _is_array(now):
        return has_same_bits(now, before)
    is_plain = not (isinstance(now, (*CONTAINERS, tuple, torch.Tensor)) or _has_attributes(now.__class__))
    return not is_plain or before is now or repr(before) == repr(now)  # NaN does not equal itself.
