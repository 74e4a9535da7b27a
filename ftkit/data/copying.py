"""Copy samples and batches, because a stream may fill the same buffer again, and a script may edit them."""

from __future__ import annotations

import copy
from collections import UserDict
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils.data import DataLoader, default_collate


def may_reuse_buffers(loader: Any) -> bool:
    """Return whether a loader's next batch could overwrite its previous one."""
    if type(loader) is not DataLoader:
        return True
    return not loader.num_workers and loader.collate_fn is not default_collate


def copy_of(value: Any, parents: tuple[int, ...] = ()) -> Any:
    """Copy tensors, arrays, their containers, and objects that have them as attributes.

    `copy.deepcopy` would copy the whole corpus behind a slice, and fails on objects such as open files.
    """
    if isinstance(value, torch.Tensor):
        return torch.empty_like(value, pin_memory=True).copy_(value) if _is_pinned(value) else value.clone()
    if isinstance(value, np.ndarray | bytearray):
        return copy.copy(value)
    if id(value) in parents or isinstance(value, str | bytes | int | float | type):
        return value
    parents = (*parents, id(value))
    if type(value) is list and {*map(type, value)} <= {int, float, str}:  # Lists of tokens are long.
        return value.copy()
    if type(value) in (list, tuple):
        return type(value)(copy_of(item, parents) for item in value)
    if isinstance(value, tuple) and hasattr(value, "_make"):
        return value._make(copy_of(item, parents) for item in value)
    if isinstance(value, dict | UserDict):
        mapping = copy.copy(value)
        for key, item in value.items():
            mapping[key] = copy_of(item, parents)
        return mapping
    attributes = getattr(value, "__dict__", {})
    names = [name for name, item in attributes.items() if isinstance(item, torch.Tensor | np.ndarray)]
    if is_dataclass(value):
        names = [field.name for field in fields(value) if hasattr(value, field.name)]
    other = copy.copy(value) if names else value
    for name in names:
        object.__setattr__(other, name, copy_of(getattr(value, name), parents))
    return other


class _CloningTensors(TorchFunctionMode):
    """Lets `copy.deepcopy` copy only a tensor's own elements, and not the storage behind it."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is not torch.Tensor.__deepcopy__:
            return func(*args, **kwargs or {})
        tensor, memo = args
        clone = tensor.detach().clone().requires_grad_(tensor.requires_grad)
        vars(clone).update(copy.deepcopy(vars(tensor), memo) | vars(clone))
        return clone


def deep_copy_of(value: Any) -> Any:
    """Copy a batch with all objects within it, but not the corpus of which its tensors are slices."""
    with _CloningTensors():
        return copy.deepcopy(value)


def _is_pinned(tensor: torch.Tensor) -> bool:
    # `is_pinned` calls CUDA, which fails in a forked worker. `is_initialized` is false in such a process.
    may_ask = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    return may_ask and tensor.layout is torch.strided and not tensor.is_nested and tensor.is_pinned()
