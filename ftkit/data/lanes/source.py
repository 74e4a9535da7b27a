"""Supply the batches of a loader over `Lanes` to the steps.

Before each batch, every rank loads the next batch of one of its lanes, and all ranks exchange short
reports. They then know who has a batch and whether the epoch ends. Each applies the reports to a copy of the
table, which replaces the table when the step commits.
"""

from __future__ import annotations

import copy
import logging
import zlib
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace
from torch.utils.data import DataLoader

from ftkit.core.place import Place
from ftkit.data.lanes.dataset import Lanes
from ftkit.data.lanes.reader import WAY_ON, warn_once
from ftkit.data.lanes.table import LaneCursor, LaneOffer, LaneReport, LaneTable, Owner, Spot
from ftkit.data.lanes.workers import Pool
from ftkit.data.positions import parts_of
from ftkit.data.proxy import inner_loader
from ftkit.errors import ConfigError, JobMismatch

logger = logging.getLogger(__name__)

_LONG = 10_000
"""From this many batches on, a lane may be endless, so the waiting lanes get their turn."""
_MOST_LOST_DRAWS = 4096
"""A lost step learns nothing from the other ranks. A loop that never votes must still end."""

_WAITING = (
    "%d of the %d lanes of the loader %r were never trained, because with interleave=False they wait for the "
    "end of other lanes. If the lanes are endless, remove that argument of ftkit.Lanes"
)
_FEW_LANES = (
    "the stream has only %d lane(s), so several ranks read each lane in full. Give it more lanes, "
    "for example with reshard() of `datasets` (docs/data.md)"
)
_DIFFERENT = (
    "the lanes of this replica differ from those of its peers or of the checkpoint. Use the same files in "
    "the same order, the same batch size on all replicas, and the same arguments of ftkit.Lanes, and give "
    "shuffle() and interleave_datasets() a fixed seed"
)
_CHANGED = f"{_DIFFERENT}. {WAY_ON}"
_REMIXED = "the stream's probabilities have changed from %s to %s; each source continues where it was"
_GROWN = "the data has changed from %d to %d lanes; the added files follow the others, which continue"
_REVISED = "the stream has the new revision %d, so the epoch's data begins again"


def laned_loader(loader: Any) -> Any:
    """Return the torch DataLoader over `Lanes` that is behind a loader, or None if there is none."""
    first, *later = vars(loader)["pipeline"] if type(loader).__name__ == "WebLoader" else [loader]
    inner = DataLoader(first, batch_size=None) if isinstance(first, Lanes) else inner_loader(first)
    if not isinstance(_dataset_of(inner), Lanes):
        roots = [inner, *(part.dataset for part in parts_of(inner) if isinstance(part, DataLoader))]
        if any(isinstance(part, Lanes) for root in roots for part in parts_of(root)):
            raise ConfigError(
                "the prepared loader reads ftkit.Lanes through another object, so the lanes cannot be "
                "divided; give them to a DataLoader directly, and move the wrapper's work into `transform`"
            )
        return None
    if later or type(inner).__iter__.__module__.partition(".")[0] not in ("torch", "torchdata"):
        raise ConfigError(
            f"ftkit reads lanes without the __iter__ or the stages of {type(loader).__name__}; move their "
            "work into the stream, into its transform, or into the collate_fn of a torch DataLoader"
        )
    return inner


def _dataset_of(loader: Any) -> Any:
    dataset: Any = getattr(loader, "dataset", None)
    return dataset.dataset if type(dataset).__name__ == "IterableDatasetShard" else dataset  # Accelerate's


class LaneDraw(NamedTuple):
    """The result of drawing one batch for each rank that has one."""

    table: LaneTable
    served: list[int]
    """The slots with a batch. One whose rank has just died is included, so the others need no weights."""
    is_last: bool
    batches: dict[int, Any]
    """The batches and the fillers of this rank's slots."""
    place: object
    """Identifies this rank's batch. It is None for a filler."""
    spots: list[Spot]
    """The batches of `served`, except those of the ranks that have died."""
    num_skipped: int
    """How many batches were skipped directly before this rank's, in the same lane."""


