"""Encode a state as bytes without copying its tensors, and convert it to and from a safetensors file.

`encode` copies only tensors that have gaps between their elements. `Encoded.views` yields any byte range of
the encoded state directly from the tensors' memory. A file stores each tensor separately and in row-major
order; see `dense.py`. This module uses no sockets.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from functools import cached_property
from itertools import chain
from pathlib import Path
from typing import Any, Final

import msgspec
import torch

from transport.errors import MalformedState
from transport.state.dense import dense_size, from_dense, is_dense, places, read_dense
from transport.state.destination import Destination
from transport.state.dtypes import ITEMSIZES, in_file
from transport.state.layout import lay_out
from transport.state.manifest import (
    DEFAULT_CHUNK,
    MAX_MANIFEST,
    Manifest,
    describe,
    find,
    parse,
    slices,
)
from transport.state.staging import PIECE, on_device, read_device, read_together
from transport.state.tensors import memory_of, memory_view
from transport.state.tree import flatten

PAGE: Final = 4096
"""The page size in bytes. The header is padded so that the data section is page-aligned."""

MANIFEST_KEY: Final = "ftkit.manifest"
"""The safetensors metadata key under which this package describes the saved state.

The description (the manifest) is stored in the header's `__metadata__`. `decode` needs it to rebuild the
dicts and lists around the tensors.
"""
CONVERTED_KEY: Final = "ftkit.manifest.converted"
"""The metadata key that is used instead of `MANIFEST_KEY` for a file with rearranged tensors.

Safetensors cannot store tied or non-contiguous tensors as they lie in memory, so they are rearranged. Earlier
releases do not know this key. They reject such a file instead of misreading it.
"""


class Encoded:
    """A state that is ready to be sent or written to a file.

    It consists of a description of the state (the manifest) and the bytes of the tensors. Those bytes are not
    copies. The object is therefore valid only until the original tensors change.
    """

    def __init__(self, manifest: Manifest, memories: list[torch.Tensor]) -> None:
        """`memories` has a contiguous tensor of any dtype for each block of the state."""
        self.manifest = manifest
        self.blocks = memories
        self.devices = {memory.device for memory in memories}
        self.on_cpu = not any(map(on_device, memories))

    @cached_property
    def memories(self) -> list[torch.Tensor]:
        """The memory of each block (usually one tensor) of the state, as a flat uint8 tensor."""
        return list(map(memory_of, self.blocks))

    @cached_property
    def _views(self) -> list[memoryview]:
        return list(map(memory_view, self.blocks))

    @property
    def size(self) -> int:
        """Return the size of the data section in bytes."""
        return self.manifest.size

    @cached_property
    def header(self) -> bytes:
        """Return the header of the safetensors file: length, JSON and padding."""
        return file_header(self.manifest)

    def views(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield bytes `start` to `end` of the encoded tensor data as memoryviews, in order.

        Device memory is copied to the host in pieces. Each piece is valid only until the same thread requests
        the next piece.
        """
        if self.on_cpu:
            yield from slices(self.manifest.blocks, self._views, start, end)
            return
        for at in range(start, end, PIECE):
            yield from read_together(self.tensors(at, min(end, at + PIECE)))

    def views_in_use(self, start: int, end: int) -> Iterator[memoryview]:
        """Do what `views` does, without waiting for the kernels that training has queued."""
        for memory in self.tensors(start, end):
            if on_device(memory):
                yield from read_device(memory, 0, len(memory), in_use=True)
            else:
                yield memory_view(memory)

    def tensors(self, start: int, end: int) -> list[torch.Tensor]:
        """Return bytes `start` to `end` of the encoded tensor data as flat uint8 tensors, without a copy."""
        return [
            self.memories[number][low:high] for number, low, high in find(self.manifest.blocks, start, end)
        ]

    def tobytes(self) -> bytes:
        """Return a copy of the whole file."""
        return b"".join((self.header, *map(bytes, self._file_data())))

    def write(self, path: str | Path) -> None:
        """Write the safetensors file."""
        with open(path, "wb") as file:
            file.writelines(chain([self.header], self._file_data()))

    def _file_data(self) -> Iterator[memoryview]:
        return read_dense(self.manifest, self.views, 0, dense_size(self.manifest))


