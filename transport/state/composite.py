"""Split sparse tensors, quantized tensors and tensor subclasses into dense tensors, and rebuild them.

A tensor subclass that wraps other tensors is received into an existing instance, or created from a `Recipe`.
`transport.state.match` decides which classes may be created.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import torch
from torch.distributed.tensor import DTensor

from transport import torch_inside
from transport.errors import MalformedState, UnsupportedState
from transport.state.subclasses import Recipe, is_wrapper
from transport.state.tensors import dist_spec

TAG: Final = "parts"
"""The tag that marks a sparse, quantized or subclass tensor in the JSON description of a state.

Such a tensor is encoded as `[TAG, kind, details, {name: tensor}]`. The placeholder of a subclass's first
dense tensor is `["T", i, recipe, ...]`, with a recipe or None for each subclass around it, innermost first.
Older releases ignore the recipes in that place.
"""

SUBCLASS: Final = "subclass"

_LAYOUTS: Final = {
    "coo": torch.sparse_coo,
    "csr": torch.sparse_csr,
    "csc": torch.sparse_csc,
    "bsr": torch.sparse_bsr,
    "bsc": torch.sparse_bsc,
}
_KINDS: Final = {layout: kind for kind, layout in _LAYOUTS.items()}


class InPlace(NamedTuple):
    """A marker that an existing tensor subclass instance received its data in place.

    Such an instance wraps ordinary tensors, which are received one by one. In the list of received tensors,
    this marker replaces the first wrapped tensor. `put_together` then returns the existing instance instead
    of building a new one.
    """

    tensor: torch.Tensor


class Unwrapped(NamedTuple):
    """A marker that replaces the first inner tensor of a subclass instance that must still be created."""

    recipes: list[Recipe]
    """The recipes of the subclasses around the tensor, innermost first."""
    tensor: torch.Tensor


def first_leaf(node: list[Any]) -> list[Any]:
    """Return the placeholder of the first dense tensor in an encoded tensor."""
    while node[0] == TAG:
        node, *_ = dict(node[3]).values()
    return node


def kind_of(tensor: torch.Tensor) -> str | None:
    """Return the kind of a tensor: "subclass", "quantized", a sparse layout such as "coo", or else None."""
    if tensor.is_nested:
        return None
    if is_wrapper(tensor):
        return SUBCLASS
    return "quantized" if tensor.is_quantized else _KINDS.get(tensor.layout)


def take_apart(tensor: Any, kind: str, path: str) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    """Split a tensor into JSON-compatible metadata and a dict of its component tensors."""
    shape = list(tensor.shape)
    if kind == SUBCLASS:
        parts = torch_inside.inner_attributes(tensor)
        parts = {name: part for name, part in parts.items() if isinstance(part, torch.Tensor)}
        if not parts:
            raise UnsupportedState(path, f"tensors of type {type(tensor).__qualname__} are not supported")
        details = {"type": type(tensor).__qualname__, "shape": shape, "dtype": str(tensor.dtype)}
        if isinstance(tensor, DTensor):  # The inner tensors of a shard cannot be divided in another way.
            dist = dist_spec(tensor)
            details["sharding"] = f"{dist.placements} on {dist.mesh_shape} at offset {dist.offset}"
        return details, parts
    tensor = tensor.detach()
    if kind == "quantized":
        return _take_quantized_apart(tensor, path)
    if kind == "coo":  # coalescing it would change the rounding of later sums
        return {"shape": shape, "coalesced": tensor.is_coalesced()}, torch_inside.coo_parts(tensor)
    if kind in ("csr", "bsr"):
        compressed = tensor.crow_indices()
        plain = tensor.col_indices()
    else:
        compressed = tensor.ccol_indices()
        plain = tensor.row_indices()
    return {"shape": shape}, {"compressed": compressed, "plain": plain, "values": tensor.values()}


def _take_quantized_apart(tensor: torch.Tensor, path: str) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    if tensor.dtype not in (torch.qint8, torch.quint8, torch.qint32):
        raise UnsupportedState(path, f"tensors of dtype {tensor.dtype} are not supported")
    parts = {"values": tensor.int_repr()}
    if tensor.qscheme() == torch.per_tensor_affine:
        return {"scale": tensor.q_scale(), "zero": tensor.q_zero_point()}, parts
    parts |= {"scales": tensor.q_per_channel_scales(), "zeros": tensor.q_per_channel_zero_points()}
    return {"axis": tensor.q_per_channel_axis()}, parts


def put_together(kind: str, details: dict[str, Any], parts: Mapping[str, Any]) -> torch.Tensor | Unwrapped:
    """Rebuild a tensor from what `take_apart` has returned. Sparse indices are validated."""
    if kind == SUBCLASS:
        first = next(iter(dict(parts).values()), None)
        if isinstance(first, Unwrapped):
            recipe, *outer = first.recipes
            created = recipe.create({**parts, next(iter(parts)): first.tensor})
            return Unwrapped(outer, created) if outer else created
        if isinstance(first, InPlace):
            return first.tensor
        if isinstance(first, torch.Tensor) and kind_of(first) == SUBCLASS:
            return first  # an inner subclass has passed on the outermost tensor
        raise MalformedState(
            f"the tensor subclass {details['type']} cannot be created automatically; "
            "put an instance of it into the destination state"
        )
    values = parts["values"]
    if kind == "quantized" and "scales" in parts:
        return torch_inside.quantized_per_channel(values, parts["scales"], parts["zeros"], details["axis"])
    if kind == "quantized":
        return torch_inside.quantized_per_tensor(values, details["scale"], details["zero"])
    if kind == "coo":
        shape = details["shape"]
        coalesced = details["coalesced"]
        return torch.sparse_coo_tensor(
            parts["indices"], values, shape, is_coalesced=coalesced, check_invariants=True
        )
    return torch.sparse_compressed_tensor(
        parts["compressed"],
        parts["plain"],
        values,
        details["shape"],
        layout=_LAYOUTS[kind],
        check_invariants=True,
    )
