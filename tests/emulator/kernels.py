"""Replace torch's CUDA kernels with its CPU kernels; torch calls `install` when it is imported.

A kernel waits for the earlier work on its own stream, and for no other stream. Unlike on a GPU, the CPU
blocks during that wait.
"""

from __future__ import annotations

import ctypes
import re
import sys
import warnings
from collections.abc import Callable, Iterable
from ctypes import c_char_p, c_int, c_size_t, c_void_p
from functools import cache, partial
from typing import Any

import torch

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

CHECK_INDICES = re.compile(r"_?(index|nll_loss|embedding|gather|scatter|take|put)")
"""The operators whose kernels assert that their indices are in range."""

CPU = torch.device("cpu")
_ORIGINAL = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
_library = torch.library.Library("aten", "IMPL")
_cuda = ctypes.CDLL(None)
_cuda.emulated_wait.argtypes = [c_int, c_void_p, c_int]
_cuda.emulated_copy.argtypes = [c_void_p, c_int, c_size_t]
_cuda.emulated_access.argtypes = [c_int, c_void_p, c_void_p, c_size_t, c_int, c_char_p]


def leaves_of(values: Iterable[Any]) -> list[Any]:
    """Flatten an operator's arguments, which hold no nested lists."""
    return [leaf for value in values for leaf in (value if type(value) in (list, tuple) else (value,))]


def mapped(function: Callable[[Any], Any], value: Any) -> Any:
    """Do what torch's `tree_map` does, which takes longer than most kernels."""
    if type(value) is dict:
        return {name: mapped(function, part) for name, part in value.items()}
    if type(value) in (list, tuple):
        return type(value)([mapped(function, part) for part in value])
    return function(value)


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
    if name == "index.Tensor":  # A mask is first turned into indices.
        return any(index is not None and index.is_cuda and index.dtype == torch.bool for index in args[1])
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


@cache
def traits(name: str) -> tuple[list[str], set[str], bool]:
    """Return the names of an operator's arguments, those that it writes, and whether it is random."""
    overload = operator(name, (None,))
    arguments = overload._schema.arguments
    written = {one.name for one in arguments if one.alias_info and one.alias_info.is_write}
    if name == "native_batch_norm":  # Its schema omits these writes.
        written |= {"running_mean", "running_var"}
    return [one.name for one in arguments], written, torch.Tag.nondeterministic_seeded in overload.tags


def is_dense(tensor: torch.Tensor) -> bool:
    """Return whether a tensor fills its range of memory. Two others may interleave without a race."""
    if tensor.is_contiguous():
        return True
    return tensor.numel() == 1 + sum(
        (n - 1) * step for n, step in zip(tensor.shape, tensor.stride(), strict=True)
    )


class Launch:
    """One kernel on the current stream of a device."""

    def __init__(self, name: str, device: torch.device) -> None:
        self._name = name.encode()
        self.index = torch.cuda.current_device() if device.index is None else device.index
        self._stream = torch._C._cuda_getCurrentRawStream(self.index)

    def wait(self, *, counts: bool) -> None:
        if _cuda.emulated_wait(self.index, self._stream, counts):
            torch.cuda.synchronize(self.index)  # torch raises its own exception for the same error.

    def uses(self, value: Any, *, writes: bool) -> None:
        for one in leaves_of([value]):
            if isinstance(one, torch.Tensor) and (one.is_cuda or one.is_pinned()) and is_dense(one):
                _cuda.emulated_access(
                    self.index, self._stream, one.data_ptr(), one.nbytes, writes, self._name
                )

    def copies(self, targets: Any, sources: Any) -> None:
        for to, source in zip(leaves_of([targets]), leaves_of([sources]), strict=True):
            if isinstance(source, torch.Tensor) and to.is_cuda != source.is_cuda:
                _cuda.emulated_copy(self._stream, source.is_cuda, to.nbytes)


