"""Replace torch's CUDA kernels with its CPU kernels; torch calls `install` when it is imported.

A kernel waits for the earlier work on its own stream, and for no other stream. Unlike on a GPU, the CPU
blocks during that wait.
"""

from __future__ import annotations

import ctypes
import warnings
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map

NO_KERNELS = {
    "_efficientzerotensor", "_local_scalar_dense", "_reshape_alias", "as_strided", "empty", "empty_strided",
    "is_set_to", "record_stream", "resize_", "set_", "unfold", "view", "view_as_complex", "view_as_real",
}  # fmt: skip
"""The operators that only manage memory, and that are not replaced."""

READ_ON_HOST = {
    "_unique",
    "_unique2",
    "bincount",
    "equal",
    "masked_select",
    "nonzero",
    "unique_consecutive",
    "unique_dim",
}
"""The operators that synchronize the host on a GPU, because the host needs their result or its size."""

CPU = torch.device("cpu")
_ORIGINAL = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_library = torch.library.Library("aten", "IMPL")
_wait = ctypes.CDLL(None).emulated_wait
_wait.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_int]


def on_host(value: Any) -> Any:
    """Convert an argument for the CPU kernel; a tensor becomes a CPU tensor over the same memory."""
    if isinstance(value, torch.device):
        return CPU
    if not (isinstance(value, torch.Tensor) and value.is_cuda):
        return value
    if not value.numel():
        return torch.empty(value.shape, dtype=value.dtype, device=CPU)
    memory = value.untyped_storage()
    same = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), CPU, memory.nbytes())
    empty = torch.empty(0, dtype=value.dtype, device=CPU)
    return empty.set_(same, value.storage_offset(), value.shape, value.stride())


def device_of(name: str, leaves: list[Any]) -> torch.device:
    """Return the device on which an operator runs; like CUDA, refuse tensors on different devices."""
    tensors = [x for x in leaves if isinstance(x, torch.Tensor) and (x.is_cuda or x.dim())]
    devices = [x.device for x in tensors] or [x for x in leaves if isinstance(x, torch.device)]
    if len(set(devices)) > 1 and not any(word in name for word in ("copy_", "index")):
        raise RuntimeError(f"Expected all tensors to be on the same device, but {name} found {set(devices)}")
    return next(device for device in devices if device.type == "cuda")


def operator(name: str, args: tuple[Any, ...]) -> Any:
    """Return the overload to call, since a scalar that stood in for a tensor arrives here as a scalar."""
    first, _, overload = name.partition(".")
    packet = getattr(torch.ops.aten, first)
    has_number = overload == "Tensor" and isinstance(args[-1], int | float)
    return packet if has_number else getattr(packet, overload or "default")


def synchronizes(name: str, args: tuple[Any, ...]) -> bool:
    """Return whether an operator makes the host wait for the stream on a real GPU."""
    if name != "copy_":
        return name.partition(".")[0] in READ_ON_HOST
    to, source, non_blocking = (*args, False)[:3]
    if not isinstance(source, torch.Tensor) or to.is_cuda == source.is_cuda or not to.numel():
        return False
    return not (non_blocking and (to.is_cuda or to.is_pinned()))


def is_queued_copy(name: str, args: tuple[Any, ...]) -> bool:
    """Return whether an operator is a plain copy to pinned memory, which needs no kernel and no wait."""
    if name != "copy_" or args[0].is_cuda or synchronizes(name, args):
        return False
    to, source = args[:2]
    is_alike = (to.shape, to.dtype) == (source.shape, source.dtype)
    return is_alike and to.is_contiguous() and source.is_contiguous()


def run(name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Emulate an operator's behavior on a GPU."""
    if is_queued_copy(name, args):  # torch's own code calls cudaMemcpyAsync, so the data arrives later.
        return torch.ops.aten.copy_.default.redispatch(_ORIGINAL, *args)
    leaves = tree_leaves((args, kwargs))
    device = device_of(name, leaves)
    stream = torch.cuda.current_stream(device)
    _wait(stream.device_index, stream.cuda_stream, synchronizes(name, args))
    with torch._C.DisableTorchFunction():
        host_args, host_kwargs = tree_map(on_host, (args, kwargs))
        result = operator(name, args)(*host_args, **host_kwargs)
        given = dict(zip(map(id, tree_leaves((host_args, host_kwargs))), leaves, strict=True))

        def on_device(value: Any) -> Any:
            if not isinstance(value, torch.Tensor):
                return value
            out = given.get(id(value))
            if out is not None and out.shape == value.shape:
                return out
            out = torch.empty_like(value, device=device) if out is None else out.resize_(value.shape)
            on_host(out).copy_(value)
            return out

        return tree_map(on_device, result)


def install() -> None:
    """Replace the kernel of each operator that has one for CUDA."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that kernels are replaced.
        for whole in {*torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"), "aten::copy_"}:
            space, _, name = whole.partition("::")
            if space == "aten" and name.partition(".")[0] not in NO_KERNELS:
                choice = name == "_fused_sdp_choice"  # Attention then uses plain operators.
                _library.impl(name, (lambda *_, **__: 0) if choice else partial(run, name), "CUDA")
    for fused in ("flash", "mem_efficient", "cudnn"):
        getattr(torch.backends.cuda, f"enable_{fused}_sdp")(False)
    torch.backends.cudnn.enabled = False
