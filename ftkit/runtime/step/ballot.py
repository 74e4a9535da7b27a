"""Pack the features' parts of a vote into flat lists, and give each feature its part of the result."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ftkit.runtime.feature import Feature, Numbers


class FeatureBallot:
    """The numbers that all features add to one vote.

    A vote has two rounds. The first is an all-reduce across the replica groups, and the second is an
    all-reduce within each group.
    """

    def __init__(self, features: Sequence[Feature]) -> None:
        self._parts: list[tuple[Feature, Numbers, int]] = []
        """Each feature, its numbers, and where these begin in `across`."""
        self.across: list[int] = []
        """The integers for the first round."""
        self.position = 0
        """The sum of the features' data positions."""
        self.digest = 0
        """The combination of the features' hashes."""
        for feature in features:
            if (part := feature.ballot()) is None:
                continue
            self._parts.append((feature, part, len(self.across)))
            self.across += part.job
            self.across += part.plane
            self.position += part.position
            self.digest ^= part.digest

    def within(self, across: Sequence[int]) -> list[int]:
        """Return the integers for the second round, given the result of the first."""
        found: list[int] = []
        for _, part, at in self._parts:
            if part.job:
                found += across[at : at + len(part.job)]
            found += part.group
        return found

    def results(self, across: Sequence[int], within: Sequence[int]) -> Iterator[tuple[Feature, Numbers]]:
        """Yield each feature with its part of the results of both rounds."""
        second = 0
        for feature, (job, plane, group, position, _), first in self._parts:
            plane_at, group_at = first + len(job), second + len(job)
            of_job, second = within[second:group_at], group_at + len(group)
            yield (
                feature,
                Numbers(of_job, across[plane_at : plane_at + len(plane)], within[group_at:second], position),
            )
