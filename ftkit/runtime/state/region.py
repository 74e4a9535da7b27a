"""Weak references to the memory of tensors.

A weak reference does not stop the script from freeing a tensor. A background thread can safely read the
memory through the reference, even if the script frees that memory meanwhile.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import numpy as np
import torch

from transport.near import read_process
from transport.state.staging import PIECE, read_device
from transport.state.tensors import memory_view

MIN_BYTES = 1 << 16
"""The size in bytes from which a tensor counts as large."""


@dataclass(frozen=True, slots=True, eq=False)
class Region:
    """The bytes that one tensor occupies in its storage."""

    storage: weakref.ref[torch.UntypedStorage]
    device: torch.device
    offset: int
    address: int
    nbytes: int

    @classmethod
    def of(cls, memory: torch.Tensor) -> Region:
        """Return a weak reference to the memory of a flat uint8 tensor."""
        storage = weakref.ref(memory.untyped_storage())
        offset = int(memory.storage_offset())
        return cls(storage, memory.device, offset, memory.data_ptr(), len(memory))

    def _storage(self) -> torch.UntypedStorage | None:
        storage = self.storage()
        if storage is None or storage.data_ptr() + self.offset != self.address:
            return None
        return storage if self.offset + self.nbytes <= storage.nbytes() else None

    @property
    def exists(self) -> bool:
        """Whether the storage has been neither freed nor moved."""
        return self._storage() is not None

    def memory(self) -> torch.Tensor | None:
        """Return this region's bytes as a flat uint8 tensor, or None if the storage was freed or moved."""
        storage = self._storage()
        if storage is None:
            return None
        empty = torch.empty(0, dtype=torch.uint8, device=self.device)
        return empty.set_(storage, self.offset, (self.nbytes,), (1,))

    @property
    def is_cpu(self) -> bool:
        """Whether the transport may use `view`."""
        return self.device.type == "cpu"

    def view(self, low: int, high: int) -> memoryview:
        """Return the bytes of `read` without a copy. Only the kernel may read them, which cannot crash."""
        memory = self.memory()
        return np.zeros(high - low, np.uint8).data if memory is None else memory_view(memory[low:high])

    def read(self, low: int, high: int) -> Iterator[memoryview]:
        """Read the bytes from offset `low` to offset `high`, and yield them in consecutive parts.

        Each part is a copy, which the next part may overwrite. Any thread may call this method. Memory that
        no longer exists reads as zeros, because a script may replace its tensors in every step.

        Raises:
            OSError: the memory exists, but the system does not let this process read it safely.
        """
        memory = self.memory()  # This reference keeps the storage alive.
        if memory is not None and not self.is_cpu:
            yield from read_device(memory, low, high, in_use=True)
            return
        buffer = np.empty(min(PIECE, high - low), np.uint8)  # A bytearray would be zeroed under the GIL.
        for at in range(low, high, PIECE):
            piece = buffer[: high - at]
            done = 0
            if memory is not None:
                done = _read_own(self.address + at, piece.data)
            if done < len(piece) and self.exists:
                raise OSError("could not read a tensor, neither with process_vm_readv nor in /proc/self/mem")
            piece[done:] = 0
            yield piece.data


def _read_own(address: int, into: memoryview) -> int:
    """Copy this process's memory at `address`, and return the number of bytes that could be read.

    The kernel does the copy, so a storage that the script resizes causes no crash.
    """
    with suppress(OSError):  # A container may deny this system call.
        return read_process(os.getpid(), [into], [(address, len(into))])
    with suppress(OSError), open("/proc/self/mem", "rb", buffering=0) as file:
        return os.preadv(file.fileno(), [into], address)
    return 0
