"""Hold all of the transport's uses of torch's private interfaces, which any torch release may change.

`tests/transport/test_torch_inside.py` fails if one of them has changed, or if another file uses one (H7).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import torch
from torch.distributed import ProcessGroup, Work
from torch.distributed.tensor import DTensor, Placement
from torch.distributed.tensor._utils import compute_local_shape_and_global_offset
from torch.distributed.tensor.placement_types import _StridedShard
from torch.utils._python_dispatch import is_traceable_wrapper_subclass as is_traceable_wrapper_subclass

quantized_per_tensor = torch._make_per_tensor_quantized_tensor
quantized_per_channel = torch._make_per_channel_quantized_tensor
_offsets: dict[tuple[object, ...], tuple[int, ...]] = {}


def shard_offset(value: DTensor) -> tuple[int, ...]:
    """Return the position of the local shard's first element in the global tensor.

    The result is cached, because torch builds an index of the whole shard for it. The key leaves out the mesh
    itself, which would keep its process groups alive.
    """
    mesh = value.device_mesh
    key = value.shape, value.placements, mesh.shape, *(mesh.get_coordinate() or ())
    if key not in _offsets:
        _offsets[key] = compute_local_shape_and_global_offset(value.shape, mesh, value.placements)[1]
    return _offsets[key]


def without_sharding(value: torch.Tensor) -> torch.Tensor:
    """Return a DTensor's local shard, much faster than `to_local` does, or any other tensor as it is."""
    return value._local_tensor if isinstance(value, DTensor) else value


def strided_shard(placement: Placement) -> tuple[int, int] | None:
    """Return the dimension and the split factor of a `_StridedShard`, or None for any other placement."""
    return (placement.dim, int(placement.split_factor)) if type(placement) is _StridedShard else None


def inner_attributes(tensor: Any) -> dict[str, Any]:
    """Return the attributes in which a tensor subclass keeps the tensors that it wraps, by name."""
    return {name: getattr(tensor, name) for name in tensor.__tensor_flatten__()[0]}


def context_of(tensor: Any) -> object:
    """Return what a tensor subclass needs besides its inner tensors to create an instance."""
    return tensor.__tensor_flatten__()[1]


def can_wrap(kind: type) -> bool:
    """Return whether a class is a tensor subclass that `wrap` can instantiate."""
    return issubclass(kind, torch.Tensor) and hasattr(kind, "__tensor_unflatten__")


def wrap(kind: Any, parts: dict[str, Any], context: object, shape: object, stride: object) -> torch.Tensor:
    """Create an instance of a tensor subclass from the results of `inner_attributes` and `context_of`."""
    return cast(torch.Tensor, kind.__tensor_unflatten__(parts, context, shape, stride))


def coo_parts(tensor: torch.Tensor) -> dict[str, torch.Tensor]:
    """Return the indices and values of a sparse COO tensor. The public methods need a coalesced tensor."""
    return {"indices": tensor._indices(), "values": tensor._values()}


def device_types(group: ProcessGroup) -> set[str]:
    """Return the types of device, such as "cuda", for which a process group has a backend."""
    return {device.type for device in group._device_types}


def backend_of(group: ProcessGroup, device: torch.device) -> Any:
    """Return the backend that a process group uses for `device`. A backend is returned as it is."""
    return group._get_backend(device) if isinstance(group, ProcessGroup) else group


def has_communicator(backend: Any) -> bool:
    """Return whether an NCCL backend has created its communicator, or True if the backend cannot tell."""
    return bool(getattr(backend, "_is_initialized", lambda: True)())


def as_batch(backend: Any, launch: Callable[[], object]) -> Work:
    """Run the sends and receives that `launch` makes as one batch, and return the work of that batch.

    The public `batch_isend_irecv` accepts only registered process groups.
    """
    backend._start_coalescing()
    try:
        launch()
    finally:  # If the batch stayed open, this thread's later NCCL calls would join it and never run.
        work: Work = backend._end_coalescing()
    return work
