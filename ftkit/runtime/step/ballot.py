"""Pack the features' parts of a vote into flat lists, and give each feature its part of the result."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

import torch
from msgspec.structs import replace

from ftkit.runtime.feature import Feature, Numbers


class FeatureBallot:
    """The numbers that all features add to one vote.

    A vote has two exchanges. The first is an all-reduce across the replica groups, and the second is an
    all-reduce within each group.
    """

    def __init__(self, features: Sequence[Feature]) -> None:
        self._parts: dict[Feature, Numbers] = {}
        self._within: list[int] = []
        """This rank's own integers for the second exchange."""
        self.across: list[int] = []
        """The integers for the first exchange."""
        self.position = 0
        """The sum of the features' data positions."""
        self.digest = 0
        """The combination of the features' hashes."""
        self.covered: list[torch.Tensor] = []
        """The parameters that those hashes cover."""
        for feature in features:
            if (part := feature.ballot()) is None:
                continue
            self._parts[feature] = part
            self.across += (*part.job, *part.plane)
            self._within += (*part.job, *part.group)
            self.position += part.position
            self.digest ^= part.digest
            self.covered += part.covered

    def within(self, across: Sequence[int]) -> list[int]:
        """Return the integers for the second exchange, given the result of the first."""
        if across == self.across:
            return self._within
        first = iter(across)
        found: list[int] = []
        for part in self._parts.values():
            found += _take(first, [*part.job, *part.plane])[: len(part.job)]
            found += part.group
        return found

    def results(self, across: Sequence[int], within: Sequence[int]) -> Iterable[tuple[Feature, Numbers]]:
        """Return each feature with its part of the results of both exchanges."""
        if across == self.across and within == self._within:  # In most steps, all ranks send the same.
            return self._parts.items()
        first = iter(across)
        second = iter(within)
        found = []
        for feature, part in self._parts.items():
            job = _take(second, part.job)
            plane = _take(first, [*job, *part.plane])[len(job) :]
            found.append((feature, replace(part, job=job, plane=plane, group=_take(second, part.group))))
        return found


def _take(numbers: Iterator[int], like: Sequence[int]) -> list[int]:
    return list(islice(numbers, len(like)))
