"""Pack the features' parts of a vote into flat lists, and give each feature its part of the result."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import reduce
from itertools import chain, islice
from operator import xor

import torch
from msgspec.structs import astuple, replace

from ftkit.runtime.feature import Feature, Numbers

_NOTHING = astuple(Numbers())


class FeatureBallot:
    """The numbers that all features add to one vote.

    A vote has two exchanges. The first is an all-reduce across the replica groups, and the second is an
    all-reduce within each group.
    """

    def __init__(self, features: Sequence[Feature]) -> None:
        self._parts = {one: part for one in features if (part := one.ballot()) is not None}
        job, plane, group, positions, digests, covered = zip(
            _NOTHING, *map(astuple, self._parts.values()), strict=True
        )
        self._job = [*chain(*job)]
        self._group = [*chain(*group)]
        self.across: list[int] = [*self._job, *chain(*plane)]
        """The integers for the first exchange."""
        self.position: int = sum(positions)
        """The sum of the features' data positions."""
        self.digest: int = reduce(xor, digests)
        """The combination of the features' hashes."""
        self.covered: list[torch.Tensor] = [*chain(*covered)]
        """The parameters that those hashes cover."""

    def within(self, across: Sequence[int]) -> list[int]:
        """Return the integers for the second exchange, given the result of the first."""
        return [*across[: len(self._job)], *self._group]

    def results(self, across: Sequence[int], within: Sequence[int]) -> Mapping[Feature, Numbers]:
        """Return each feature's part of the results of both exchanges."""
        if across == self.across and within == self._job + self._group:  # Usually all ranks send the same.
            return self._parts
        job, group = iter(within), iter(within[len(self._job) :])
        plane = iter(across[len(self._job) :])
        return {
            feature: replace(
                part, job=_take(job, part.job), plane=_take(plane, part.plane), group=_take(group, part.group)
            )
            for feature, part in self._parts.items()
        }


def _take(numbers: Iterator[int], like: Sequence[int]) -> list[int]:
    return list(islice(numbers, len(like)))
