"""Compute which samples a replica takes in a step. The samples of all epochs form one stream.

This module is pure: it has no manager, I/O or clock. A position counts samples from the start of training,
and the epoch is `position // length`. A global batch is a run of consecutive positions and may span epochs,
so all batches but the last are full for any number of replicas.

If a replica dies during a step, the others may commit the step without it. Its samples then become *holes* in
the range that has been trained on. The following steps take the samples in these holes first.

If a rank's samples for a step do not fit into its memory at once, they are divided into `Part`s. All ranks
have the same number of parts.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any

import msgspec
import torch

from ftkit.errors import ConfigError, JobMismatch

Span = tuple[int, int]
"""A range of consecutive samples, as `(start, stop)`. The stop is excluded, as in `range`."""


def mixed(*numbers: int) -> int:
    """Hash several numbers into one random seed. Unlike a sum, the hash depends on their order."""
    packed = ",".join(map(str, numbers)).encode()
    return int.from_bytes(hashlib.blake2b(packed, digest_size=8).digest(), "big") >> 1


def num_positions(spans: Iterable[Span]) -> int:
    """Return the total number of samples in the given `(start, stop)` ranges."""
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


def _part_of(spans: tuple[Span, ...], num_slots: int, i: int, least: int = 1) -> tuple[Span, ...]:
    """Split the positions in `spans` evenly into `num_slots` parts, and return part `i`.

    Each part has at least `least` positions or is empty.
    """
    if num_slots == 1 and i == 0:
        return spans
    num = num_positions(spans)
    num_slots = max(1, min(num_slots, num // least))
    if i >= num_slots:
        return ()
    each, rest = divmod(num, num_slots)
    first = i * each + min(i, rest)
    return slice_spans(spans, first, first + each + (i < rest))


def least_of(batch_size: int) -> int:
    """Return the minimum size of a rank's non-empty batch.

    The minimum is 2 if `batch_size` is above 2, because BatchNorm cannot train on a single sample.
    """
    return 2 if batch_size > 2 else 1


@dataclass(frozen=True, slots=True)
class StreamPosition:
    """How far the job has read through its data.

    `position` counts the samples that have been handed out since training began. Some of those samples may
    still need training, for example because their replica died. `holes` lists them.
    """

    position: int = 0
    holes: tuple[Span, ...] = ()
    """Samples that were handed out earlier but still need training.

    For example, their replica died before the step was committed. The ranges are sorted, do not overlap, and
    lie before `position`.
    """
    num_skipped: int = 0
    """How many samples before `position` will never be trained on, because the script skipped them."""

    @property
    def num_trained(self) -> int:
        """How many samples have been trained on."""
        return self.position - num_positions(self.holes) - self.num_skipped

    def left(self, total: int | None) -> int | None:
        """Return how many of `total` samples remain, or None if the stream is endless."""
        return None if total is None else max(0, total - self.position) + num_positions(self.holes)

    def ended(self, total: int | None) -> bool:
        """Return whether none of `total` samples remain; a `total` of None means an endless stream."""
        return not self.holes and total is not None and self.position >= total

    def take(self, count: int, total: int | None) -> tuple[tuple[Span, ...], StreamPosition]:
        """Take the next `count` samples, and return their ranges and the updated position.

        Samples in `holes` are taken before new samples. Near the end of the data, there may be fewer than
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
        """Return a copy in which the samples in `spans` must be handed out again.

        This puts back the samples of a replica that has died. The ranges must lie before `position`.
        """
        holes: list[Span] = []
        for start, stop in sorted((*self.holes, *spans)):
            if holes and holes[-1][1] == start:
                holes[-1] = (holes[-1][0], stop)
            else:
                holes.append((start, stop))
        return replace(self, holes=tuple(holes))

    def skipping(self, spans: Iterable[Span]) -> StreamPosition:
        """Return a copy in which the samples in `spans` will never be handed out.

        These samples are added to `num_skipped`. Samples that have already been trained on are not affected.
        """
        skipped = sorted(spans)
        stop = max([self.position, *(last for _, last in skipped)])
        ahead = replace(self, position=stop).without([(self.position, stop)] if stop > self.position else ())
        holes = without_spans(ahead.holes, skipped)
        number = num_positions(ahead.holes) - num_positions(holes)
        return StreamPosition(stop, holes, self.num_skipped + number)