@torch.no_grad()
def encode(state: object, *, version: str = "", chunk_bytes: int = DEFAULT_CHUNK) -> Encoded:
    """Prepare a state for sending or for writing to a file, without copying its tensors.

    The state may consist of nested dicts, lists, tensors, numbers, strings and similar values. Equal states
    give equal bytes. For a value that cannot be encoded, raise `UnsupportedState` (a TypeError) with the
    value's path in the state.
    """
    tree, leaves = flatten(state)
    blocks, memories, tensors = lay_out(leaves)
    return Encoded(describe(version, chunk_bytes, blocks, tensors, tree), memories)


def file_header(manifest: Manifest) -> bytes:
    """Return the safetensors header (length, JSON and padding) for the state that `manifest` describes."""
    if manifest.file_header is not None:
        given = manifest.file_header.encode()
        return len(given).to_bytes(8, "little") + given
    key = MANIFEST_KEY if is_dense(manifest) else CONVERTED_KEY
    tensors = ((entry.name, entry.dtype, entry.shape) for entry, _ in places(manifest))
    return safetensors_header(tensors, {key: msgspec.json.encode(manifest).decode()})


class _HeaderEntry(msgspec.Struct, gc=False):
    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


def safetensors_header(
    tensors: Iterable[tuple[str, str, tuple[int, ...]]], metadata: dict[str, str] | None = None
) -> bytes:
    """Return the header of a safetensors file, given each tensor's name, dtype and shape in file order."""
    header: dict[str, Any] = {"__metadata__": {"format": "pt", **(metadata or {})}}
    end = 0
    for name, dtype, shape in tensors:
        nbytes = math.prod(shape) * ITEMSIZES[dtype]
        header[name] = _HeaderEntry(*in_file(dtype, shape), (end, end + nbytes))
        end += nbytes
    text = msgspec.json.encode(header)
    text += b" " * (-(len(text) + 8) % PAGE)
    return len(text).to_bytes(8, "little") + text


def decode(data: bytes | bytearray | memoryview, into: object = None) -> object:
    """Rebuild the state from a safetensors file that `encode` made, reusing the tensors in `into`.

    Raise `MalformedState` if the file was not made by `encode`, or if its header or length is invalid.
    """
    raw = memoryview(data).cast("B")
    length = int.from_bytes(raw[:8], "little")
    if len(raw) < 8 or length > min(len(raw) - 8, MAX_MANIFEST):
        raise MalformedState("the file is shorter than its header says, or its header is too long")
    try:
        header = msgspec.json.decode(raw[8 : 8 + length], type=dict[str, dict[str, Any]])
        is_converted = CONVERTED_KEY in header["__metadata__"]
        text = header["__metadata__"][CONVERTED_KEY if is_converted else MANIFEST_KEY].encode()
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError, KeyError, AttributeError) as error:
        raise MalformedState("the file does not hold a state written by this package") from error
    manifest = parse(text)
    content = raw[8 + length :]
    size = dense_size(manifest) if is_converted else manifest.size
    if len(content) != size:
        raise MalformedState(
            f"the file holds {len(content)} bytes of tensor data, but its header describes {size} bytes"
        )
    if is_converted:
        content = from_dense(manifest, content)
    destination = Destination(manifest, into)
    try:
        for start in range(0, manifest.size, manifest.chunk):
            at, end = start, min(manifest.size, start + manifest.chunk)
            for view in destination.views(start, end):
                view[:] = content[at : at + len(view)]
                at += len(view)
            destination.accept(start, end)
        return destination.result()
    finally:
        destination.close()
