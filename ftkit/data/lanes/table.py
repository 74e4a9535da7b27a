"""Decide which rank reads which lane, and record how far each lane is trained.

Every rank holds an equal table, and changes it only with reports that all ranks have received. The table has
a cursor only for the lanes that are being read, so its size does not depend on the size of the data. This
module has no I/O.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from itertools import count, takewhile

from msgspec import Struct
from msgspec.structs import replace

Owner = tuple[str, int]
"""A replica's id, and a rank within that replica."""
Spot = tuple[int, int]
"""A batch of an epoch: the `number` and the `position` of its cursor."""
Mark = tuple[int, int]
"""The position of a sample in its lane, and its hash, which is 0 if unknown."""
Mix = tuple[tuple[float, ...], ...]
"""The probabilities of the sources in each mixture of a stream."""

_TRAINED_PER_REPLAYED = 25
"""Without a membership change, lanes move only while this many batches were dealt for each replayed one."""
SHORT_REPLAY = 128
"""The steps may always wait for a replay of this many blocks. A lane with a state needs no longer one."""
_REPLAYED_PER_FILLER = 2
"""Under a plan, they wait for a longer one once they have run one filler for this many of its batches."""
_OPENING = 8
"""The assumed cost of opening a lane, in batches."""


class Point(Struct, frozen=True, array_like=True):
    """A place at which a lane can be opened without reading the samples before it."""

    position: int = 0
    state: bytes = b""
    """The encoded result of the lane's `state_dict`. It is empty at the start of the lane."""
    digest: int = 0
    """A hash of the samples that follow, with which a new owner checks the point. It is 0 if unknown."""


class LaneCursor(Struct, frozen=True, array_like=True):
    """The place of the next batch in a lane."""

    number: int
    """How many lanes were begun before this one in the epoch."""
    owner: Owner
    position: int = 0
    """The number of samples before the next batch."""
    stride: int = 1
    """The cursor covers every `stride`-th batch. The others belong to further cursors of the same lane."""
    point: Point = Point()
    mark: Mark = (0, 0)
    """The latest sample that was drawn. A replay that finds another one there has read other data."""
    is_resumed: bool = False
    """Whether the cursor comes from a checkpoint, and has not advanced since."""
    mixes: tuple[tuple[int, Mix], ...] = ()
    """The lane's earlier probabilities, each with the position at which it has ended."""
    sizes: tuple[int, ...] = ()
    """The table's `sizes`, with which a worker finds the lane."""

    @property
    def spot(self) -> Spot:
        """Identifies the next batch, whoever owns the lane."""
        return self.number, self.position

    @property
    def replay(self) -> int:
        """The number of samples that a new owner reads and discards."""
        return self.position - self.point.position


class LaneOffer(Struct, frozen=True, array_like=True):
    """A rank's statement that it has loaded the next batch of the cursor `key`."""

    key: int
    is_last: bool
    point: Point | None = None
    """A new point for the cursor."""
    mark: Mark = (0, 0)


class LaneReport(Struct, frozen=True, array_like=True):
    """What one process tells all others before each batch."""

    slot: int
    """The index of the process's owner. Tensor parallel ranks have the same one."""
    identity: int = 0
    width: int = 1
    is_running: bool = True
    """False until the process has drawn its first batch."""
    offer: LaneOffer | None = None
    is_void: bool = False
    """Whether the offer is passed over, because its batch is skipped or its lane is empty."""
    seeks: bool = False
    """Whether the process makes no offer although it has a lane."""
    skips: tuple[Spot, ...] = ()
    """The skipped batches of a failed step. A replica that has joined since does not know them."""
    num_planned: int = 0
    """The planned number of ranks."""


