"""Describe how far a job has got in its data.

A *position* stands for a sample in `ftkit.DataLoader`, and for a batch in all other loaders. If a replica
dies during a step, the others may commit that step without it. Its positions then become *holes*, which the
next draw takes first.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

Span = tuple[int, int]
"""A range of consecutive positions, as `(start, stop)`. The stop is excluded, as in `range`."""

Entry = tuple[int, Span]
"""An epoch, and a range of its positions."""


def num_positions(spans: Iterable[Span]) -> int:
    """Return the total number of positions in the given `(start, stop)` ranges."""
    total = 0
    for start, stop in spans:
        total += stop - start
    return total


def slice_spans(spans: Iterable[Span], first: int, last: int | None = None) -> tuple[Span, ...]:
    """Slice a list of ranges as if it were one flat list of numbers.

    For example, `slice_spans([(0, 3), (10, 13)], 2, 4)` selects 2 and 10, and returns `((2, 3), (10, 11))`.
    `last=None` slices to the end.
    """
    found = []
    offset = 0
    for start, stop in spans:
        low = max(start, start + first - offset)
        high = stop if last is None else min(stop, start + last - offset)
        if low < high:
            found.append((low, high))
        offset += stop - start
    return tuple(found)


def without_spans(spans: Iterable[Span], removed: Iterable[Span]) -> tuple[Span, ...]:
    """Return the ranges in `spans` without the removed positions. Both arguments must be sorted."""
    left = list(spans)
    for first, last in removed:
        left = [
            (low, high)
            for start, stop in left
            for low, high in ((start, min(stop, first)), (max(start, last), stop))
            if low < high
        ]
    return tuple(left)


@dataclass(frozen=True, slots=True)
class StreamPosition:
    """How far the job has read through its data.

    `position` says how many have been handed out since training began. Some of those positions may
    still need training, for example because their replica died. `holes` lists them.
    """

    position: int = 0
    holes: tuple[Span, ...] = ()
    """Positions that were handed out earlier but still need training.

    For example, their replica died before the step was committed. The ranges are sorted, do not overlap, and
    lie before `position`.
    """
    num_skipped: int = 0
    """How many positions before `position` will never be trained on, because the script skipped them."""

    @property
    def num_trained(self) -> int:
        """How many positions have been trained on."""
        return self.position - num_positions(self.holes) - self.num_skipped

    def left(self, total: int | None) -> int | None:
        """Return how many of `total` positions remain, or None if the stream is endless."""
        return None if total is None else max(0, total - self.position) + num_positions(self.holes)

    def ended(self, total: int | None) -> bool:
        """Return whether none of `total` positions remain; a `total` of None means an endless stream."""
        return not self.holes and total is not None and self.position >= total

    def take(self, count: int, total: int | None) -> tuple[tuple[Span, ...], StreamPosition]:
        """Take the next `count` positions, and return their ranges and the updated position.

        Positions in `holes` are taken before new positions. Near the end of the data, there may be fewer than
        `count`.
        """
        from_holes = slice_spans(self.holes, 0, count)
        holes = slice_spans(self.holes, count)
        stop = self.position + count - num_positions(from_holes)
        if total is not None:
            stop = max(self.position, min(stop, total))
        fresh = ((self.position, stop),) if stop > self.position else ()
        return from_holes + fresh, replace(self, position=stop, holes=holes)

    def without(self, spans: Iterable[Span]) -> StreamPosition:
        """Return a copy in which the positions in `spans` must be handed out again.

        This puts back the positions of a replica that has died. The ranges must lie before `position`.
        """
        holes: list[Span] = []
        for start, stop in sorted((*self.holes, *spans)):
            if holes and holes[-1][1] == start:
                holes[-1] = (holes[-1][0], stop)
            else:
                holes.append((start, stop))
        return replace(self, holes=tuple(holes))

    def skipping(self, spans: Iterable[Span]) -> StreamPosition:
        """Return a copy in which the positions in `spans` will never be handed out.

        They are added to `num_skipped`. Positions that have already been trained on are not affected.
        """
        skipped = sorted(spans)
        stop = max([self.position, *(last for _, last in skipped)])
        ahead = replace(self, position=stop).without([(self.position, stop)] if stop > self.position else ())
        holes = without_spans(ahead.holes, skipped)
        number = num_positions(ahead.holes) - num_positions(holes)
        return StreamPosition(stop, holes, self.num_skipped + number)


class Limit(NamedTuple):
    """Ends a loop that has fallen behind its data, at whichever of two points it reaches first."""

    num_draws: int
    """The loop's length with the planned replicas."""
    epoch: int
    position: int
    """With `epoch`, where the loop has trained one pass. Further replicas get there in fewer draws."""


