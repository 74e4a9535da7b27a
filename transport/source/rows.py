"""Describe compactly which bytes of a state's data make up a slice of a tensor, and gather those bytes.

In memory, a rectangular slice of a tensor (a box) consists of contiguous byte runs that have equal length and
regular strides. A source also uses this module to validate a client's request. This module uses no sockets.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

import numpy as np
import numpy.typing as npt

from transport.source.memory import Views

MAX_BYTES: Final = 16 << 20
"""The maximum number of bytes that one request may ask for, and the maximum size of one tensor slice."""
MAX_ITEMS: Final = 300
MAX_DIMS: Final = 64

Bytes = npt.NDArray[np.uint8]


@dataclass(frozen=True, slots=True)
class Rows:
    """A description of which bytes in memory belong to a slice of a tensor.

    A slice is usually not contiguous. For example, `matrix[:, :4]` has one short run of bytes in each row.
    Each run is `run` bytes long, and the first starts at byte `offset`. `dims` has a count and a stride in
    bytes for each dimension, outermost first.

    `skip` and `length` select a part of the slice. With the runs joined together, that part starts at byte
    `skip` and is `length` bytes long.
    """

    offset: int
    run: int
    skip: int
    length: int
    dims: tuple[tuple[int, int], ...] = ()

    @property
    def count(self) -> int:
        """Return the number of contiguous byte ranges (runs) that make up the tensor slice."""
        return math.prod(n for n, _ in self.dims)

    @property
    def end(self) -> int:
        """Return the offset just past the last byte of the tensor slice."""
        return self.offset + self.run + sum((n - 1) * distance for n, distance in self.dims)

    def part(self, start: int, end: int) -> Rows:
        """Return the description of a smaller range: bytes `start` to `end` of the selected data."""
        return replace(self, skip=self.skip + start, length=end - start)


def box_rows(
    base: int, itemsize: int, strides: Sequence[int], offset: Sequence[int], shape: Sequence[int]
) -> Rows:
    """Describe which bytes in memory belong to a slice of a tensor.

    The tensor's data starts at byte `base`. The slice's `offset` and `shape` and the tensor's `strides` are
    counted in elements.
    """
    start = base + itemsize * sum(o * s for o, s in zip(offset, strides, strict=True))
    run = itemsize
    dims: list[tuple[int, int]] = []
    for n, stride in zip(reversed(shape), reversed(strides), strict=True):
        if n == 1:
            continue
        if not dims and stride * itemsize == run:
            run *= n
        else:
            dims.append((n, stride * itemsize))
    return Rows(start, run, 0, itemsize * math.prod(shape), tuple(reversed(dims)))


def dump(items: Sequence[Rows]) -> str:
    """Encode descriptions of tensor slices (`Rows`) as text for a URL query."""
    return ";".join(
        ",".join(map(str, (r.offset, r.run, r.skip, r.length, *(n for dim in r.dims for n in dim))))
        for r in items
    )


def parse(text: str, size: int) -> list[Rows]:
    """Parse the text that `dump` produced; raise ValueError if it is invalid for data of `size` bytes."""
    items = []
    for part in text.split(";", MAX_ITEMS):
        numbers = [int(number) for number in part.split(",", 4 + 2 * MAX_DIMS)]
        if len(numbers) < 4 or len(numbers) % 2 or any(not 0 <= n < 1 << 62 for n in numbers):
            raise ValueError(
                "each tensor slice in a `rows` request must be a list of non-negative integers: "
                "offset, run, skip, length, and a count and a stride for each dimension"
            )
        offset, run, skip, length, *rest = numbers
        rows = Rows(offset, run, skip, length, tuple(zip(rest[::2], rest[1::2], strict=True)))
        if not length or not run or any(n < 1 for n, _ in rows.dims) or rows.end > size:
            raise ValueError(
                "a tensor slice in the `rows` request is empty or extends beyond the state's data"
            )
        if not skip + length <= run * rows.count <= MAX_BYTES:
            raise ValueError(
                "a tensor slice in the `rows` request has fewer bytes than requested, or is too large"
            )
        items.append(rows)
    if sum(rows.length for rows in items) > MAX_BYTES:
        raise ValueError(f"a request may ask for at most {MAX_BYTES} bytes")
    return items


def gather(items: Sequence[Rows], views: Views) -> bytes:
    """Copy the bytes of the given tensor slices into one contiguous buffer, and return it."""
    return b"".join(_gather(rows, _span(rows, views)) for rows in items)


def _gather(rows: Rows, span: Bytes) -> bytes:
    shape = [n for n, _ in rows.dims]
    distances = [distance for _, distance in rows.dims]
    box = np.lib.stride_tricks.as_strided(span, (*shape, rows.run), (*distances, 1))
    # Copy only the requested part of the outermost dimension.
    size = math.prod(box.shape[1:])
    first, last = rows.skip // size, -(-(rows.skip + rows.length) // size)
    start = rows.skip - first * size
    return box[first:last].tobytes()[start : start + rows.length]


def _span(rows: Rows, views: Views) -> Bytes:
    """Return all bytes from the start of a tensor slice to its end, including the gaps in between.

    The bytes are copied only if they lie in several separate buffers.
    """
    pieces = views(rows.offset, rows.end)
    first = next(pieces)
    if len(first) == rows.end - rows.offset:
        return np.frombuffer(first, np.uint8)
    return np.frombuffer(b"".join([bytes(first), *map(bytes, pieces)]), np.uint8)
