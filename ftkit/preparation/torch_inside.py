"""Wrap the undocumented parts of torch that only the framework adapters need (invariant H7).

`tests/frameworks/test_private_interfaces.py` shows which of them a new torch release has changed.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_leaves, tree_map_only

from transport.state.subclasses import clone, is_wrapper


def device_of(scaler: torch.amp.GradScaler) -> str:
    """Return the type of the device for which a gradient scaler was created."""
    return scaler._device


def remember_members(model: torch.nn.Module) -> Callable[[], None]:
    """Return a function that gives the model its present submodules, parameters and buffers back."""
    tables: list[Any] = [t for m in model.modules() for t in (m._modules, m._parameters, m._buffers)]
    before = [dict(table) for table in tables]

    def restore() -> None:
        for table, entries in zip(tables, before, strict=True):
            table.clear()
            table.update(entries)

    return restore


def host_copy(state: Any) -> Any:
    """Return a deep copy of a state, with the tensors moved to the CPU.

    Only sharded tensor subclasses, such as quantized moments, are copied on their own device.
    """

    def to_host(tensor: torch.Tensor) -> torch.Tensor:
        if isinstance(tensor, DTensor) and not is_wrapper(tensor.to_local()):
            return tensor.detach().to("cpu", copy=True)
        return clone(tensor, "cpu")

    copies = {id(one): to_host(one) for one in tree_leaves(state) if isinstance(one, torch.Tensor)}
    return copy.deepcopy(state, copies)


def tensors_of(tree: Any) -> list[torch.Tensor]:
    """Return the tensors that `map_instances` would visit, in the same order."""
    return [one for one in tree_leaves(tree) if isinstance(one, torch.Tensor)]


def map_instances(kind: type, function: Callable[[Any], Any], tree: Any) -> Any:
    """Return nested lists, tuples and dicts in which `function` has replaced each instance of `kind`."""
    return tree_map_only(kind, function, tree)