@dataclass(frozen=True, slots=True)
class Place:
    """How far the job has got in its data, and in the script's loop over that data."""

    epoch: int = 0
    """The pass over the data. It stays 0 if the positions of all passes form one sequence."""
    within: StreamPosition = StreamPosition()  # it is frozen
    lag: int = 0
    """By how much the number of the script's loop exceeds `epoch`. It grows if a loop ends at its limit."""
    index: int = 0
    """How many draws the loop has made."""
    skipped_before: int = 0
    """How many positions of earlier epochs were skipped."""
    limit: Limit | None = None
    """Where the loop ends, or None if it ends with its data."""

    @property
    def loop(self) -> int:
        """The number of the script's loop."""
        return self.epoch + self.lag

    @property
    def first_needed(self) -> int:
        """The earliest position that still needs training. It may have belonged to a replica that died."""
        return self.within.holes[0][0] if self.within.holes else self.within.position

    @property
    def num_skipped(self) -> int:
        """How many positions of all epochs were skipped."""
        return self.skipped_before + self.within.num_skipped

    @property
    def is_at_limit(self) -> bool:
        """Whether the loop has a limit, and has reached it."""
        if (limit := self.limit) is None:
            return False
        return self.index >= limit.num_draws or (self.epoch, self.within.position) >= limit[1:]

    def limited(self, num_draws: int | None, end: tuple[int, int]) -> Place:
        """Return this place with a limit for its loop, whose pass is complete at the point `end`.

        A loop without a length gets no limit. Neither does one that has already outlasted its length, as an
        epoch could in releases up to 0.9.0, and as a stream can whose length is wrong.
        """
        return replace(self, limit=Limit(num_draws, *end)) if num_draws and self.index < num_draws else self

    def restarted(self, loop: int) -> Place:
        """Return the place at which the loop with this number begins a new pass over the data."""
        return Place(loop - self.lag, lag=self.lag, skipped_before=self.num_skipped)

    def continued_by(self, loop: int) -> Place:
        """Return the place at which the loop with this number continues the current pass."""
        return self if loop == self.loop else replace(self, lag=loop - self.epoch, index=0, limit=None)

    def drawn(self, within: StreamPosition) -> Place:
        """Return the place after one more draw, which has reached `within`."""
        return Place(self.epoch, within, self.lag, self.index + 1, self.skipped_before, self.limit)

    def skipping(self, entries: Iterable[Entry]) -> Place:
        """Return this place without those of the positions that belong to its epoch."""
        spans = [span for epoch, span in entries if epoch == self.epoch]
        return replace(self, within=self.within.skipping(spans)) if spans else self

    def wrapped(self, total: int | None) -> Place:
        """Return this place, or the start of the next pass or loop if one of them is complete.

        A pass has `total` positions, if that number is known. A loop with a limit goes on in the next pass.
        """
        place = self.restarted(self.loop + 1) if self.within.ended(total) else self
        if self.limit is None or total == 0:
            return place
        place = replace(place.continued_by(self.loop), index=self.index, limit=self.limit)
        return place.continued_by(self.loop + 1) if place.is_at_limit else place

    def draws_left(self, total: int | None, count: int) -> int | None:
        """Return how many draws of `count` positions the loop has left, or None if that is unknown."""
        left = self.within.left(total)
        in_pass = None if left is None else -(-left // count)
        if (limit := self.limit) is None:
            return in_pass
        most = limit.num_draws - self.index
        if limit.epoch == self.epoch:
            return min(most, -(-(self.within.left(limit.position) or 0) // count))
        return most if in_pass is None else min(most, in_pass - (-limit.position // count))
