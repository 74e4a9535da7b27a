"""Decide from readings of the ranks' loaders whether they have common data or their own shares.

Data is *common* if all ranks read the same batches once their random generators are equal. ftkit then divides
it. A *share* is what a script has chosen for one rank, and ftkit leaves it whole. This module is pure.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum
from typing import NamedTuple

import msgspec


class DataKind(Enum):
    """What the ranks of a group read."""

    COMMON = "common"
    SHARES = "shares"
    UNKNOWN = "unknown"


class DataVerdict(NamedTuple):
    """A kind of data with its evidence."""

    kind: DataKind
    evidence: str
    may_differ: bool = False
    """Whether the ranks' own seeds may choose other samples of the common data, and not only their order."""


class Reading(msgspec.Struct, frozen=True):
    """What one rank has seen of its loader."""

    fields: dict[str, list[int]] = {}
    """For each field of a few batches, a hash of each row."""
    length: int | None = None
    """The declared number of batches."""
    order: int = 0
    """A hash of the sampler's indices, or 0 for a stream."""
    lowest: frozenset[int] = frozenset()
    """The lowest of these indices, which show whether two orders have the same samples."""
    num_needed: int = 0
    """How many such samplers have as many indices as the dataset has samples, or 0 if no number does."""
    has_failed: bool = False
    error: str = ""
    """The first exception that loading has raised, if no values were read."""


_SAME = "the ranks read the same batches"


def judge(read: Callable[[bool], Sequence[Reading]]) -> DataVerdict | None:
    """Return the verdict on a loader that can be read repeatedly, or None if it cannot be read yet.

    `read` returns a new reading of each rank. Its argument says whether the ranks use equal seeds for it.
    """
    own = read(False)
    if any(one.has_failed for one in own):
        return None
    if len({one.length for one in own}) > 1:
        return DataVerdict(DataKind.SHARES, "the ranks' loaders have different lengths")
    if own[0].fields and all(one == own[0] for one in own):
        return DataVerdict(DataKind.COMMON, _SAME)
    seeded = read(True)
    if len({one.order for one in seeded}) > 1:
        if seeded[0].num_needed == 1:
            return DataVerdict(
                DataKind.UNKNOWN, "each rank's sampler is as long as the dataset, but their orders differ"
            )
        return DataVerdict(DataKind.SHARES, "the ranks' samplers yield different indices")
    if not all(one.fields for one in seeded):
        causes = (f"loading its batches has raised {one.error}" for one in seeded if one.error)
        return DataVerdict(
            DataKind.UNKNOWN, next(causes, "no values of its batches could be loaded and compared")
        )
    if any(one.fields != seeded[0].fields for one in seeded):
        verdict = _judge_samples(seeded, read(True))
        if verdict.kind is not DataKind.COMMON:
            return verdict
    if not own[0].order:
        return DataVerdict(DataKind.COMMON, _SAME, may_differ=not _agreeing(own))
    may_differ = any(len(one.lowest & own[0].lowest) < 0.8 * len(one.lowest) for one in own)
    if may_differ and own[0].num_needed == len(own):
        return DataVerdict(
            DataKind.UNKNOWN, "each rank's sampler draws a part of the dataset with its own seed"
        )
    return DataVerdict(DataKind.COMMON, _SAME, may_differ)


def _agreeing(readings: Sequence[Reading]) -> list[str]:
    """Return the fields that vary from row to row, and are equal on all ranks."""
    varying = {name: rows for name, rows in readings[0].fields.items() if len(set(rows)) > 1}
    return [name for name, rows in varying.items() if all(one.fields.get(name) == rows for one in readings)]


def _judge_samples(first: Sequence[Reading], second: Sequence[Reading]) -> DataVerdict:
    """Compare the fields that each rank has read twice alike. The others are random, and prove nothing."""
    differing = [
        name
        for name, rows in first[0].fields.items()
        if any(one.fields.get(name) != rows for one in first)
        and all(a.fields.get(name) == b.fields.get(name) for a, b in zip(first, second, strict=True))
    ]
    agreeing = _agreeing(first)
    if differing and agreeing:
        return DataVerdict(
            DataKind.UNKNOWN, f"the ranks agree in {agreeing[0]}, but differ in {differing[0]}"
        )
    if differing:
        return DataVerdict(DataKind.SHARES, "the ranks read different samples")
    if agreeing:
        return DataVerdict(DataKind.COMMON, _SAME)
    return DataVerdict(
        DataKind.UNKNOWN, "it yields other batches whenever it is read, even with the same seeds"
    )


def judge_once(readings: Sequence[Reading]) -> DataVerdict:
    """Return the verdict on the first batches of an iterator, which the ranks have read with equal seeds."""
    first = readings[0].fields
    others = [one.fields for one in readings if one.fields != first]
    if not first:
        return DataVerdict(DataKind.UNKNOWN, "no values of its batches can be compared")
    if not others:
        return DataVerdict(DataKind.COMMON, _SAME)
    if agreeing := _agreeing(readings):
        return DataVerdict(DataKind.UNKNOWN, f"the ranks agree in {agreeing[0]}, but differ in other fields")
    if all(any(set(rows).isdisjoint(one.get(name, ())) for name, rows in first.items()) for one in others):
        return DataVerdict(DataKind.SHARES, "the ranks' first batches have no sample in common")
    return DataVerdict(DataKind.UNKNOWN, "the ranks' first batches differ, but have some samples in common")


def judge_replicas(first: Sequence[Reading], second: Sequence[Reading]) -> DataKind:
    """Judge two readings with equal seeds. Shares have no sample in common, unlike a damaged copy."""
    kind = judge_once(first).kind
    if kind is DataKind.COMMON or len(first) != len(second):  # A step that has failed compares again.
        return DataKind.COMMON
    repeated = _judge_samples(first, second).kind
    return repeated if repeated in (kind, DataKind.COMMON) else DataKind.UNKNOWN


def are_alike(readings: Sequence[Reading]) -> bool:
    """Return whether there are several readings, and all show the same samples in the same order."""
    return len(readings) > 1 and len({one.order for one in readings}) == 1 and bool(_agreeing(readings))