class LaneTable(Struct):
    """The lanes of one epoch."""

    num_lanes: int
    batch_size: int
    block: int
    """The batch size with which the epoch began. Seeds and points depend on it, so a resume keeps it."""
    interleaves: bool = False
    repeats: bool = False
    identity: int = 0
    """A hash of the declaration that determines the lanes' contents."""
    width: int = 1
    """How many lanes a rank reads in turn, unless all are interleaved. It opens one more ahead."""
    num_begun: int = 0
    num_keys: int = 0
    num_dealt: int = 0
    num_replayed: int = 0
    owners: tuple[Owner, ...] = ()
    cursors: dict[int, LaneCursor] = {}
    """The cursors by key, beginning with the one that has waited longest. Older cursors have lower keys."""
    drawn: dict[int, LaneCursor] = {}
    """The earlier values of the cursors that have advanced in the running step."""
    skipped: tuple[Spot, ...] = ()
    """The batches that any owner passes over."""
    mix: Mix = ()
    revision: int = 0
    files: int = 0
    """A hash of the names of the files. Older releases stored none."""
    sizes: tuple[int, ...] = ()
    """The numbers of lanes that the epoch had before files were added."""
    num_fillers: int = 0
    """How many fillers the planned ranks have run since the last full draw."""

    def copy(self) -> LaneTable:
        """Return a table that a step can change without changing this one."""
        return replace(self, cursors=dict(self.cursors), drawn=dict(self.drawn))

    def remix(self, mix: Mix) -> None:
        """Read each lane with these probabilities from its furthest cursor on."""
        ends = {
            one.number: one.position for one in sorted(self.cursors.values(), key=lambda one: one.position)
        }
        if self.mix:  # Older releases stored none.
            for key, cursor in self.cursors.items():
                self.cursors[key] = replace(cursor, mixes=(*cursor.mixes, (ends[cursor.number], self.mix)))
        self.mix = mix

    def grown(self, num_lanes: int, identity: int, files: int) -> LaneTable:
        """Return the table with further lanes, which follow the present ones in each pass."""
        sizes = (*self.sizes, self.num_lanes)

        def moved(number: int) -> int:
            return number + max(0, number) // self.num_lanes * (num_lanes - self.num_lanes)

        return replace(
            self,
            num_lanes=num_lanes,
            identity=identity,
            files=files,
            sizes=sizes,
            num_begun=moved(self.num_begun - 1) + 1,
            cursors={
                k: replace(one, number=moved(one.number), sizes=sizes) for k, one in self.cursors.items()
            },
            skipped=tuple((moved(number), position) for number, position in self.skipped),
        )

    @property
    def has_ended(self) -> bool:
        """Whether all batches of all lanes are drawn."""
        return not self.cursors and self._num_fresh() <= 0

    def _num_fresh(self) -> float:
        return math.inf if self.repeats and self.num_dealt else self.num_lanes - self.num_begun

    def _add(self, cursor: LaneCursor) -> int:
        self.num_keys += 1
        self.cursors[self.num_keys] = cursor
        return self.num_keys

    def assign(self, owners: Sequence[Owner]) -> list[int]:
        """Give lanes to the live ranks, and return the keys that have moved between unchanged members."""
        has_changed = tuple(owners) != self.owners
        self.owners = tuple(owners)
        held: dict[Owner, list[int]] = {owner: [] for owner in owners}
        orphans: list[int] = []
        for key, cursor in self.cursors.items():
            held.get(cursor.owner, orphans).append(key)
        self._hand_out(held, orphans)
        moved = self._move(held, is_free=has_changed)
        if has_changed and self.num_lanes < len(owners):
            self._split(owner for owner in owners if not held[owner])
        return [] if has_changed else moved

    def _hand_out(self, held: dict[Owner, list[int]], orphans: list[int]) -> None:
        """Hand out the lanes of absent ranks and then fresh lanes, first to the ranks that have fewest."""
        most = max(self.num_lanes, len(self.cursors), len(held))
        for level in range(-(-most // len(held)) if self.interleaves else self.width + 1):
            # The last lanes are not opened ahead, so that they go to the ranks that run out first.
            kept = len(held) * self.width if level == self.width and not self.interleaves else 0
            for owner in [owner for owner, keys in held.items() if len(keys) == level]:
                if orphans:
                    self._give(orphans.pop(), owner, held)
                elif self._num_fresh() > kept and len(self.cursors) < most:
                    held[owner].append(self._add(LaneCursor(self.num_begun, owner, sizes=self.sizes)))
                    self.num_begun += 1

    def _give(self, key: int, owner: Owner, held: dict[Owner, list[int]]) -> None:
        self.cursors[key] = replace(self.cursors[key], owner=owner)
        held[owner].append(key)

    def _move(self, held: dict[Owner, list[int]], *, is_free: bool) -> list[int]:
        """Move the lanes with the shortest replay from the ranks with several to those with too few."""
        share = max(1, len(self.cursors) // len(held)) if self.interleaves and is_free else 1
        needy = [owner for owner, keys in held.items() for _ in range(share - len(keys))]
        moved = []
        if needy:
            for key, cursor in sorted(self.cursors.items(), key=lambda item: item[1].replay):
                replayed = self.num_replayed + (0 if is_free else cursor.replay // self.batch_size + _OPENING)
                if not needy or replayed * _TRAINED_PER_REPLAYED > self.num_dealt:
                    break
                # A lane has one owner per step, so that `settle` can take back one replica's batches.
                if len(held[cursor.owner]) > share and key not in self.drawn:
                    held[cursor.owner].remove(key)
                    self._give(key, needy.pop(), held)
                    self.num_replayed = replayed
                    moved.append(key)
        return moved

    def _split(self, idle: Iterable[Owner]) -> None:
        """Give each idle rank every second batch of another rank's cursor."""
        keys = deque(sorted(self.cursors, key=lambda key: self.cursors[key].stride))
        if keys:
            for owner in idle:
                key = keys.popleft()
                keys += key, self._halve(key, owner)

    def _halve(self, key: int, owner: Owner) -> int:
        cursor = self.cursors[key]
        self.cursors[key] = first = replace(cursor, stride=2 * cursor.stride)
        return self._add(replace(first, owner=owner, position=self.following(cursor)))

    def fill(self, offers: Sequence[LaneOffer]) -> bool:
        """Give the owners without an offer a waiting lane, or else a share of an offered one.

        Return whether any has got one, so that the ranks must report again. Only a plan may use this, because
        the lane may have had another owner in this step.
        """
        goes_on = {offer.key: not offer.is_last for offer in offers}
        busy = {self.cursors[key].owner for key in goes_on}
        idle = [owner for owner in self.owners if owner not in busy]
        # Each lane that ends would otherwise stop all ranks for as long as it takes to read a whole file.
        most = max(SHORT_REPLAY * self.block, _REPLAYED_PER_FILLER * self.num_fillers * self.batch_size)
        keys = [k for k, one in self.cursors.items() if idle and goes_on.get(k, True) and one.replay <= most]
        if not keys:
            self.num_fillers = self.num_fillers + len(idle) if idle else 0
            return False
        for owner in idle:
            if keys:
                key = min(keys, key=lambda k: (k in goes_on, self.cursors[k].stride, self.cursors[k].replay))
                if key in goes_on:
                    keys.append(added := self._widen(key, owner))
                    goes_on[added] = True
                else:
                    keys.remove(key)
                    self.cursors[key] = replace(self.cursors[key], owner=owner)
        return True

    def _widen(self, key: int, owner: Owner) -> int:
        """Add a cursor to a lane. If the others take its batches in turn, all keep one stride and one end."""
        peers = {k: one for k, one in self.cursors.items() if one.number == self.cursors[key].number}
        first = min(peers.values(), key=lambda one: one.position)
        if any(one.stride != len(peers) or one.position >= self.following(first) for one in peers.values()):
            return self._halve(key, owner)
        self.cursors |= {k: replace(one, stride=len(peers) + 1) for k, one in peers.items()}
        return self._add(replace(first, owner=owner, position=self.following(first), stride=len(peers) + 1))

    def following(self, cursor: LaneCursor) -> int:
        """Return the position of a cursor after its next batch."""
        return cursor.position + cursor.stride * self.batch_size

    def skipped_before(self, cursor: LaneCursor) -> int:
        """Return how many batches were skipped directly before a cursor's next one."""
        earlier = ((cursor.number, cursor.position - n * cursor.stride * self.batch_size) for n in count(1))
        return len([*takewhile(self.skipped.__contains__, earlier)])

    def owned_by(self, owner: Owner) -> dict[int, LaneCursor]:
        """Return the cursors of a rank."""
        return {key: cursor for key, cursor in self.cursors.items() if cursor.owner == owner}

    def num_waiting(self) -> int:
        """Return how many lanes get no turn until another lane has ended."""
        if self.interleaves:
            return 0
        keys = [key for owner in self.owners for key in sorted(self.owned_by(owner))[: self.width]]
        unfinished = {cursor.number for cursor in self.cursors.values()}
        num_left = self.num_lanes if self.repeats else self.num_lanes - self.num_begun + len(unfinished)
        return num_left - len({self.cursors[key].number % self.num_lanes for key in keys})

    def due(self, ready: Sequence[int]) -> int:
        """Choose among the keys that a rank can read now, which are in the order of `owned_by`."""
        active = ready if self.interleaves else sorted(ready)[: self.width]
        return next(key for key in ready if key in active)

    def accept(self, reports: Collection[LaneReport]) -> list[LaneOffer] | None:
        """Return the offers that make up the next draw, or None if the ranks must report again.

        A running job does not wait for a rank that seeks. A job that starts or resumes waits for all ranks.
        """
        self.width = min(report.width for report in reports)
        # The planned ranks would read all lanes at once. Fewer take turns, because a lane may be endless.
        planned = min(report.num_planned for report in reports)
        self.interleaves |= len(self.owners) * self.width < self.num_lanes <= planned * self.width
        skips = {spot for report in reports for spot in report.skips}
        if skips and not skips.issubset(self.skipped):
            self.skipped = tuple(sorted(skips.union(self.skipped)))
            return None
        void = {report.offer.key: report.offer for report in reports if report.offer and report.is_void}
        for offer in void.values():
            self.take(offer)
            self.num_dealt -= 1
        offers = {report.slot: report.offer for report in reports if report.offer}
        choices = {(report.slot, report.offer and report.offer.key) for report in reports}
        goes_on = any(report.offer and report.is_running for report in reports)
        if void or len(choices) > len(dict(choices)) or (not goes_on and any(r.seeks for r in reports)):
            return None
        return [offers[slot] for slot in sorted(offers)]

    def take(self, offer: LaneOffer) -> Owner:
        """Advance a cursor past the offered batch, and return its owner."""
        cursor = self.cursors.pop(offer.key)
        self.drawn.setdefault(offer.key, cursor)
        self.num_dealt += 1
        if not offer.is_last:
            point = offer.point or cursor.point
            self.cursors[offer.key] = replace(
                cursor, position=self.following(cursor), point=point, mark=offer.mark, is_resumed=False
            )
        return cursor.owner

    def settle(self, replicas: Collection[str]) -> None:
        """End a step. The batches of `replicas` are done, and all others will be drawn again."""
        self.cursors |= {key: cursor for key, cursor in self.drawn.items() if cursor.owner[0] not in replicas}
        self.drawn = {}
