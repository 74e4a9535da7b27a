"""Copy bytes between device memory and host buffers that sockets can read and write.

Both directions use a few pinned buffers, so the extra memory does not grow with the size of the state. There
is no separate copying thread: the thread that sends or receives a piece also copies it. Copying is fast
compared with the network transfer, and several such threads run in parallel. This module handles only flat
uint8 tensors, and is not used for CPU tensors.
"""

from __future__ import annotations

import ctypes
import functools
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Final

import torch

from transport.state.tensors import memory_view

PIECE: Final = 8 << 20
RING: Final = 16
"""The soft limit on the number of host buffers for one download to a GPU.

Each connection needs one buffer for the chunk that it is receiving. A few more buffers hold received chunks
that are waiting for their checksums.
"""
PATIENCE_S: Final = 0.1
"""The number of seconds to wait for a free host buffer before allocating an extra one."""
_RELAXED: Final = 2
"""The value of `cudaStreamCaptureModeRelaxed`."""


def on_device(memory: torch.Tensor) -> bool:
    """Return True if the tensor is not on the CPU, so that sockets cannot access its memory directly."""
    return not memory.is_cpu


def host_buffer(nbytes: int) -> torch.Tensor:
    """Allocate a host buffer for copies to or from a device. It is pinned if CUDA is available."""
    return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=torch.cuda.is_available())


def wait_for_device(device: torch.device) -> None:
    """Wait until the work that is queued on the device's current stream has completed."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
    elif device.type != "cpu":
        torch.accelerator.synchronize(device)


@functools.cache
def _copy_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the CUDA stream on which background threads copy from or to `device`.

    torch hands out the streams of a small pool in turn, so a copy could end up behind an all-reduce. By
    default, NCCL's process groups do not use the pool of high priority.
    """
    return torch.cuda.Stream(device, priority=-1)  # type: ignore[no-untyped-call]


@contextmanager
def beside_training(device: torch.device, *, own_stream: bool = True) -> Iterator[None]:
    """Let a background thread use `device` in a `with` block without disturbing the training thread.

    With `own_stream`, the block's work does not wait for the kernels that training has queued.
    """
    if device.type != "cuda":
        yield
        return
    # By default, an allocation or a wait on any thread invalidates a CUDA graph that the script is capturing.
    # torch cannot exempt a thread, but it makes the CUDA runtime's functions visible. ROCm lacks this one.
    exchange = getattr(ctypes.CDLL(None), "cudaThreadExchangeStreamCaptureMode", lambda mode: None)
    mode = ctypes.c_int(_RELAXED)
    # A new thread starts on GPU 0. Without `torch.cuda.device`, leaving the block would select that GPU's
    # stream again, which creates a CUDA context there.
    with torch.cuda.device(device), torch.cuda.stream(_copy_stream(device) if own_stream else None):
        exchange(ctypes.byref(mode))
        try:
            yield
        finally:
            exchange(ctypes.byref(mode))


def read_device(memory: torch.Tensor, low: int, high: int, *, in_use: bool = False) -> Iterator[memoryview]:
    """Copy bytes `low` to `high` of a device tensor to the CPU, and yield them piece by piece.

    All pieces use the same buffer. Requesting the next piece overwrites the previous one.

    `in_use` means that training continues meanwhile. The copies then do not wait for its kernels.
    """
    buffer = None
    for start in range(low, high, PIECE):
        piece = memory[start : min(high, start + PIECE)]
        with beside_training(memory.device) if in_use else nullcontext():
            buffer = host_buffer(len(piece)) if buffer is None else buffer[: len(piece)]
            buffer.copy_(piece)
        yield memory_view(buffer)


def read_together(memories: Sequence[torch.Tensor]) -> list[memoryview]:
    """Return the bytes of tensors with at most `PIECE` bytes in total. The host waits once per device."""
    devices = {memory.device for memory in memories if on_device(memory)}
    if not devices:
        return list(map(memory_view, memories))
    sizes = [memory.numel() for memory in memories]
    buffer = host_buffer(sum(sizes))
    for place, memory in zip(buffer.split_with_sizes(sizes), memories, strict=True):
        place.copy_(memory, non_blocking=True)
    for device in devices:
        wait_for_device(device)
    return [memory_view(buffer)]


def read_memory(memory: torch.Tensor, low: int, high: int) -> Iterator[memoryview]:
    """Yield bytes `low` to `high` of a tensor on any device. Only device memory is copied."""
    return read_device(memory, low, high) if on_device(memory) else iter([memory_view(memory)[low:high]])


class Ring:
    """A thread-safe pool of CPU buffers for data on its way from a socket to a GPU.

    Each chunk of a download is received into one buffer. The buffer is released when the chunk has been
    verified and copied to the device.

    If no buffer is free, the pool waits briefly and then allocates an extra one. Waiting indefinitely could
    deadlock: the chunks that occupy the buffers may be waiting for data from the blocked thread.
    """

    def __init__(self, nbytes: int, *, in_use: bool = False) -> None:
        """`in_use` means that training continues meanwhile. The copies then do not wait for its kernels."""
        self._in_use = in_use
        self._nbytes = nbytes
        self._changed = threading.Condition()
        self._copying = threading.Lock()
        self._held: dict[int, torch.Tensor] = {}
        self._free: list[torch.Tensor] = []
        self.num_buffers = 0

    def buffer(self, chunk: int) -> torch.Tensor:
        """Return the host buffer for a chunk. The buffer stays reserved until `leave` is called."""
        with self._changed:
            self._changed.wait_for(
                lambda: chunk in self._held or self._free or self.num_buffers < RING, PATIENCE_S
            )
            if chunk not in self._held:
                if not self._free:
                    self._free.append(host_buffer(self._nbytes))
                    self.num_buffers += 1
                self._held[chunk] = self._free.pop()
            return self._held[chunk]

    def leave(self, chunk: int, places: Sequence[tuple[torch.Tensor, int]]) -> None:
        """Copy a received chunk from its CPU buffer to the device, and release the buffer.

        `places` lists pairs of a tensor to fill and the offset of that tensor's bytes in the buffer.
        """
        buffer = self._held[chunk]
        for device in {memory.device for memory, _ in places}:
            with self._copying, beside_training(device) if self._in_use else nullcontext():
                for memory, at in places:
                    if memory.device == device:
                        memory.copy_(buffer[at : at + memory.numel()], non_blocking=True)
                wait_for_device(device)
        with self._changed:
            self._free.append(self._held.pop(chunk))
            self._changed.notify_all()

    def close(self) -> None:
        """Wait until no copy is in progress."""
        with self._copying:
            pass
