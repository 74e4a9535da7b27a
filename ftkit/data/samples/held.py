"""Assign the samples of a stream to the replicas ahead of time, each sample to exactly one replica.

Under LocalSGD and DiLoCo, the replicas do not communicate in each step. Each replica therefore reserves
("holds") enough samples to last until well after the next round, and draws only from those. In each round,
all replicas exchange progress reports and compute the same new assignment (`Allocation`). The samples of a
replica that has left are assigned to other replicas. This module has no side effects.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from ftkit.core.place import Span, StreamPosition, num_positions, slice_spans


class HeldProgress(NamedTuple):
    """One replica's progress through its samples, sent to all replicas at each synchronization.

    Every replica computes the next assignment of samples from these reports.
    """

    done: int
    """How many samples can be removed from the front of the replica's assignment.

    The replica has trained on these samples, and the resulting updates have been averaged with the other
    replicas.
    """
    wants: int
    """How many samples the replica wants to have reserved after this synchronization.

    The number includes the samples that the replica still has.
    """
    batch: int = 1
    """How many samples the replica takes for one inner step, summed over its ranks."""
    skipped: int = 0
    """How many of the `done` samples were given up instead, because their update was dropped twice."""


@dataclass(frozen=True, slots=True)
class Allocation:
    """A table of which samples are reserved for which replica.

    `held` maps each replica id to ranges of samples. The replica trains on the ranges in that order.
    """

    place: StreamPosition = field(default_factory=StreamPosition)
    """The position in the data up to which samples have been assigned to replicas.

    `place.holes` lists earlier samples that were given back and must be assigned again.
    """
    held: Mapping[str, tuple[Span, ...]] = field(default_factory=dict)

    def next(self, reports: Mapping[str, HeldProgress], total: int | None) -> Allocation:
        """Compute which samples each replica has after a synchronization.

        Finished samples are removed, and each replica is topped up to the number that it wants. A replica
        without a report has left, so its samples go to the others.

        `reports` must be in rank order. `total` is the number of samples in all epochs, or None for no limit.
        """
        gone = [span for name, spans in self.held.items() if name not in reports for span in spans]
        num_skipped = self.place.num_skipped + sum(report.skipped for report in reports.values())
        place = StreamPosition(self.place.position, self.place.holes, num_skipped).without(gone)
        held = {name: slice_spans(self.held.get(name, ()), r.done) for name, r in reports.items()}
        missing = {name: max(0, r.wants - num_positions(held[name])) for name, r in reports.items()}
        left = place.left(total)
        wanted = sum(missing.values())
        batch = max(report.batch for report in reports.values())
        if left is not None and wanted > 0 and left < wanted + batch:
            # Near the end each member gets its share in whole steps, and the last gets the remainder.
            asked = given = 0
            for name, number in missing.items():
                asked += number
                part = asked * left // wanted - given
                missing[name] = part if asked == wanted else part - part % batch
                given += missing[name]
        for name, number in missing.items():
            if number:
                spans, place = place.take(number, total)
                held[name] += spans
        return Allocation(place, held)

    def trained(self) -> StreamPosition:
        """Return how far the job has got through the data.

        Samples that are still reserved for a replica count as not trained on.
        """
        return self.place.without(span for spans in self.held.values() for span in spans)

    def finished(self, total: int | None) -> bool:
        """Return True if the job has no samples left, either unassigned or reserved for a replica."""
        return self.place.ended(total) and not any(self.held.values())
