"""Define the description of models and optimizers that is sent to a joining replica.

The description is plain data, encoded as JSON.
"""

from __future__ import annotations

import msgspec
import torch
from torch import nn

COMPILED = "_orig_mod"
"""The attribute under which the wrapper that `torch.compile` returns holds the original module."""


class TensorSpec(msgspec.Struct, array_like=True, gc=False):
    """A parameter or buffer without its values."""

    shape: tuple[int, ...] | None
    """The tensor's shape, or None for an uninitialized tensor of a lazy module."""
    dtype: str
    requires_grad: bool
    on_host: bool
    is_plain: bool
    """Whether this is an ordinary dense tensor. A joining replica cannot create any other kind.

    The value is False for tensor subclasses, sparse tensors and quantized tensors, for example.
    """


class HookSpec(msgspec.Struct, array_like=True):
    """A forward pre-hook of torch that computes the attribute `name` from other tensors of its module."""

    kind: str
    name: str
    options: dict[str, int | float] = {}


class ModuleSpec(msgspec.Struct, omit_defaults=True):
    """The description of one module. Its children are described separately."""

    path: str
    kind: str
    """The qualified name of the module's class."""
    origin: str | None = None
    """The module's path when the model was registered, or None if the module was created later."""
    training: bool = True
    children: dict[str, int | None] = {}
    """The module's children, as indices into the list of all modules of the model."""
    removed: list[str] = []
    """The names of the children that were removed from the module after the model was registered."""
    parameters: dict[str, int | None] = {}
    """The module's own parameters, as indices into `Structure.parameters`."""
    buffers: dict[str, TensorSpec | None] = {}
    non_persistent: list[str] = []
    hooks: list[HookSpec] = []
    parametrized: list[str] = []


class OptimizerSpec(msgspec.Struct):
    """The parameter groups of an optimizer."""

    kind: str
    groups: list[list[int]]
    """The parameters of each parameter group, as indices into `Structure.parameters`."""


class Structure(msgspec.Struct):
    """The description of all models and optimizers that the script has registered."""

    models: dict[str, list[ModuleSpec]]
    """The modules of each model; a module comes after its parent."""
    optimizers: list[OptimizerSpec]
    parameters: list[TensorSpec]
    orphans: dict[int, int | None]
    """The parameters that were removed from their model, but that an optimizer still holds.

    Each key is the index of such a parameter. If a model parameter shares its memory, as after `weight_norm`,
    the value is the index of that model parameter. Otherwise the value is None.
    """


def shape_of(tensor: torch.Tensor) -> tuple[int, ...] | None:
    """Return the shape of a tensor, or None if it belongs to a lazy module and is not initialized."""
    return None if nn.parameter.is_lazy(tensor) else tuple(tensor.shape)


def is_plain(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is an ordinary dense tensor or parameter with data."""
    is_dense = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout is torch.strided
    return is_dense and not (tensor.is_quantized or tensor.is_meta or tensor.is_nested)


def spec_of(tensor: torch.Tensor) -> TensorSpec:
    """Return a tensor's shape, dtype and other metadata, without its values."""
    dtype = str(tensor.dtype).removeprefix("torch.")
    return TensorSpec(shape_of(tensor), dtype, tensor.requires_grad, tensor.is_cpu, is_plain(tensor))


def uncompiled(path: str) -> str:
    """Return the path that a module or tensor would have without `torch.compile`."""
    return ".".join(name for name in path.split(".") if name != COMPILED)


def join(*names: str) -> str:
    """Join the parts of a path; the root module has the empty path."""
    return ".".join(filter(None, names))
