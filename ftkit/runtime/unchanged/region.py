"""Refer to a tensor's memory without keeping it alive, and read it while the script may change or free it."""

from __future__ import annotations

import errno
import os
import weakref
from collections.abc import Iterator
from dataclasses import dataclass

import torch

from transport.near import read_process
from transport.state.staging import PIECE, read_device
from transport.state.tensors import is_gapless, num_elements_spanned

MIN_BYTES = 1 << 16
"""The size below which a tensor is simply read whenever its checksum is needed."""

_SAMPLES = 64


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
        """Return the memory of a plain tensor, or None if the tensor is small or has gaps."""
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
        """Return the memory as a flat uint8 tensor, or None if it no longer exists."""
        storage = self._storage()
        if storage is None:
            return None
        empty = torch.empty(0, dtype=torch.uint8, device=self.device)
        return empty.set_(storage, self.offset, (self.nbytes,), (1,))

    def sample(self) -> bytes:
        """Return a few bytes from all over the memory. Call this on the training thread."""
        memory = self.memory()
        return b"" if memory is None else bytes(memory[:: self.nbytes // _SAMPLES | 1].tolist())

    def read(self, low: int, high: int, buffer: memoryview | None = None) -> Iterator[memoryview]:
        """Yield copies of bytes `low` to `high`, each of which is valid until the next is requested.

        Any thread may call this method. Raise `OSError` if the memory no longer exists.
        """
        storage = self._storage()  # this reference keeps the storage alive
        memory = None if self.device.type == "cpu" else self.memory()
        if storage is None:
            raise OSError(errno.EFAULT, "the tensor no longer exists")
        if memory is not None:
            yield from read_device(memory, low, high)
            return
        if buffer is None:
            buffer = memoryview(bytearray(min(PIECE, high - low)))
        for at in range(low, high, len(buffer) or 1):
            piece = buffer[: high - at]
            # The kernel does the copy, so a storage that the script resizes gives an error and no crash.
            if read_process(os.getpid(), [piece], [(self.address + at, len(piece))]) != len(piece):
                raise OSError(errno.EFAULT, "the tensor's memory was freed")
            yield piece
