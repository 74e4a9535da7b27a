"""Access the raw memory of tensors: a DTensor's local shard, a tensor's storage range and its bytes.

This module decides which kinds of tensors can be sent. It does not depend on any file format or on sockets.
"""

from __future__ import annotations

import ctypes
import math
import sys
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Final

import msgspec
import numpy as np
import torch
from torch.distributed.tensor import DTensor, Partial, Placement, Replicate, Shard

from transport.errors import UnsupportedState
from transport.torch_inside import is_traceable_wrapper_subclass, shard_offset, strided_shard

_SHARD: Final = "_transport_shard"
_ORDINARY: Final = (torch.Tensor, torch.nn.Parameter)


class DistSpec(msgspec.Struct, frozen=True, array_like=True):
    """A description of how a DTensor is distributed.

    Only a rank's local shard is sent. This record adds the global shape and strides, the placements, and the
    shape of the device mesh.
    """

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    placements: tuple[str, ...]
    mesh_shape: tuple[int, ...]
    offset: tuple[int, ...] | None = None
    """The position of the local shard's first element in the global tensor.

    It is None if the shard is not a single rectangular slice.
    """


def is_ordinary(value: torch.Tensor) -> bool:
    """Return whether a tensor is dense and not sharded, and its own memory holds exactly its values.

    Nearly all tensors are, so the loops over a whole state test this before any special case.
    """
    return (
        type(value) in _ORDINARY
        and value.layout is torch.strided
        and not (value.is_quantized or value.is_nested or value.is_meta or value.is_neg() or value.is_conj())
        and not hasattr(value, _SHARD)
    )


def local_tensor(value: torch.Tensor, path: str) -> tuple[torch.Tensor, DistSpec | None]:
    """Return a tensor's local data and, for a DTensor, a description of its sharding.

    The data is a plain detached tensor. For a DTensor, it is this rank's shard. For any other tensor, the
    description is None.
    """
    if is_ordinary(value):
        return value.detach(), None
    like = sharding_of(value)
    dist = None if like is None else dist_spec(like)
    if isinstance(value, DTensor):
        value = value.to_local()
        wait = getattr(value, "wait", None)
        if wait is not None:
            value = wait()
    if is_traceable_wrapper_subclass(value):
        raise UnsupportedState(path, f"tensors of type {type(value).__qualname__} are not supported")
    if value.layout != torch.strided or value.is_quantized or value.is_nested:
        raise UnsupportedState(
            path, f"only dense strided tensors are supported (this tensor's layout is {value.layout})"
        )
    if value.device.type == "meta":
        raise UnsupportedState(path, "the tensor is on the meta device, so it has no data to send or save")
    tensor = value.detach()
    if type(tensor) is not torch.Tensor:
        tensor = tensor.as_subclass(torch.Tensor)
    if tensor.is_neg() or (tensor.is_complex() and tensor.is_conj()):
        tensor = tensor.resolve_conj().resolve_neg()
    return tensor, dist


def as_shard_of(like: torch.Tensor, tensor: torch.Tensor) -> torch.Tensor:
    """Mark a plain tensor as having the same sharding as the DTensor `like`, and return the marked alias.

    Use this for a copy of a DTensor's local shard, such as one in host memory. The copy is then sent and
    resharded like the DTensor itself.

    If `like` is not a DTensor, or its local shard differs in shape from `tensor`, the result is `tensor`
    itself.
    """
    if not isinstance(like, DTensor) or like.to_local().shape != tensor.shape:
        return tensor
    alias = tensor.detach()
    setattr(alias, _SHARD, like)
    return alias


def sharding_of(value: torch.Tensor) -> DTensor | None:
    """Return the DTensor that defines how `value` is sharded, or None if `value` is not sharded.

    This is `value` itself, or the DTensor that `as_shard_of` has attached to it.
    """
    return value if isinstance(value, DTensor) else getattr(value, _SHARD, None)


def dist_spec(value: DTensor) -> DistSpec:
    """Return a `DistSpec` for a DTensor.

    It contains only numbers and strings, so it can be sent as JSON.
    """
    offset: tuple[int, ...] | None = None
    if all(type(p) in (Shard, Replicate) or _is_one_run(value, i) for i, p in enumerate(value.placements)):
        offset = shard_offset(value)
    return DistSpec(
        shape=tuple(value.shape),
        stride=tuple(value.stride()),
        placements=tuple(_placement_name(p) for p in value.placements),
        mesh_shape=tuple(value.device_mesh.shape),
        offset=offset,
    )


def _is_one_run(value: DTensor, at: int) -> bool:
    """Return whether `value.placements[at]` is a `_StridedShard` that gives each rank one contiguous slice.

    This is the case for FSDP on top of tensor parallelism. torch uses `_StridedShard` there only to express
    that the inner mesh dimension is split first.
    """
    if (strided := strided_shard(value.placements[at])) is None:
        return False
    dim, split_factor = strided
    inner = zip(value.device_mesh.shape[at + 1 :], value.placements[at + 1 :], strict=True)
    return math.prod(size for size, placement in inner if placement == Shard(dim)) == split_factor


def _placement_name(placement: Placement) -> str:
    if type(placement) is Shard:
        return f"S{placement.dim}"
    if type(placement) is Replicate:
        return "R"
    if type(placement) is Partial:
        return f"P{placement.reduce_op}"
    return str(placement)


@cache
def device_type(device: torch.device) -> str:
    """Return `device.type`, which torch formats anew each time."""
    return device.type