def draw(name: str, index: int, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run a random operator so that it depends on the device's generator, and advances no other."""
    given = [one for one in (*args, *kwargs.values()) if isinstance(one, torch.Generator)]
    generator = given[0] if given else torch.cuda.default_generators[index]
    if generator.device.type != "cuda":
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    generator.set_offset(generator.get_offset() + 4)
    seed = hash((generator.initial_seed(), generator.get_offset()))
    args, kwargs = mapped(lambda one: None if isinstance(one, torch.Generator) else one, (args, kwargs))
    if "generator" in traits(name)[0][len(args) :]:
        return operator(name, args)(*args, **kwargs | {"generator": torch.Generator().manual_seed(seed)})
    with torch.random.fork_rng([]):
        torch.default_generator.manual_seed(seed)
        return operator(name, args)(*args, **kwargs)


def compute(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Run a CPU kernel. Where a GPU's kernel would fail an assertion, return a meaningless result."""
    try:
        return operator(name, args)(*args, **kwargs)
    except (IndexError, RuntimeError) as error:
        if name.startswith("_assert_async"):
            _cuda.emulated_assertion()
            return None
        if not (CHECK_INDICES.match(name) and re.search("out of bounds|index out of range", str(error))):
            raise
    _cuda.emulated_assertion()
    args = mapped(
        lambda one: one * 0 if getattr(one, "dtype", None) in (torch.int, torch.long) else one, args
    )
    return operator(name, args)(*args, **kwargs)


def may_be_torn() -> bool:
    """Return whether the running kernel is for a joiner's early copy, which races on purpose (I14)."""
    caller = sys._getframe(1).f_back
    return caller is not None and caller.f_code.co_name == "read_device" and caller.f_locals["in_use"]


def run(name: str, /, *args: Any, **kwargs: Any) -> Any:
    """Emulate an operator's behavior on a GPU."""
    if is_queued_copy(name, args):  # torch's own code calls cudaMemcpyAsync, so the data arrives later.
        return torch.ops.aten.copy_.default.redispatch(_ORIGINAL, *args)
    leaves = leaves_of((*args, *kwargs.values()))
    device = device_of(name, leaves)
    launch = Launch(name, device)
    names, written, is_random = traits(name)
    with torch._C.DisableTorchFunction():
        if not may_be_torn():
            for argument, value in (*zip(names, args, strict=False), *kwargs.items()):
                launch.uses(value, writes=argument in written)
        if name in ("copy_", "_foreach_copy_"):
            launch.copies(*args[:2])
        launch.wait(counts=synchronizes(name, args))
        host_args, host_kwargs = mapped(on_host, (args, kwargs))
        if is_random:
            result = draw(name, launch.index, host_args, host_kwargs)
        else:
            result = compute(name, host_args, host_kwargs)
        given = dict(zip(map(id, leaves_of((*host_args, *host_kwargs.values()))), leaves, strict=True))

        def on_device(value: Any) -> Any:
            if not isinstance(value, torch.Tensor):
                return value
            out = given.get(id(value))
            if out is not None and out.shape == value.shape:
                return out
            out = torch.empty_like(value, device=device) if out is None else out.resize_(value.shape)
            launch.uses(out, writes=True)
            on_host(out).copy_(value)
            return out

        return mapped(on_device, result)


def lstm_cell(
    inputs: torch.Tensor, hidden: torch.Tensor, cell: torch.Tensor, *biases: Any
) -> tuple[Any, ...]:
    """Replace CUDA's fused cell, which has no CPU kernel, with operators that autograd can follow."""
    gates = inputs + hidden + sum(bias for bias in biases if bias is not None)
    write, keep, value, show = gates.chunk(4, 1)
    cell = keep.sigmoid() * cell + write.sigmoid() * value.tanh()
    return show.sigmoid() * cell.tanh(), cell, gates


def install() -> None:
    """Replace the kernel of each operator that has one for CUDA."""
    frames = torch._C._dynamo.eval_frame  # After a graph break, the compiler would trace the kernels' code.
    skip = frames._FrameAction.SKIP
    frames.set_code_exec_strategy(run.__code__, frames._FrameExecStrategy(skip, skip))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that kernels are replaced.
        for whole in {*torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"), "aten::copy_"}:
            space, _, name = whole.partition("::")
            if space == "aten" and name.partition(".")[0] not in NO_KERNELS:
                choice = name == "_fused_sdp_choice"  # Attention then uses plain operators.
                _library.impl(name, (lambda *_, **__: 0) if choice else partial(run, name), "CUDA")
        for key in ("CUDA", "AutogradCUDA"):
            _library.impl("_thnn_fused_lstm_cell", lstm_cell, key, allow_override=True)
    for fused in ("flash", "mem_efficient", "cudnn"):
        getattr(torch.backends.cuda, f"enable_{fused}_sdp")(False)
    torch.backends.cudnn.enabled = False