@dataclass(frozen=True, kw_only=True)
class Draw:
    """One global batch: the samples that all replicas take together, and how they are divided.

    For example, take 3 replica groups of 2 ranks each, where each rank loads one batch of 8 samples:

    - `size` is 48, the number of samples for the whole job.
    - `batch_size` is 8, the number of samples that one rank loads at once.
    - `num_slots` is 6, the number of ranks that divide the samples.
    - `slot` is this rank's index, from 0 to 5.
    - `ranks` is 2, the number of ranks per group. It is 1 if a group does not divide its samples.
    """

    batch: tuple[Span, ...]
    after: StreamPosition
    """The job's position in the data once this batch has been taken."""
    size: int
    batch_size: int
    num_slots: int
    slot: int
    ranks: int = 1
    total: int | None = None
    """The length of the stream, or None if it is endless."""
    least: int
    """The minimum size of a rank's non-empty batch. All ranks use the same value."""

    @classmethod
    def at(
        cls,
        place: StreamPosition,
        *,
        batch_size: int,
        size: int | None = None,
        num_slots: int,
        least: int | None = None,
        **more: Any,
    ) -> Draw:
        """Create the global batch that starts at the position `place`. At least one sample must be left.

        `size` is the number of samples for all ranks together. By default, each rank takes `batch_size`
        samples.
        """
        more["size"] = batch_size * num_slots if size is None else size
        more["least"] = least_of(batch_size) if least is None else least
        before = cls(batch=(), after=place, batch_size=batch_size, num_slots=num_slots, **more)
        drawn = before.following()
        assert drawn is not None, "the stream has not ended"
        return drawn

    @property
    def short(self) -> bool:
        """Whether this batch has fewer than `size` samples, which happens only at the end of the data.

        All ranks get the same answer.
        """
        return num_positions(self.batch) < self.size

    @cached_property
    def mine(self) -> tuple[Span, ...]:
        """The ranges of samples that this rank trains on.

        At the end of the data, there may be too few samples for all ranks. The result can then be empty.
        """
        replica, rank = divmod(self.slot, self.ranks)
        return _part_of(self.of_replica(replica), self.ranks, rank, self.least)

    def of_replica(self, replica: int) -> tuple[Span, ...]:
        """Return the ranges of samples in this global batch that go to the ranks of one replica group."""
        return _part_of(self.batch, self.num_slots // self.ranks, replica, self.least)

    @property
    def weight(self) -> int:
        """How many samples the ranks of this replica group take together."""
        return num_positions(self.of_replica(self.slot // self.ranks))

    @property
    def num_mine(self) -> int:
        """How many samples this rank takes."""
        return num_positions(self.mine)

    @property
    def loss_scale(self) -> float:
        """The factor that corrects this rank's mean loss when the ranks of a group have unequal batches.

        Averaging gradients treats all ranks alike, so a sample in a small batch would count too much. This
        can happen in the last batch of the data. With equal batches, the factor is 1.0.
        """
        return self.num_mine * self.ranks / self.weight if self.weight and self.ranks > 1 else 1.0

    def following(self) -> Draw | None:
        """Return the next global batch, assuming that the step commits and the replicas stay the same.

        The result is None at the end of the data. The second-to-last batch is made one sample smaller if the
        last batch would otherwise have only one sample.
        """
        if self.after.ended(self.total):
            return None
        is_one_left = min(self.least, self.size - 1) > 1 and self.after.left(self.total) == self.size + 1
        batch, after = self.after.take(self.size - is_one_left, self.total)
        return replace(self, batch=batch, after=after)

    @cached_property
    def num_parts(self) -> int:
        """The number of micro-batches into which each rank divides its samples.

        All ranks use the same number, even if some have fewer samples. Otherwise their collective calls would
        not match.
        """
        most = -(-num_positions(self.batch) // self.num_slots)
        return -(-most // self.batch_size)

    def parts(self) -> list[Part]:
        """Return the micro-batches into which this rank's samples are divided."""
        return [Part(self, i) for i in range(self.num_parts)]


@dataclass(frozen=True, slots=True)
class Part:
    """One micro-batch: the samples that a rank loads for a single forward and backward pass.

    `draw` is the global batch that the samples come from. `number` is the index among this rank's
    micro-batches.
    """

    draw: Draw
    number: int

    @property
    def mine(self) -> tuple[Span, ...]:
        """The ranges of samples in this micro-batch.

        The result is empty if the rank has too few samples to fill all of its micro-batches.
        """
        return _part_of(self.draw.mine, self.draw.num_parts, self.number, self.draw.least)

    @property
    def loaded(self) -> tuple[Span, ...]:
        """The ranges of samples to load for this micro-batch. Normally these are the ranges in `mine`.

        If `mine` is empty, filler samples of zero weight are loaded, so that the rank still runs a forward
        and a backward pass.
        """
        return self.mine or slice_spans(self.draw.batch, 0, self.draw.least)

    @property
    def loss_scale(self) -> float:
        """The factor by which to multiply the mean loss of this micro-batch.

        With this factor, the loss of the step is the mean over all samples of the replica group.
        """
        whole = self.draw.num_mine
        return self.draw.loss_scale * (num_positions(self.mine) / whole if whole else 1.0)

    @property
    def is_last(self) -> bool:
        """Whether this is the rank's last micro-batch of the global batch."""
        return self.number == self.draw.num_parts - 1

    def following(self) -> Part | None:
        """Return the next micro-batch, assuming that the step commits and the replicas stay the same.

        The result is None at the end of the data.
        """
        if not self.is_last:
            return Part(self.draw, self.number + 1)
        draw = self.draw.following()
        return None if draw is None else Part(draw, 0)


class Stream:
    """The order of the training samples, with all epochs joined into one long sequence.

    Replicas that pass the same arguments get the same order. `length` is the length of the dataset. `epochs`
    is the number of passes, or None for no limit.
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
        """Return the data position `place` and the settings that fix the sample order, for a checkpoint."""
        return {
            **msgspec.to_builtins(place),
            "length": self.length,
            "shuffle": self.shuffle,
            "seed": self.seed,
            "batch_size": batch_size,
        }

    def place_of(self, state: object, name: str, edits: list[str] | None = None) -> StreamPosition:
        """Return the data position that is saved in `state`.

        `JobMismatch` is raised if the state was saved with a different dataset length, `shuffle` or `seed`.
        If `edits` is a list, these differences are added to it instead. The position then keeps its epoch and
        its offset within that epoch.
        """
        if not isinstance(state, dict) or not isinstance(state.get("position"), int):
            raise JobMismatch(
                f"the state loaded for the data loader {name!r} is not a position in the data; pass the "
                f"result of the loader's state_dict(), not {state!r:.200}"
            )
        for key, mine in (("length", self.length), ("shuffle", self.shuffle), ("seed", self.seed)):
            if state.get(key) != mine and edits is not None:
                edits.append(f"the data loader {name!r} has {key} {mine} instead of {state.get(key)}")
            elif state.get(key) != mine:
                raise JobMismatch(
                    f"the data loader {name!r} has {key} {mine} on this replica, but {state.get(key)} in "
                    "the state from a peer or checkpoint, so some samples would be used twice and others "
                    "never; use the same dataset and loader arguments on all replicas and after a restart"
                )
        place = msgspec.convert(state, StreamPosition)

        def moved(position: int) -> int:
            epoch, offset = divmod(position, state["length"])
            return int(epoch * self.length + min(offset, self.length))

        holes = tuple(
            (moved(start), moved(stop)) for start, stop in place.holes if moved(start) < moved(stop)
        )
        return replace(place, position=moved(place.position), holes=holes)

    def _permute(self, epoch: int) -> torch.Tensor:
        generator = torch.Generator().manual_seed(mixed(self.seed, epoch))
        return torch.randperm(self.length, generator=generator, device="cpu")


def check_group_rank(group_rank: int, group_world_size: int) -> None:
    """Raise `ConfigError` if the rank lies outside its group, because it would then read wrong samples."""
    if not 0 <= group_rank < group_world_size:
        raise ConfigError(
            f"group_rank is {group_rank}, but must be at least 0 and less than group_world_size, which "
            f"is {group_world_size}"
        )
