"""Deal the samples of a stream to the members of a job ahead of time, each sample to one of them.

Pure: who trains locally cannot ask in each step who takes what, so each member *holds* what it will need
until well after the next round, and draws from that alone. All members compute the same next `Deal` in each
round, from what each says that it has done; who is no member any more gives back what it held.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from ftkit.data.stream import Span, StreamPosition, cut_spans, num_positions


class Report(NamedTuple):
    """What a member says in a round."""

    done: int
    """How many of the samples that it holds, from the first on, are in the global parameters now."""
    wants: int
    """How many it wants to hold from now on."""
    batch: int = 1
    """How many it takes at once."""


@dataclass(frozen=True, slots=True)
class Deal:
    """What has been dealt to whom, in the order in which it is drawn."""

    place: StreamPosition = field(default_factory=StreamPosition)
    """All that has been dealt; what was given back is a hole."""
    held: Mapping[str, tuple[Span, ...]] = field(default_factory=dict)

    def next(self, reports: Mapping[str, Report], total: int | None) -> Deal:
        """Return the deal after a round of these members, in the order of their ranks.

        `total` is the length of the stream; None: endless.
        """
        gone = [span for name, spans in self.held.items() if name not in reports for span in spans]
        place = self.place.without(gone)
        held = {name: cut_spans(self.held.get(name, ()), r.done) for name, r in reports.items()}
        missing = {name: max(0, r.wants - num_positions(held[name])) for name, r in reports.items()}
        left, wanted = place.left(total), sum(missing.values())
        batch = max(report.batch for report in reports.values())
        if left is not None and wanted > 0 and left < wanted + batch:
            # The end is near: everyone gets a part of what is left, in whole batches, the last one the rest.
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
        return Deal(place, held)

    def trained(self) -> StreamPosition:
        """Return the place up to which samples are in the global parameters."""
        return self.place.without(span for spans in self.held.values() for span in spans)

    def finished(self, total: int | None) -> bool:
        """Say whether all samples are in the global parameters."""
        return self.place.ended(total) and not any(self.held.values())
