"""Walk the nested dicts, lists and tuples of a training state."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from transport.state.subclasses import clone, is_wrapper

_LEAVES = frozenset({torch.Tensor, int, float, bool, str, type(None)})


def walk(state: object) -> Iterator[object]:
    """Yield a state and everything in it. The order does not depend on the order of a dict's keys."""
    yield state
    if isinstance(state, Mapping):
        state = [state[key] for key in sorted(state, key=str)]
    if isinstance(state, (list, tuple)):
        for item in state:
            yield from (item,) if type(item) in _LEAVES else walk(item)


def tensors_in(state: object) -> Iterator[torch.Tensor]:
    """Yield the tensors of a state, in the same order on all replicas."""
    return (value for value in walk(state) if isinstance(value, torch.Tensor))


def map_leaves(state: Any, function: Callable[[Any], object]) -> Any:
    """Copy the containers of a state, and apply a function to all other values. Dict keys are not copied."""
    if isinstance(state, dict):
        copied = copy.copy(state)  # keeps the type, and the `_metadata` of a module's state dict
        for key, value in state.items():
            copied[key] = map_leaves(value, function)
        return copied
    if type(state) in (list, tuple):
        return type(state)(map_leaves(value, function) for value in state)
    return function(state)


def map_tensors(state: object, function: Callable[[torch.Tensor], torch.Tensor]) -> object:
    """Copy the containers of a state, and apply a function to its tensors."""
    return map_leaves(state, lambda value: function(value) if isinstance(value, torch.Tensor) else value)


def deep_copy(state: object) -> Any:
    """Return a deep copy of a state, also if it holds tensor subclasses that cannot clone themselves."""
    return copy.deepcopy(state, {id(one): clone(one) for one in tensors_in(state) if is_wrapper(one)})


def memory_of(tensor: torch.Tensor) -> object:
    """Identify the memory of a plain tensor, which `state_dict` wraps in a new object each time."""
    return tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
