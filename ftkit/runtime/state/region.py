"""Weak references to the memory of tensors.

A weak reference does not stop the script from freeing a tensor. A background thread can safely read the
memory through the reference. If the script has freed that memory, the read raises `OSError` instead of
crashing.
"""

from __future__ import annotations

import errno
import os
import weakref
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
import torch

from ftkit.runtime.state.host_copy import HostCopy
from transport.near import read_process
from transport.state.staging import PIECE, read_device
from transport.state.tensors import is_gapless, num_elements_spanned

MIN_BYTES = 1 << 16
"""Tensors with fewer bytes than this are not tracked.

Their checksums are not cached, but computed whenever they are needed.
"""

_SAMPLES = 64


def new_buffer(nbytes: int) -> memoryview:
    """Allocate a buffer without writing to it.

    A `bytearray` is filled with zeros while its thread holds the GIL. For 8 MiB, that would stop the training
    thread for several milliseconds.
    """
    return np.empty(nbytes, np.uint8).data


@dataclass(frozen=True, slots=True, eq=False)
class Region:
    """The bytes that one tensor occupies in its storage."""

    storage: weakref.ref[torch.UntypedStorage]
    device: torch.device
    offset: int
    address: int
    nbytes: int

    @classmethod
    def of(cls, tensor: torch.Tensor) -> Region | None:
        """Return a weak reference to the memory that a dense tensor occupies.

        The result is None if the tensor is smaller than `MIN_BYTES`, or has gaps between its elements, as
        `tensor[::2]` does.
        """
        if tensor.nbytes < MIN_BYTES or not is_gapless(tensor.shape, tensor.stride()):
            return None
        size = tensor.dtype.itemsize
        nbytes = num_elements_spanned(tensor.shape, tensor.stride()) * size
        storage, offset = weakref.ref(tensor.untyped_storage()), int(tensor.storage_offset()) * size
        return cls(storage, tensor.device, offset, tensor.data_ptr(), nbytes) if nbytes >= MIN_BYTES else None

    @property
    def key(self) -> tuple[torch.device, int, int]:
        """A value that is equal for all tensors with the same memory, such as tied weights."""
        return self.device, self.address, self.nbytes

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

    def sample(self) -> HostCopy:
        """Start to copy about 64 bytes, taken at even intervals across the tensor.

        Comparing two samples is a cheap way to guess whether the tensor has changed. Call this method on the
        training thread.
        """
        memory = self.memory()
        return HostCopy(torch.empty(0) if memory is None else memory[:: self.nbytes // _SAMPLES | 1])

    def read(self, low: int, high: int, buffer: memoryview | None = None) -> Iterator[memoryview]:
        """Read the bytes from offset `low` to offset `high`, and yield them in consecutive parts.

        Each part is a copy, which the next part may overwrite. Any thread may call this method. It raises
        `OSError` if the memory no longer exists.
        """
        storage = self._storage()  # this reference keeps the storage alive
        memory = None if self.device.type == "cpu" else self.memory()
        if storage is None:
            raise OSError(errno.EFAULT, "the tensor no longer exists")
        if memory is not None:
            yield from read_device(memory, low, high, in_use=True)
            return
        if buffer is None:
            buffer = new_buffer(min(PIECE, high - low))
        for at in range(low, high, len(buffer) or 1):
            piece = buffer[: high - at]
            # The kernel does the copy, so a storage that the script resizes gives an error and no crash.
            if read_process(os.getpid(), [piece], [(self.address + at, len(piece))]) != len(piece):
                raise OSError(errno.EFAULT, "the tensor's memory was freed")
            yield piece
