"""Decide from a few values of a few batches whether two ranks read their data in the same order.

A hash of a batch would mistake random augmentation for another order. Each field of a batch is therefore
compared on its own, value by value. Labels, or tokens of which only some are masked, still show the order.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice, permutations
from operator import countOf, eq
from statistics import fmean
from typing import Any

import numpy as np
import torch

BATCHES = 8
"""The number of batches in a fingerprint."""
ALIKE = 0.6
"""The agreement in one field from which two fingerprints count as the same order."""
_FIELDS = 16
_VALUES = 32
_DEPTH = 4
DATASET = "dataset"
"""The beginning of the name of a field that comes from the dataset's tables."""
FLOATS = " (floats)"
"""The end of the name of a field of floating-point numbers."""

Fingerprint = dict[int, dict[str, bytes]]
"""For some positions of an epoch, each field of that batch, with a hash of one byte for some values."""


def record(fingerprint: Fingerprint, position: int, batch: object, samples: object = ()) -> None:
    """Add each of an epoch's first batches, and then four batches whenever the position doubles.

    For a batch of indices, `samples` is what the dataset holds at some of them.
    """
    if position % (1 << max(0, position.bit_length() - 3)):
        return
    fields = fingerprint[position] = {}
    with suppress(RuntimeError, TypeError):  # Sparse and nested tensors cannot be flattened.
        for name, values in chain(
            islice(sampled_fields(batch, "batch", _DEPTH), _FIELDS),
            islice(sampled_fields(samples, DATASET, _DEPTH), _FIELDS),
        ):
            key = name + FLOATS * any(isinstance(value, float | complex) for value in values)
            fields[key] = bytes(zlib.crc32(ascii(value).encode()) % 256 for value in values)
    if len(fingerprint) > BATCHES:
        del fingerprint[min(fingerprint)]


def _spread(value: Any, most: int) -> Any:
    if not isinstance(value, torch.Tensor | np.ndarray | np.generic):
        return value
    flat = value.reshape(-1)
    return flat[:: len(flat) // most | 1].tolist()  # An odd stride reaches all columns.


def sampled_fields(
    value: Any, name: str, depth: int, most: int = _VALUES, take: Callable[[Any, int], Any] = _spread
) -> Iterator[tuple[str, list[object]]]:
    """Yield the name of each field of a batch, with up to `most` of its values.

    `take(value, most)` turns an array into a list of such values, and returns anything else as it is.
    """
    value = take(value, most)
    items = value[:most] if isinstance(value, list | tuple) else [value]
    if items and all(isinstance(item, int | float | complex | str | bytes | np.generic) for item in items):
        yield name, [item.item() if isinstance(item, np.generic) else item for item in items]
    elif depth:
        parts = dict(enumerate(items)) if isinstance(value, list | tuple) else value
        parts = parts if isinstance(parts, Mapping) else getattr(value, "__dict__", {})
        for key in sorted(parts, key=str):
            yield from sampled_fields(parts[key], f"{name}[{key!r}]", depth - 1, most, take)


def differing_parts(scores: Mapping[str, float]) -> list[str]:
    """Return the parts of a batch in which no field agrees, given the result of `agreement`.

    A part is the dataset, or a container in the batch, such as the batch of one of two zipped streams. A
    container of floats may hold only the views of an augmentation, so it does not count.
    """
    parts: dict[str, list[str]] = {}
    for name in scores:
        parts.setdefault(DATASET if name.startswith(DATASET) else name.rpartition("[")[0] or name, []).append(
            name
        )
    return [
        part
        for part, names in parts.items()
        if all(scores[name] < ALIKE for name in names)
        and (part == DATASET or not all(name.endswith(FLOATS) for name in names))
    ]


def agreement(one: Fingerprint, other: Fingerprint) -> dict[str, float]:
    """Return Cohen's kappa for each field that varies: 1 for equal values, and about 0 for another order.

    The result is empty if nothing can be compared.
    """
    positions = one.keys() & other.keys()
    found = {}
    for name in {name for at in positions for name in one[at]}:
        pairs = [
            (one[at][name], other[at][name]) for at in positions if name in one[at] and name in other[at]
        ]
        if len(pairs) > 1:
            chance = fmean([_equal_share(a[0], b[1]) for a, b in permutations(pairs, 2)])
            if chance < 0.9:
                found[name] = (fmean([_equal_share(*pair) for pair in pairs]) - chance) / (1 - chance)
    return found


def _equal_share(one: bytes, other: bytes) -> float:
    return countOf(map(eq, one, other), True) / min(len(one), len(other))
