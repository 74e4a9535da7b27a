"""Describe, create and copy tensor subclasses that wrap other tensors, such as 8-bit optimizer state.

Such a class has the methods `__tensor_flatten__` and `__tensor_unflatten__`. They convert an instance to its
inner tensors and a context, which holds all other attributes, and back. A receiver never imports a module on
behalf of the sender, and it passes only tensors and plain values to the class.
"""

from __future__ import annotations

import sys
from typing import Any, Final, NamedTuple

import torch
from torch.distributed.tensor import DTensor

from transport import torch_inside
from transport.errors import MalformedState
from transport.state.dtypes import NAMES

_SCALARS: Final = (type(None), bool, int, float, str)


class Recipe(NamedTuple):
    """The data that creates an instance of a subclass from its inner tensors."""

    module: str
    name: str
    context: object
    shape: torch.Size
    stride: tuple[int, ...]

    def find_class(self) -> type | None:
        """Return the class, or None unless it is a wrapping tensor subclass in an imported module."""
        found: object = sys.modules.get(self.module)
        for name in str(self.name).split("."):  # `getattr` could make a lazy module import something.
            found = getattr(found, "__dict__", {}).get(name)
        return found if isinstance(found, type) and torch_inside.can_wrap(found) else None

    def create(self, parts: dict[str, Any]) -> torch.Tensor:
        """Return a new instance that wraps `parts`."""
        try:
            return torch_inside.wrap(self.find_class(), parts, self.context, self.shape, self.stride)
        except Exception as error:
            raise MalformedState(f"the tensor subclass {self.name} refuses its data: {error!r}") from error


def recipe_of(tensor: torch.Tensor) -> Recipe | None:
    """Return the recipe of a subclass instance, or None if another process could not follow it."""
    kind = type(tensor)
    context = torch_inside.context_of(tensor)
    recipe = Recipe(kind.__module__, kind.__qualname__, context, tensor.shape, tensor.stride())
    has_tensors = all(isinstance(one, torch.Tensor) for one in torch_inside.inner_attributes(tensor).values())
    return recipe if has_tensors and _is_plain(context) and recipe.find_class() is kind else None


def _is_plain(value: Any) -> bool:
    if type(value) is dict:
        return all(map(_is_plain, value.items()))
    if type(value) in (list, tuple, torch.Size):
        return all(map(_is_plain, value))
    return value in NAMES if isinstance(value, torch.dtype) else type(value) in _SCALARS


def is_wrapper(tensor: object) -> bool:
    """Return whether a value is a wrapping subclass. A DTensor counts only if its shard is one."""
    if isinstance(tensor, DTensor):
        return any(map(is_wrapper, torch_inside.inner_attributes(tensor).values()))
    return type(tensor) is not torch.Tensor and torch_inside.is_traceable_wrapper_subclass(tensor)


def clone(tensor: torch.Tensor, device: str | None = None) -> torch.Tensor:
    """Return a detached copy of a tensor on `device`. A DTensor stays on its own device.

    Many subclasses do not implement `clone`, so their inner tensors are copied instead.
    """
    device = None if isinstance(tensor, DTensor) else device
    if not is_wrapper(tensor):
        return tensor.detach().clone() if device is None else tensor.detach().to(device, copy=True)
    inner = torch_inside.inner_attributes(tensor).items()
    parts = {name: clone(part, device) if isinstance(part, torch.Tensor) else part for name, part in inner}
    context = torch_inside.context_of(tensor)
    return torch_inside.wrap(type(tensor), parts, context, tensor.shape, tensor.stride())
