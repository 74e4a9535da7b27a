"""Decide which samples of an endless stream a replica takes in a step.

Pure: no manager, no I/O, no clock. A position counts samples from the start of training; the data epoch
(one pass over the dataset) is `position // length`. A global batch is a run of consecutive positions and
may span data epochs, so batches are full up to the very end, whatever the number of replicas does.

A step may be committed by fewer replicas than began it. The samples of those who are missing are holes
in what has been trained on; they are handed out first in the steps that follow.

What one rank takes in a step may be too much for its memory at once: then it is cut into `Part`s, of which
all ranks have equally many.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import msgspec
import torch

from ftkit.errors import ConfigError, JobMismatch

Span = tuple[int, int]
"""Positions from the first number up to, not including, the second."""


def mixed(*numbers: int) -> int:
    """Return a seed made of several numbers: with a sum, (1, 0) would repeat what (0, 1) has given."""
    packed = ",".join(map(str, numbers)).encode()
    return int.from_bytes(hashlib.blake2b(packed, digest_size=8).digest(), "big") >> 1


def num_positions(spans: Iterable[Span]) -> int:
    """Count the positions in some spans."""
    return sum(stop - start for start, stop in spans)


def cut_spans(spans: Iterable[Span], first: int, last: int | None = None) -> tuple[Span, ...]:
    """Return what lies between two offsets (None: the end) into the spans, as if they were one run."""
    found, offset = [], 0
    for start, stop in spans:
        low = max(start, start + first - offset)
        high = stop if last is None else min(stop, start + last - offset)
        if low < high:
            found.append((low, high))
        offset += stop - start
    return tuple(found)


def without_spans(spans: Iterable[Span], removed: Iterable[Span]) -> tuple[Span, ...]:
    """Return what is left of some spans; both are in order."""
    left = list(spans)
    for first, last in removed:
        left = [
            (low, high)
            for start, stop in left
            for low, high in ((start, min(stop, first)), (max(start, last), stop))
            if low < high
        ]
    return tuple(left)


def _share(spans: tuple[Span, ...], shares: int, i: int, least: int = 1) -> tuple[Span, ...]:
    """Return share `i` of some spans that are split as evenly as possible, but for shares under `least`."""
    shares = max(1, min(shares, num_positions(spans) // least))
    if i >= shares:
        return ()
    each, rest = divmod(num_positions(spans), shares)
    first = i * each + min(i, rest)
    return cut_spans(spans, first, first + each + (i < rest))


def least_of(batch_size: int) -> int:
    """Return how many samples a rank takes at least, or none: one alone teaches a BatchNorm nothing."""
    return 2 if batch_size > 2 else 1


@dataclass(frozen=True, slots=True)
class StreamPosition:
    """How far a job has come: all positions before `position` are done, but for the holes."""

    position: int = 0
    holes: tuple[Span, ...] = ()
    """In order, apart from each other, and before `position`."""
    num_skipped: int = 0
    """How many before `position` nobody will train on: a script has left them out."""

    @property
    def num_trained(self) -> int:
        """How many samples have been trained on."""
        return self.position - num_positions(self.holes) - self.num_skipped

    def left(self, total: int | None) -> int | None:
        """Count what is left of a stream of `total` samples; None: it is endless."""
        return None if total is None else max(0, total - self.position) + num_positions(self.holes)

    def ended(self, total: int | None) -> bool:
        """Say whether nothing is left of a stream of `total` samples (None: endless)."""
        return not self.holes and total is not None and self.position >= total

    def take(self, count: int, total: int | None) -> tuple[tuple[Span, ...], StreamPosition]:
        """Return the next `count` positions, or what is left of them, and the place behind them."""
        from_holes = cut_spans(self.holes, 0, count)
        holes = cut_spans(self.holes, count)
        stop = self.position + count - num_positions(from_holes)
        if total is not None:
            stop = max(self.position, min(stop, total))
        fresh = ((self.position, stop),) if stop > self.position else ()
        return from_holes + fresh, replace(self, position=stop, holes=holes)

    def without(self, spans: Iterable[Span]) -> StreamPosition:
        """Return this place with some of what lies behind it not done after all."""
        holes: list[Span] = []
        for start, stop in sorted((*self.holes, *spans)):
            if holes and holes[-1][1] == start:
                holes[-1] = (holes[-1][0], stop)
            else:
                holes.append((start, stop))
        return replace(self, holes=tuple(holes))

    def skipping(self, spans: Iterable[Span]) -> StreamPosition:
        """Return this place with some of what is still to be done left out for good."""
        skipped = sorted(spans)
        stop = max([self.position, *(last for _, last in skipped)])
        ahead = replace(self, position=stop).without([(self.position, stop)] if stop > self.position else ())
        holes = without_spans(ahead.holes, skipped)
        number = num_positions(ahead.holes) - num_positions(holes)
        return StreamPosition(stop, holes, self.num_skipped + number)


@dataclass(frozen=True, slots=True, kw_only=True)
class Draw:
    """One global batch and this rank's part of it.

    `size` is how many samples it has unless the stream ends, `batch_size` how many a rank takes at once,
    `shares` is the number of ranks that split the batch, `share` this rank's place among them and
    `ranks` how many of them belong to one replica group (1 unless the group splits its batch).
    """

    batch: tuple[Span, ...]
    after: StreamPosition
    """Where the stream goes on."""
    size: int
    batch_size: int
    shares: int
    share: int
    ranks: int = 1
    total: int | None = None
    """Where the stream ends; None: never."""
    least: int
    """How many samples a rank takes at least, or none; equal on all."""

    @classmethod
    def at(
        cls,
        place: StreamPosition,
        *,
        batch_size: int,
        size: int | None = None,
        shares: int,
        least: int | None = None,
        **more: Any,
    ) -> Draw:
        """Draw the batch that comes next at a place; the stream must not have ended there.

        Without a `size`, each rank takes `batch_size` samples.
        """
        more["size"] = batch_size * shares if size is None else size
        more["least"] = least_of(batch_size) if least is None else least
        before = cls(batch=(), after=place, batch_size=batch_size, shares=shares, **more)
        drawn = before.following()
        assert drawn is not None, "something is left"
        return drawn

    @property
    def short(self) -> bool:
        """Whether this is the stream's last batch and too small for all (equal on all ranks)."""
        return num_positions(self.batch) < self.size

    @property
    def mine(self) -> tuple[Span, ...]:
        """The positions that this rank takes; empty when the last batch has none left for it."""
        replica, rank = divmod(self.share, self.ranks)
        return _share(self.of_replica(replica), self.ranks, rank, self.least)

    def of_replica(self, replica: int) -> tuple[Span, ...]:
        """Return the positions that a replica group takes with all its ranks, however many these are."""
        return _share(self.batch, self.shares // self.ranks, replica, self.least)

    @property
    def weight(self) -> int:
        """How many samples the ranks of this replica group take together."""
        return num_positions(self.of_replica(self.share // self.ranks))

    @property
    def num_mine(self) -> int:
        """How many samples this rank takes."""
        return num_positions(self.mine)

    @property
    def loss_scale(self) -> float:
        """What makes an equal-weight mean over the group's ranks a mean over its samples.

        1.0 but in a short batch of a group that splits its batch.
        """
        return self.num_mine * self.ranks / self.weight if self.weight and self.ranks > 1 else 1.0

    def following(self) -> Draw | None:
        """Return the next draw if all goes well and membership stays; None at the end of the stream.

        The last batch but one is smaller by one sample if the last would be a single one.
        """
        if self.after.ended(self.total):
            return None
        is_one_left = min(self.least, self.size - 1) > 1 and self.after.left(self.total) == self.size + 1
        batch, after = self.after.take(self.size - is_one_left, self.total)
        return replace(self, batch=batch, after=after)

    @property
    def num_parts(self) -> int:
        """In how many parts each rank takes its samples: equal on all, so that none waits for another."""
        most = -(-num_positions(self.batch) // self.shares)
        return -(-most // self.batch_size)

    def parts(self) -> list[Part]:
        """Return the parts in which this rank takes its samples."""
        return [Part(self, i) for i in range(self.num_parts)]


@dataclass(frozen=True, slots=True)
class Part:
    """What a rank takes at once of its samples in a global batch."""

    draw: Draw
    number: int

    @property
    def mine(self) -> tuple[Span, ...]:
        """Its positions; none when a rank has fewer samples than there are parts."""
        return _share(self.draw.mine, self.draw.num_parts, self.number, self.draw.least)

    @property
    def loaded(self) -> tuple[Span, ...]:
        """The positions to load: `mine`, or stand-ins of no weight, to make the pass with the others."""
        return self.mine or cut_spans(self.draw.batch, 0, self.draw.least)

    @property
    def loss_scale(self) -> float:
        """What makes the sum of all parts' mean losses, averaged over the group's ranks, one mean."""
        whole = self.draw.num_mine
        return self.draw.loss_scale * (num_positions(self.mine) / whole if whole else 1.0)

    @property
    def is_last(self) -> bool:
        """Whether none follows in this global batch."""
        return self.number == self.draw.num_parts - 1

    def following(self) -> Part | None:
        """Return what comes next if all goes well and membership stays; None at the end of the stream."""
        if not self.is_last:
            return Part(self.draw, self.number + 1)
        draw = self.draw.following()
        return None if draw is None else Part(draw, 0)


class Stream:
    """The order in which samples are read: equal on every replica for equal arguments.

    `length` is the dataset's, `epochs` how many passes are made (None: without end).
    """

    def __init__(
        self, length: int, *, shuffle: bool = True, seed: int = 0, epochs: int | None = None
    ) -> None:
        if length < 1:
            raise ConfigError("the dataset is empty: there is no sample to train on")
        if epochs is not None and epochs < 1:
            raise ConfigError(f"epochs must be at least 1 or None for an endless stream, not {epochs}")
        self.length = length
        self.shuffle = shuffle
        self.seed = seed
        self.total = None if epochs is None else epochs * length
        self._permutation = lru_cache(maxsize=2)(self._permute)  # a global batch may touch two data epochs

    def indices(self, spans: Iterable[Span]) -> list[int]:
        """Return the dataset indices at these positions, in order."""
        found: list[int] = []
        for at, stop in spans:
            while at < stop:
                epoch, offset = divmod(at, self.length)
                end = min(self.length, offset + stop - at)
                if self.shuffle:
                    found += self._permutation(epoch)[offset:end].tolist()
                else:
                    found += range(offset, end)
                at += end - offset
        return found

    def state_dict(self, place: StreamPosition, batch_size: int) -> dict[str, object]:
        """Return a place in this stream for a checkpoint, and what the stream is made of."""
        return {
            **msgspec.to_builtins(place),
            "length": self.length,
            "shuffle": self.shuffle,
            "seed": self.seed,
            "batch_size": batch_size,
        }

    def place_of(self, state: object, name: str) -> StreamPosition:
        """Return the place that a state says, if it is one in this stream; messages call that `name`."""
        if not isinstance(state, dict) or not isinstance(state.get("position"), int):
            raise JobMismatch(f"the state of {name!r} is not a place in a stream: {state!r:.200}")
        for key, mine in (("length", self.length), ("shuffle", self.shuffle), ("seed", self.seed)):
            if state.get(key) != mine:
                raise JobMismatch(
                    f"{key} of {name!r} is {mine} here, {state.get(key)} in the state received: "
                    "samples would be repeated and lost. Give all replicas the same dataset and arguments"
                )
        return msgspec.convert(state, StreamPosition)

    def _permute(self, epoch: int) -> torch.Tensor:
        generator = torch.Generator().manual_seed(mixed(self.seed, epoch))
        return torch.randperm(self.length, generator=generator)
