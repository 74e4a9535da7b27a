"""Turn a record with named fields into integers for a MAX all-reduce, and back.

A field whose name begins with `min_` travels negated, so the all-reduce yields its minimum. A value that is
sent as both `max_x` and `min_x` therefore shows whether the ranks agree on it. A flag becomes an "or".
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from operator import mul
from typing import NamedTuple, TypeVar

R = TypeVar("R", bound=NamedTuple)


@cache
def _signs(names: tuple[str, ...]) -> tuple[int, ...]:
    return tuple(-1 if name.startswith("min_") else 1 for name in names)


def pack(record: NamedTuple) -> list[int]:
    """Return the integers of a record, in the order of its fields."""
    return list(map(mul, record, _signs(record._fields)))


def unpack(kind: type[R], numbers: Sequence[int]) -> R:
    """Return the record at the start of `numbers`, which is the all-reduced result of `pack`."""
    return tuple.__new__(kind, map(mul, numbers, _signs(kind._fields)))
