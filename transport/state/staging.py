"""Move bytes between a device and host memory that sockets can read and write.

Both directions use a few pinned buffers, so the extra memory does not grow with the state. The thread that
sends or receives a piece also copies it: the copy takes a small part of its time, and several threads work in
parallel. This module sees tensors only as flat uint8 memory, and is not used for CPU tensors.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from typing import Final

import torch

from transport.state.tensors import memory_view

PIECE: Final = 8 << 20
RING: Final = 16
"""The number of buffers in a ring: one per stream of a fetch, and a few for chunks awaiting a checksum."""
PATIENCE_S: Final = 0.1
"""How long to wait for a buffer when all are held by chunks that are incomplete or unverified."""


def on_device(memory: torch.Tensor) -> bool:
    """Return True if sockets cannot read and write this memory."""
    return memory.device.type != "cpu"


def host_buffer(nbytes: int) -> torch.Tensor:
    """Allocate a host buffer for copies to or from a device. It is pinned if CUDA is available."""
    return torch.empty(nbytes, dtype=torch.uint8, device="cpu", pin_memory=torch.cuda.is_available())


def wait_for_device(device: torch.device) -> None:
    """Wait until the work that is queued on the device's current stream has completed."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
    elif device.type != "cpu":
        torch.accelerator.synchronize(device)


def read_device(memory: torch.Tensor, low: int, high: int) -> Iterator[memoryview]:
    """Yield bytes `low` to `high` of device memory. Each piece is valid until the next is requested."""
    buffer = host_buffer(min(PIECE, high - low))
    for start in range(low, high, PIECE):
        piece = memory[start : min(high, start + PIECE)]
        yield memory_view(buffer[: len(piece)].copy_(piece))


class Ring:
    """The host buffers through which the chunks of one fetch reach a device. The class is thread safe.

    A chunk holds a buffer from its first byte until it is verified and copied. If all buffers are in use,
    their chunks may be waiting for bytes or checksums from the very stream that needs a buffer. That stream
    therefore gets an extra buffer after a short wait.
    """

    def __init__(self, nbytes: int) -> None:
        self._nbytes = nbytes
        self._changed = threading.Condition()
        self._copying = threading.Lock()
        self._held: dict[int, torch.Tensor] = {}
        self._free: list[torch.Tensor] = []
        self.num_buffers = 0

    def buffer(self, chunk: int) -> torch.Tensor:
        """Return the buffer of a chunk, which the chunk keeps until `leave`."""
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
        """Copy parts of a chunk's buffer to their destinations, and release the buffer."""
        buffer = self._held[chunk]
        with self._copying:
            for memory, at in places:
                memory.copy_(buffer[at : at + memory.numel()])
        with self._changed:
            self._free.append(self._held.pop(chunk))
            self._changed.notify_all()

    def close(self) -> None:
        """Wait until no copy is in progress."""
        with self._copying:
            pass
