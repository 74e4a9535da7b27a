"""Decide which rank trains on which data in a step (invariant I25).

A *draw* takes the next positions of the data and divides them into *parts*, each of which is one forward and
backward pass. Every rank computes the same draw from its ledger and from the ranks that are present, so no
rank has to communicate.

With a *plan*, a draw has one *slot* for each planned rank, and the present ranks share the slots. Without
one, it has one slot for each present rank, so the batch shrinks when a replica is absent. Each present rank
has its own slot. The *extra* slots go to the ranks in turn, or by their costs if those are known.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from ftkit.core.place import Place, Span, StreamPosition, num_positions, slice_spans

Taker = tuple[str, int]
"""A replica's id, and the number of a rank within that replica."""


class Part(NamedTuple):
    """The data of one forward and backward pass."""

    slot: int
    taker: Taker
    position: tuple[Span, ...]
    """The positions to load. A whole batch has one."""
    seed: tuple[int, int, int]
    """Names its random numbers, whichever rank runs it: an epoch, a position and its slot."""
    weight: int
    """How many of its positions count in the gradient. A *filler* has the weight zero."""
    is_copy: bool = False
    """Whether it repeats another part's positions, because the data has run out.

    Such a part is a filler, except in the last draw of an epoch with a plan, where it counts as under DDP.
    """

    @property
    def first(self) -> int:
        """Its first position, which is the only one of a whole batch."""
        return self.position[0][0]


@dataclass(frozen=True, slots=True)
class Draw:
    """The parts that all ranks together run for one item of a loader."""

    start: Place
    after: StreamPosition
    """How far the job has read its data once it has trained on this draw."""
    parts: Sequence[Part]
    ranks: Sequence[Taker]
    """The ranks that are present."""
    divisor: int
    """The number by which the sum of all ranks' gradients is divided."""
    is_weighted: bool
    """Whether the ranks differ in their data, so that each needs a weight in place of an equal share."""
    dealt: tuple[int, ...] = ()
    """The number of the rank that takes each slot, if the costs have decided that."""

    @property
    def scale(self) -> float:
        """The factor that turns an average over the present ranks into the average over this draw."""
        return len(self.ranks) / self.divisor

    def of(self, taker: Taker) -> list[Part]:
        """Return the parts that one rank runs, by their slots."""
        return self._of([taker])

    def held_by(self, replicas: Collection[str]) -> list[Part]:
        """Return the parts through which these replicas have taken positions."""
        takers = {taker for taker in self.ranks if taker[0] in replicas}
        return [part for part in self._of(takers) if not part.is_copy]

    def _of(self, takers: Collection[Taker]) -> list[Part]:
        if not isinstance(parts := self.parts, _BatchParts):
            return [part for part in parts if part.taker in takers]
        present = len(self.ranks)
        numbers = {number for number, taker in enumerate(self.ranks) if taker in takers}
        if self.dealt:
            return [parts[slot] for slot, number in enumerate(self.dealt) if number in numbers]
        slots = (slot for one in numbers for slot in parts.rule.slots_of(self.start.index, one, present))
        return [parts[slot] for slot in sorted(slots) if slot < len(parts)]

    def loads(self) -> dict[Taker, int]:
        """Return how many whole batches each rank runs, or would run without a deal by cost."""
        assert isinstance(self.parts, _BatchParts), "only whole batches have a plan"
        each, rest = divmod(len(self.parts), len(self.ranks))
        last = range(len(self.parts) - rest, len(self.parts))
        busy = (self.ranks[self.parts.rule.taker_of(self.start.index, at, len(self.ranks))] for at in last)
        return dict.fromkeys(self.ranks, each) | dict.fromkeys(busy, each + 1)


class BatchRule(NamedTuple):
    """Gives each slot one whole batch."""

    plan: int = 0
    """The number of planned ranks, or 0 for a batch that shrinks."""
    rotates: bool = True
    """Whether the slots of absent ranks go to other ranks in each draw, which evens out their work."""
    served: Sequence[int] | None = None
    """The slots that have a batch, in the order of their positions, if lanes have decided that."""
    is_shared: bool = True
    """Whether all ranks read one sequence. Otherwise each reads the same position of its own loader."""
    cost: Callable[[int], float] | None = None
    """Predicts how long the batch at a position takes, in any unit. It must be equal on all ranks."""
    together: int = 1
    """How many consecutive ranks wait for each other within each pass, as those of a sharded model do."""

    def taker_of(self, index: int, slot: int, present: int) -> int:
        """Return which of the present ranks takes a slot in the loop's draw with this index.

        The ranks of a replica get equally many slots, which their collectives need, because the plan and
        `present` are multiples of the replica's size.
        """
        turn = index * self.rotates * (self.plan - present)
        return slot if slot < present else (turn + slot - present) % present

    def slots_of(self, index: int, taker: int, present: int) -> list[int]:
        """Return the slots for which `taker_of` names this one of the present ranks."""
        first = present + (taker - self.taker_of(index, present, present)) % present
        return [taker, *range(first, self.plan, present)]

    def deal(self, index: int, positions: Sequence[int], present: int) -> tuple[int, ...]:
        """Give the costliest extra slot to the rank with the least work, until all slots have a taker.

        Each rank keeps its own slot, which decides its buffers. Ranks that work `together` get consecutive
        slots, as they do from `taker_of`, and the costliest of those counts. Equal costs give the result of
        `taker_of`. The result is empty if there are no costs, or no choice.
        """
        size = self.together
        if self.cost is None or present >= self.plan or present == size:
            return ()
        costs = [self.cost(positions[slot % len(positions)]) for slot in range(self.plan)]
        blocks = {slot: max(costs[slot : slot + size]) for slot in range(0, self.plan, size)}
        turn = self.taker_of(index, present, present)
        loads = sorted(
            (blocks.pop(rank), 1, (rank - turn) % present, rank) for rank in range(0, present, size)
        )
        takers = [*range(self.plan)]
        for slot in sorted(blocks, key=blocks.__getitem__, reverse=True):
            work, passes, place, rank = loads[0]
            heapq.heapreplace(loads, (work + blocks[slot], passes + 1, place, rank))
            takers[slot : slot + size] = range(rank, rank + size)
        return tuple(takers)

    def takers(self, ranks: Sequence[Taker], index: int) -> list[Taker]:
        """Return the rank that takes each slot."""
        return [ranks[self.taker_of(index, slot, len(ranks))] for slot in range(self.plan or len(ranks))]

    def count(self, ranks: Sequence[Taker]) -> int:
        """Return how many positions a full draw takes."""
        if self.served is not None:
            return len(self.served)
        return (self.plan or len(ranks)) if self.is_shared else 1


