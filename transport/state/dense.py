"""Convert between the layout in which a state is sent and the layout of a safetensors file.

A state is sent in its memory layout: tied tensors share one block of bytes, and a transposed tensor keeps its
strides. The safetensors format supports neither shared memory nor strides, so a file stores each tensor
separately and in row-major order. This module calls the file layout "dense".
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import numpy as np
import numpy.typing as npt

from transport.errors import MalformedState
from transport.state.dtypes import ITEMSIZES
from transport.state.manifest import Block, Manifest, TensorEntry, blocks_of
from transport.state.tensors import is_gapless

Read = Callable[[int, int], Iterable[memoryview]]
"""A function that yields a state's bytes from a start offset to an end offset.

The offsets refer to the bytes as they are sent, not as they are stored in a file.
"""


def is_dense(manifest: Manifest) -> bool:
    """Return whether the state's bytes can be written to a safetensors file without rearranging them.

    That is the case if all tensors are in row-major order and none of them share memory.
    """
    return sorted(entry.block for entry in manifest.tensors) == list(range(len(manifest.blocks))) and all(
        entry.stride is None and entry.nbytes == manifest.blocks[entry.block].nbytes
        for entry in manifest.tensors
    )


def places(manifest: Manifest) -> list[tuple[TensorEntry, Block]]:
    """Work out where each tensor is stored in a safetensors file.

    Return pairs of a tensor's description and its byte range, in file order. The offsets count from the end
    of the file's header.
    """
    if is_dense(manifest):
        return [(e, manifest.blocks[e.block]) for e in sorted(manifest.tensors, key=lambda e: e.block)]
    # The widest elements come first, which aligns every tensor.
    entries = sorted(manifest.tensors, key=lambda entry: (-ITEMSIZES[entry.dtype], entry.name))
    return list(zip(entries, blocks_of([entry.nbytes for entry in entries]), strict=True))


def dense_size(manifest: Manifest) -> int:
    """Return the number of bytes in the data section of the file."""
    return sum(entry.nbytes for entry in manifest.tensors)


def read_dense(manifest: Manifest, read: Read, start: int, end: int) -> Iterator[memoryview]:
    """Yield bytes `start` to `end` of the tensor data, as a safetensors file would store them.

    Contiguous tensors are read without a copy. Other tensors are copied into row-major order, one at a time.
    """
    for entry, place in places(manifest):
        low, high = max(start - place.offset, 0), min(end - place.offset, place.nbytes)
        if low >= high:
            continue
        first = manifest.blocks[entry.block].offset + entry.offset
        if entry.stride is None:
            yield from read(first + low, first + high)
            continue
        span = bytearray()
        for view in read(first, first + entry.nbytes_spanned):
            span += view
        yield _elements(entry, span, 0).flatten().view(np.uint8).data[low:high]


def from_dense(manifest: Manifest, content: memoryview) -> memoryview:
    """Rearrange the tensor data of a safetensors file into the layout that `manifest` describes.

    The file stores every tensor separately and in row-major order. In the result, tied tensors share their
    bytes again, and transposed tensors have their original strides.
    """
    if manifest.size > len(content):
        raise MalformedState("the file contains less tensor data than its manifest describes")
    data = bytearray(manifest.size)
    for entry, place in places(manifest):
        if place.nbytes and is_gapless(entry.shape, entry.strides):  # The gapless tensors cover every block.
            target = _elements(entry, data, manifest.blocks[entry.block].offset + entry.offset)
            target[...] = np.frombuffer(content, target.dtype, target.size, place.offset).reshape(
                target.shape
            )
    return memoryview(data)


def _elements(entry: TensorEntry, data: bytearray, offset: int) -> npt.NDArray[np.generic]:
    """Return a numpy view of one tensor within the buffer `data`.

    The view treats each element as raw bits, so it works for dtypes that numpy lacks. Dimensions of size one
    are left out.
    """
    size = ITEMSIZES[entry.dtype]
    dims = [(n, stride * size) for n, stride in zip(entry.shape, entry.strides, strict=True) if n != 1]
    kind = np.dtype(f"u{size}" if size <= 8 else f"V{size}")
    return np.ndarray([n for n, _ in dims], kind, data, offset, [stride for _, stride in dims])