class LanedSource:
    """One rank's view of a stream in lanes.

    Args:
        loader: the result of `laned_loader`.
        exchange: all-gathers bytes over all ranks of the step. It returns None if the step is lost.
        on_progress: called with the batch that a replay has reached, and the batch that it must reach.
        num_planned: the number of ranks for which the job is planned.
    """

    def __init__(
        self,
        loader: Any,
        exchange: Callable[[bytes], list[bytes] | None],
        on_progress: Callable[[int, int], None],
        num_planned: int = 0,
    ) -> None:
        self._num_planned = num_planned
        self._loader = loader
        self._lanes: Lanes = _dataset_of(loader)
        self._exchange = exchange
        self._pool = Pool(loader, self._lanes, on_progress)
        self.revision = self._lanes.revision
        self._committed: dict[int, LaneTable] = {}
        """The table of the latest committed step, by the number of its epoch."""
        self._draws: dict[tuple[int, int], LaneDraw] = {}
        """The step's draws by epoch and index. A draw that repeats a peek must not exchange reports again."""
        self._is_running = False
        self._spots: dict[tuple[int, int], Spot] = {}
        """The batches of all ranks since the last committed draw, by epoch and position in the ledger."""

    def deal(
        self, start: Place, owners: Sequence[Owner], me: Owner, takers: Sequence[Owner] = ()
    ) -> LaneDraw:
        """Make the draw at the ledger's place `start`. All ranks must call this together.

        In a trial of `check_gradients`, each of `takers` gets the batch of the owner at the same index.
        """
        key = start.epoch, start.index
        self._draws[key] = draw = self._draws.get(key) or self._draw(start, owners, me, takers or owners)
        return draw

    def label(self, epoch: int, spots: Sequence[Spot]) -> str:
        """Return the offsets and the files of these batches."""
        lanes = self._lanes
        size = self._loader.batch_size or 1
        sizes = self._committed_table(epoch).sizes
        return "; ".join(
            f"samples {at} to {at + size - 1} of {lanes.name_of(lanes.locate(epoch, number, sizes)[0])}"
            for number, at in spots
        )

    def _committed_table(self, epoch: int) -> LaneTable:
        """Return a copy of an epoch's table for this loader's batch size, which a resume may have changed."""
        lanes = self._lanes
        size = self._loader.batch_size or 1
        declared = lanes.num_lanes, size, size, lanes.interleave, lanes.repeat, lanes.identity
        new = LaneTable(*declared, mix=lanes.mix, revision=lanes.revision, files=lanes.files)
        table = self._committed.get(epoch, new).copy()
        if table.revision < lanes.revision:
            warn_once(_REVISED, lanes.revision)
            table = new
        elif lanes.extends(table.num_lanes, table.identity, table.files):
            warn_once(_GROWN, table.num_lanes, lanes.num_lanes)
            table = table.grown(lanes.num_lanes, lanes.identity, lanes.files)
        has_other_sources = table.mix and [*map(len, table.mix)] != [*map(len, lanes.mix)]
        if (table.identity, table.revision) != (lanes.identity, lanes.revision) or has_other_sources:
            raise JobMismatch(_CHANGED)
        if table.mix != lanes.mix:
            if table.mix:
                warn_once(_REMIXED, table.mix, lanes.mix)
            table.remix(lanes.mix)
        if table.batch_size != size and any(cursor.stride > 1 for cursor in table.cursors.values()):
            raise JobMismatch(f"ranks share lanes, so this epoch needs a batch size of {table.batch_size}")
        return replace(table, batch_size=size)

    def _begin_draw(self, start: Place, num_owners: int) -> tuple[LaneTable, tuple[Spot, ...]]:
        """Return the table that the draw at `start` may change, and the batches that it must pass over."""
        before = self._draws.get((start.epoch, start.index - 1))
        table = before.table.copy() if before else self._committed_table(start.epoch)
        self._pool.begin(start.epoch, table.block)
        if self._lanes.may_be_endless and not start.index % 16:
            is_long = any(one.position >= _LONG * table.block for one in table.cursors.values())
            table.interleaves |= is_long and table.num_waiting() > 0
        if table.num_lanes < num_owners and not table.repeats:
            warn_once(_FEW_LANES, table.num_lanes)
        skips = tuple(  # The ledger has skipped these batches of a failed step.
            spot
            for (epoch, at), spot in (() if before else self._spots.items())
            if epoch == start.epoch and start.within.skipping([(at, at + 1)]) == start.within
        )
        return table, skips

    def _note_spots(
        self, start: Place, table: LaneTable, offers: Sequence[LaneOffer]
    ) -> dict[int, LaneCursor]:
        """Record which positions of the ledger the offered batches get, and return their cursors."""
        spans, _ = start.within.take(len(offers), None)
        for at, offer in zip((at for span in spans for at in range(*span)), offers, strict=True):
            self._spots[start.epoch, at] = table.cursors[offer.key].spot
        return {offer.key: table.cursors[offer.key] for offer in offers}

    @property
    def _has_lost_many(self) -> bool:
        return len(self._draws) >= _MOST_LOST_DRAWS

    def _draw(self, start: Place, owners: Sequence[Owner], me: Owner, takers: Sequence[Owner]) -> LaneDraw:
        before = self._draws.get((start.epoch, start.index - 1))
        table, skips = self._begin_draw(start, len(owners))
        # The gradient of a filler would count if a real batch followed it in the same step.
        offers, silent, (batch, place) = self._agree(
            table, owners, me, skips, abstains=bool(before and not before.place)
        )
        cursors = self._note_spots(start, table, offers)
        num_skipped = max([table.skipped_before(one) for one in cursors.values() if one.owner == me] or [0])
        slots = {owner: slot for slot, owner in enumerate(owners)}
        served = [slots[owner] for owner in (*map(table.take, offers), *silent)]
        own = takers.index(me)
        is_filler = place is None
        if takers != owners:
            taker_of = dict(zip(owners, takers, strict=True))
            lent = {
                key: cursor for key, cursor in cursors.items() if taker_of[cursor.owner] == me != cursor.owner
            }
            batch = self._borrow(lent, batch)
            is_filler = batch is None or own not in served
        if offers and all(offer.is_last for offer in offers):  # The remaining lanes may be empty.
            self._agree(table, owners, me, (), abstains=False)
        if served and is_filler:
            batch = copy.deepcopy(self._pool.filler(me))
        is_last = table.has_ended or (not offers and self._has_lost_many)
        spots = [cursor.spot for cursor in cursors.values()]
        return LaneDraw(table, served, is_last, {own: batch}, place, spots, num_skipped)

    def _borrow(self, lent: dict[int, LaneCursor], own: Any) -> Any:
        """Return the batch at another rank's cursor, or `own` without one. All ranks wait for the replays."""
        self._pool.replace_filler()  # It may be the bad batch.
        while True:
            batch = self._pool.borrow(*next(iter(lent.items()))) if lent else own
            if b"seeks" not in (self._exchange(b"seeks" if lent and batch is None else b"ready") or ()):
                return batch

    def _agree(
        self, table: LaneTable, owners: Sequence[Owner], me: Owner, skips: tuple[Spot, ...], *, abstains: bool
    ) -> tuple[list[LaneOffer], list[Owner], tuple[Any, object]]:
        """Return the offers for the next draw, the ranks that have not reported, and this rank's batch."""
        while True:
            own, offered = self._report(table, me, table.assign(owners), abstains=abstains)
            abstains = False
            answers = self._exchange(
                msgspec.msgpack.encode(replace(own, skips=skips, num_planned=self._num_planned))
            )
            if answers is None:
                return [], list(owners), offered
            reports = self._comparable([msgspec.msgpack.decode(one, type=LaneReport) for one in answers], own)
            if (offers := table.accept(reports)) is not None:
                self._is_running = True
                heard = {report.slot for report in reports}
                return offers, [owner for slot, owner in enumerate(owners) if slot not in heard], offered

    @staticmethod
    def _comparable(reports: list[LaneReport], own: LaneReport) -> list[LaneReport]:
        """Return the reports on the job's lanes. A new rank with other lanes leaves, and counts as dead."""
        if max(reports, key=lambda report: report.is_running).identity != own.identity:
            raise JobMismatch(_DIFFERENT)
        return [report for report in reports if report.identity == own.identity]

    def _report(
        self, table: LaneTable, me: Owner, moved: list[int], *, abstains: bool
    ) -> tuple[LaneReport, tuple[Any, object]]:
        """Load the batch whose turn it is. Return the report, and the batch with its place."""
        cursors = table.owned_by(me)
        ready = self._pool.ready(cursors, moved, needs_all=not self._is_running)
        return self._offer(table, table.owners.index(me), cursors, [] if abstains else ready)

    def _offer(
        self, table: LaneTable, slot: int, cursors: dict[int, LaneCursor], ready: list[int]
    ) -> tuple[LaneReport, tuple[Any, object]]:
        """Do that for one owner, of whose `cursors` the keys `ready` can be read now."""
        identity = zlib.crc32(ascii((table.identity, table.batch_size, table.mix, table.revision)).encode())
        report = LaneReport(slot, identity, self._loader.num_workers or 1, self._is_running)
        if not ready:
            return replace(report, seeks=bool(cursors)), (None, None)
        cursor = cursors[key := table.due(ready)]
        loaded, is_last = self._pool.load(key, cursor.position, table.following(cursor))
        offer = LaneOffer(key, is_last, None if loaded.point == cursor.point else loaded.point, loaded.mark)
        if not loaded.point or cursor.spot in table.skipped:
            return replace(report, offer=offer, is_void=True), (None, None)
        return replace(report, offer=offer), (loaded.batch, cursor.spot)

    def settle(self, place: Place, voters: Collection[str]) -> None:
        """End the step, after which the ledger is at `place`. A failed step has no voters."""
        if voters and self._draws:  # Another optimizer's step may precede the draw that skips a batch.
            self._spots = {}
        if voters and (draw := self._draws.get((place.epoch, place.index - 1))):
            draw.table.settle(voters)
            self._committed = {place.epoch: draw.table}
            if draw.place:
                self._pool.keep(*draw.batches.values())
            self._pool.release(draw.table.cursors)
        self._draws = {}

    def savepoint(self) -> Callable[[], None]:
        """Return a function that undoes the next call of `settle`."""
        return partial(self._return_to, self._committed, self._spots)

    def _return_to(self, committed: dict[int, LaneTable], spots: dict[tuple[int, int], Spot]) -> None:
        self._committed = committed
        self._draws = {}
        self._spots = spots | self._spots

    def name_waiting(self, name: str) -> None:
        """After the training, name the waiting lanes of a function if no lane has ended."""
        for table in self._committed.values():
            are_all_open = table.num_begun == len({cursor.number for cursor in table.cursors.values()})
            if are_all_open and self._lanes.is_function and (waiting := table.num_waiting()):
                logger.warning(_WAITING, waiting, table.num_lanes, name)

    def close(self) -> None:
        """Stop the workers."""
        self._pool.close()

    def save(self) -> str:
        """Return the committed cursors as JSON."""
        return msgspec.json.encode(self._committed).decode()

    def load(self, saved: str, *, is_resume: bool = False) -> None:
        """Continue from the cursors of a peer or of a checkpoint."""
        if saved != self.save():
            self._spots = {}
        self._committed = msgspec.json.decode(saved, type=dict[int, LaneTable])
        if is_resume:
            for table in self._committed.values():
                table.cursors = {
                    key: replace(cursor, is_resumed=True) for key, cursor in table.cursors.items()
                }
        self._draws = {}