class SampleRule(NamedTuple):
    """Divides single samples evenly among the slots, and a slot's samples into equally many parts."""

    size: int
    """The number of samples in a full draw."""
    batch_size: int
    """The most samples in a part."""
    least: int
    """The fewest samples in a part that has any."""
    together: int = 1
    """How many consecutive slots split the batch of one replica, and therefore have one weight."""


def make_draw(start: Place, ranks: Sequence[Taker], total: int | None, rule: BatchRule | SampleRule) -> Draw:
    """Return the draw at the place `start`, in data with `total` positions, of which some must be left."""
    if isinstance(rule, SampleRule):
        # BatchNorm cannot train on one sample, so the draw before the last leaves two.
        is_one_left = min(rule.least, rule.size - 1) > 1 and start.within.left(total) == rule.size + 1
        spans, after = start.within.take(rule.size - is_one_left, total)
        return Draw(
            start,
            after,
            _SampleParts(spans, ranks, rule),
            ranks,
            len(ranks),
            num_positions(spans) < rule.size,
        )
    spans, after = start.within.take(rule.count(ranks), total)
    positions = range(*spans[0]) if len(spans) == 1 else [at for span in spans for at in range(*span)]
    served = None if rule.served is None else dict(zip(rule.served, positions, strict=True))
    # `DistributedSampler` pads a short draw with copies that count, and a plan must train the same model.
    pads = rule.plan > 0 and served is None
    dealt = rule.deal(start.index, positions, len(ranks))
    parts = _BatchParts(start, positions, ranks, rule, served, pads, dealt)
    counted = len(parts) if pads or not rule.is_shared else len(positions)
    if rule.plan:
        return Draw(start, after, parts, ranks, counted, is_weighted=False, dealt=dealt)
    return Draw(start, after, parts, ranks, len(ranks), is_weighted=counted < len(ranks))


@dataclass(frozen=True, slots=True)
class _BatchParts(Sequence[Part]):
    """The parts of a draw of whole batches, by their slots. A rank needs few, so they are made lazily."""

    start: Place
    positions: Sequence[int]
    ranks: Sequence[Taker]
    rule: BatchRule
    served: Mapping[int, int] | None
    """The position of each slot in `rule.served`."""
    pads: bool
    dealt: tuple[int, ...]

    def __len__(self) -> int:
        return self.rule.plan or len(self.ranks)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[at] for at in range(len(self))[index]]
        slot = range(len(self))[index]
        at = self.positions[slot % len(self.positions)]
        if self.served is None:
            is_copy = self.rule.is_shared and slot >= len(self.positions)
        else:
            is_copy = slot not in self.served
            at = self.served.get(slot, at)
        number = (
            self.dealt[slot] if self.dealt else self.rule.taker_of(self.start.index, slot, len(self.ranks))
        )
        seed = self.start.epoch, self.start.within.position, slot
        return Part(slot, self.ranks[number], ((at, at + 1),), seed, int(self.pads or not is_copy), is_copy)


@dataclass(frozen=True, slots=True)
class _SampleParts(Sequence[Part]):
    """The parts of a draw of samples, by their slots. A job may have thousands, so they are made lazily."""

    spans: tuple[Span, ...]
    ranks: Sequence[Taker]
    rule: SampleRule

    def __len__(self) -> int:
        """Give all ranks equally many parts, because their collectives would otherwise not match."""
        return len(self.ranks) * -(-num_positions(self.spans) // (len(self.ranks) * self.rule.batch_size))

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return [self[at] for at in range(len(self))[index]]
        each = len(self) // len(self.ranks)
        slot, number = divmod(range(len(self))[index], each)
        together, least = self.rule.together, self.rule.least
        of_replica = _piece(self.spans, slot // together, len(self.ranks) // together, least)
        own = _piece(_piece(of_replica, slot % together, together, least), number, each, least)
        position = own or slice_spans(self.spans, 0, least)
        return Part(slot, self.ranks[slot], position, (0, position[0][0], slot), num_positions(own), not own)


def _piece(spans: tuple[Span, ...], at: int, number: int, least: int) -> tuple[Span, ...]:
    """Split positions evenly into `number` pieces that have at least `least` or none, and return one."""
    if number == 1:
        return spans
    count = num_positions(spans)
    each, rest = divmod(count, max(1, min(number, count // least)))
    first = at * each + min(at, rest)
    return slice_spans(spans, first, first + each + (at < rest))