def contiguous_stride(shape: Sequence[int]) -> tuple[int, ...]:
    """Return the row-major strides of a shape, in elements."""
    strides = []
    step = 1
    for n in reversed(shape):
        strides.append(step)
        step *= max(n, 1)
    return tuple(reversed(strides))


def same_stride(shape: Sequence[int], a: Sequence[int], b: Sequence[int]) -> bool:
    """Return whether the strides `a` and `b` arrange a tensor of this shape in the same way.

    The stride of a dimension of size 1 has no effect, so it is ignored.
    """
    return all(n <= 1 or x == y for n, x, y in zip(shape, a, b, strict=True)) or 0 in shape


def num_elements_spanned(shape: Sequence[int], stride: Sequence[int]) -> int:
    """Return how many storage elements lie between a tensor's first and last element, inclusive.

    Gaps count too. For example, three elements with stride 2 span five elements. An empty tensor spans none.
    """
    if 0 in shape:
        return 0
    return 1 + sum((n - 1) * s for n, s in zip(shape, stride, strict=True))


def is_gapless(shape: Sequence[int], stride: Sequence[int]) -> bool:
    """Return whether a tensor uses all memory between its first and its last element.

    A transposed matrix does, but `x[::2]` does not. Elements may share memory, as they do after `expand`.
    """
    reach = 1
    for s, n in sorted((s, n) for n, s in zip(shape, stride, strict=True) if n > 1):
        if s > reach:
            return False
        reach += s * (n - 1)
    return True


def are_separate(tensors: Sequence[torch.Tensor]) -> list[bool]:
    """Return for each tensor whether it is contiguous, not empty, and shares no byte with another one.

    Nearly all tensors are, so the loops over a whole state skip their special cases for these.
    """
    is_contiguous = [tensor.is_contiguous() for tensor in tensors]
    sizes = [
        tensor.nbytes if is_flat else num_elements_spanned(tensor.shape, tensor.stride()) * tensor.itemsize
        for tensor, is_flat in zip(tensors, is_contiguous, strict=True)
    ]
    starts = np.array([tensor.data_ptr() for tensor in tensors], np.uint64)
    ends = starts + np.array(sizes, np.uint64)
    # These are the ranges that begin before a tensor's end, without those that end before its start.
    overlaps = np.sort(starts).searchsorted(ends) - np.sort(ends).searchsorted(starts, "right")
    found: list[bool] = ((overlaps == 1) & (starts < ends) & np.array(is_contiguous, np.bool_)).tolist()
    return found


def covers(spans: Iterable[tuple[int, int]], end: int) -> bool:
    """Return True if these byte ranges cover everything from 0 to `end`."""
    reach = 0
    for low, high in sorted(spans):
        if low <= reach:
            reach = max(reach, high)
    return reach >= end


def overlaps_itself(shape: Sequence[int], stride: Sequence[int]) -> bool:
    """Return whether two elements of a tensor may share the same memory.

    This happens after `expand`, and with sliding windows.
    """
    reach = 1
    for s, n in sorted((s, n) for n, s in zip(shape, stride, strict=True) if n > 1):
        if s < reach:
            return True
        reach += s * (n - 1)
    return False


def bytes_in_storage(tensor: torch.Tensor, offset: int, nbytes: int) -> torch.Tensor:
    """Return a flat uint8 view of `nbytes` bytes of the tensor's storage, starting at byte `offset`."""
    empty = torch.empty(0, dtype=torch.uint8, device=tensor.device)
    return empty.set_(tensor.untyped_storage(), offset, (nbytes,), (1,))


def memory_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the memory of a contiguous tensor as a flat uint8 tensor."""
    itemsize = tensor.dtype.itemsize
    return bytes_in_storage(tensor, int(tensor.storage_offset()) * itemsize, tensor.numel() * itemsize)


def view_of_bytes(
    memory: torch.Tensor, dtype: torch.dtype, offset: int, shape: Sequence[int], stride: Sequence[int]
) -> torch.Tensor:
    """Interpret raw bytes as a tensor with the given dtype, shape and strides.

    `memory` is a flat uint8 tensor, and the result starts `offset` bytes into it. Nothing is copied.
    """
    start = memory.storage_offset() + offset
    if start % dtype.itemsize:
        raise ValueError(f"byte {start} of the storage is not aligned for {dtype}")
    empty = torch.empty(0, dtype=dtype, device=memory.device)
    return empty.set_(memory.untyped_storage(), start // dtype.itemsize, tuple(shape), tuple(stride))


def memory_view(memory: torch.Tensor) -> memoryview:
    """Return a writable memoryview of the bytes of a contiguous CPU tensor. It keeps the tensor alive.

    This function avoids `Tensor.numpy()`, which would permanently prevent resizing the storage and so break
    modules that resize a buffer.
    """
    if not memory.is_cpu or not memory.is_contiguous():
        raise ValueError("only contiguous tensors on the CPU have a memory view")
    exported = _Exported.from_address(memory.data_ptr())
    exported.memory = memory
    return memoryview(exported).cast("B")[: memory.nbytes] if memory.numel() else memoryview(bytearray())


class _Exported(ctypes.Array[ctypes.c_ubyte]):
    """The memory from a tensor's address on. It has no end, because each length would need its own class."""

    _type_ = ctypes.c_ubyte
    _length_ = sys.maxsize
    __slots__ = ("memory",)
    memory: torch.Tensor
