"""Compute which slices of a sharded tensor are needed to assemble a differently sharded one.

This module only does geometry. A box is a rectangular slice of a global tensor, given by an offset and a
shape, such as the shard that one rank holds.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import msgspec


class Box(msgspec.Struct, frozen=True, gc=False):
    """A rectangular slice of a tensor."""

    offset: tuple[int, ...]
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        """Return the number of elements."""
        return math.prod(self.shape)

    def within(self, outer: Box) -> tuple[slice, ...]:
        """Return the index that selects this box from a shard, in the shard's own coordinates.

        `outer` is the part of the global tensor that the shard holds, and must enclose this box. For example,
        global rows 6:8 are rows 2:4 of a shard that starts at row 4.
        """
        return tuple(
            slice(a - b, a - b + n) for a, b, n in zip(self.offset, outer.offset, self.shape, strict=True)
        )


def intersect(a: Box, b: Box) -> Box | None:
    """Return the intersection of two boxes, or None if it is empty."""
    offset = tuple(map(max, a.offset, b.offset))
    ends = (min(x + n, y + m) for x, n, y, m in zip(a.offset, a.shape, b.offset, b.shape, strict=True))
    shape = tuple(end - start for start, end in zip(offset, ends, strict=True))
    return Box(offset, shape) if all(n > 0 for n in shape) else None


def cover(wanted: Box, held: Sequence[Box], prefer: int) -> list[tuple[int, Box]] | None:
    """Work out how to assemble the tensor slice `wanted` from the tensor slices in `held`.

    Return a list of pairs. Each pair has an index into `held` and the part to take from that slice. Return
    None if the held slices leave a gap or partly overlap.

    If several held slices are identical, `prefer` gives the index at which the search for one starts. Ranks
    that pass different values thus spread their requests over different sources.
    """
    if not wanted.size:
        return []
    parts: list[tuple[int, Box]] = []
    seen: set[Box] = set()
    for turn in range(len(held)):
        index = (prefer + turn) % len(held)
        part = intersect(wanted, held[index])
        if part is None or held[index] in seen:
            continue
        seen.add(held[index])
        parts.append((index, part))
    return parts if sum(part.size for _, part in parts) == wanted.size else None


def pieces(box: Box, limit: int) -> Iterator[Box]:
    """Split a tensor slice into smaller slices of at most `limit` elements each.

    The outermost dimensions are split first.
    """
    if box.size <= limit:
        yield box
        return
    dim = next(i for i, n in enumerate(box.shape) if n > 1)
    step = max(1, limit // (box.size // box.shape[dim]))
    for start in range(0, box.shape[dim], step):
        offset = list(box.offset)
        shape = list(box.shape)
        offset[dim] += start
        shape[dim] = min(step, box.shape[dim] - start)
        yield from pieces(Box(tuple(offset), tuple(shape)), limit)
