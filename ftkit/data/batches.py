"""Assign the batches of a framework's training loader to the replicas.

ftkit wraps the loader that the framework would use under DDP. Fetching a batch from the wrapper begins a
training step.

A job is planned for a certain number of ranks. The batches that DDP would give to all of these ranks form one
sequence per epoch. Each step takes the next batches of the sequence, one for each rank that takes part. If
the planned number of replicas is present, each rank therefore gets the same batches as under DDP.

The `Ledger` holds the epoch and the position in the sequence. A loop of the script ends with the sequence.
With the setting `planned_epochs`, it ends after `len(loader)` batches, and the next loop continues there.
"""

from __future__ import annotations

import copy
import logging
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import replace
from itertools import islice
from typing import Any

import msgspec
from torch.utils.data import IterableDataset

from ftkit.core.role import Role
from ftkit.data import sharding
from ftkit.data.feed import Feed
from ftkit.data.indexed import IndexedEpoch, IndexedSource, batch_size_of, has_order
from ftkit.data.lanes.source import LanedSource, laned_loader
from ftkit.data.ledger import TRIES, Deal, Place
from ftkit.data.loader import Iteration
from ftkit.data.positions import OwnPositions
from ftkit.data.proxy import LoaderProxy, inner_loader, length_of, patched
from ftkit.data.randomness import Randomness
from ftkit.data.replay import Replay
from ftkit.data.stream import StreamPosition, num_positions
from ftkit.data.streamed import StreamedEpoch, StreamedSource, iterate, iterate_whole
from ftkit.errors import ConfigError, FtkitError, JobMismatch
from ftkit.manager import Manager, driver_of
from ftkit.runtime.activity.timer import Use
from ftkit.runtime.features.library_check import check_split_by_node

logger = logging.getLogger(__name__)

Follow = Callable[[int | None], None]
"""A callback for each drawn batch. It receives the number of steps left in the epoch, or None if unknown."""

_OTHER_ORDER = (
    "the replicas divide the loader %r among themselves, but their first batches differ. Unless it draws or "
    "augments samples at random, some are repeated and others lost; seed its shuffles (docs/porting.md)"
)

_NO_LANES = (
    "the stream of the loader %r is not divided into lanes, so %s, and a replica that joins or resumes "
    "replays the epoch from its start. ftkit.Lanes avoids both (docs/data.md)"
)
_UNPLANNED = "lanes have no length, so planned_epochs has no effect on the loader %r; limit the steps instead"

_FAR = 2**40
"""A position beyond the end of every epoch."""


def planned_world_size(manager: Manager) -> int:
    """Return the number of processes for which the job is planned."""
    return manager.planned_replicas() * manager.settings.group_world_size


class Batches(LoaderProxy):
    """A proxy for a data loader that yields only this rank's batches and forwards all other attributes.

    Args:
        manager: the manager of this replica.
        loader: the loader that the framework would use under DDP.
        follow: called for each drawn batch with the number of steps left in the epoch, or None if unknown.
        name: a name for this loader that is unique within the job.
        splits: Accelerate's `DataLoaderConfiguration`, if the loader is to be divided as Accelerate does it.
        restarts: whether `iter()` skips the rest of a partly read epoch and starts the next epoch.
        epoch_of: returns the framework's epoch number. When the number increases, a new data epoch begins.
        on_iter: called at the start of `iter()`.
        tensor_parallel: the number of consecutive ranks that read the same batches, and count as one rank.
        is_plain: whether no framework has divided the loader. Its `DistributedSampler` is then run for the
            planned ranks, and the batches of any other loader are dealt out in turn.
        sets_epoch: returns whether to call the samplers' `set_epoch`, which the script may do itself.
        is_rebuilt: whether `replace` may bring other data, so that an epoch cannot leave batches to the next.
    """

    def __init__(
        self,
        manager: Manager,
        loader: Any,
        follow: Follow,
        *,
        name: str,
        splits: Any = None,
        restarts: bool = False,
        epoch_of: Callable[[], int] | None = None,
        on_iter: Callable[[], None] = lambda: None,
        tensor_parallel: int = 1,
        is_plain: bool = False,
        sets_epoch: Callable[[], bool] = lambda: True,
        is_rebuilt: bool = False,
    ) -> None:
        self._is_rebuilt = is_rebuilt
        self._manager, self._driver, self._follow = manager, driver_of(manager), follow
        self._name, self._splits, self._restarts, self._epoch_of = name, splits, restarts, epoch_of
        self._on_iter, self._is_plain, self._sets_epoch = on_iter, is_plain, sets_epoch
        if not is_plain:
            self._driver.passes.note_framework()
        self._rank = manager.settings.group_rank // tensor_parallel
        self._num_ranks = manager.settings.group_world_size // tensor_parallel
        self._open: dict[int, IndexedEpoch | StreamedEpoch] = {}
        self._replay = Replay(manager, name)
        self._use(loader)
        if self._lanes and manager.settings.planned_epochs:
            logger.warning(_UNPLANNED, name)
        # The replicated state.
        self._first_epoch = 0
        self._framework_epoch: int | None = None
        self._begun: dict[int, dict[str, Any]] = {}
        """The world size, batch size and number of batches with which each open epoch began.

        A saved position in the epoch is valid only for these values. A replica that resumes mid-epoch
        therefore compares them with the values of its own loader.
        """
        self._agreed_world_size = 0
        # The running step.
        self._own_ranks: list[int] = []
        """For each batch that this replica has drawn in the step, the rank that has got it."""
        self._index = 0
        self._asked: set[tuple[str, int, int]] = set()
        """The collectives of the step's draws. A draw that repeats a peek must not repeat them."""
        self._first_hash = 0
        """The hash of the first batch of a stream that the replicas divide among themselves, or 0."""
        self._stands_in = False
        self._ranks: dict[str, int] = {}
        """The number of ranks of each replica. Empty if all replicas have the same number."""
        # Local to this process.
        self._loop: int | None = None
        """The number of the epoch that the script's current `for` loop is reading.

        The loop stops when the job moves past this epoch. The value is None until the loop gets its first
        batch.
        """
        self._next_loop = 0
        self._votes_before = 0
        """The ledger's number of votes when the current loop began."""
        self._is_exhausted = self._has_committed = False
        self._planned: int | None = None
        """The number of draws after which the current loop ends, or None if it ends with the data."""
        self._total = 0
        """The number of batches in the latest epoch, or 0 if it is unknown."""
        self._next_unseen: int | None = None
        """The first epoch for which this process has not run the samplers yet.

        A replica that joins late has missed some epochs. It runs its samplers once for each missed epoch,
        because a custom sampler may keep state between epochs.
        """
        self._owes_note = isinstance(getattr(loader, "dataset", loader), IterableDataset)
        self._num_failed = 0
        self._received: tuple[object, dict[str, Any]] | None = None
        """A pair of the data source and the sampler RNG states that it got from a peer or a checkpoint.

        The framework may build a new loader before the next batch is read. The RNG states are then loaded
        again, for the new loader.
        """
        manager.register_state_dict_fn(name, self.load_state_dict, self.state_dict)
        self._feed = Feed(manager, name, "batches", self._describe_left)
        self._ledger = self._feed.ledger
        manager.on_vote(self._compare_order)
        manager.on_commit(self._commit)
        manager.on_abort(self._abort)
        self._driver.on_quorum(self._agree)
        self._driver.state.around_load.append(lambda: self._positions.not_loading())
        self._driver.declare_data(lambda: False, self._close)

    def _use(self, loader: Any, *, as_stream: bool = False) -> None:
        split, planned = None, self._planned_size()
        laned = laned_loader(loader)
        self._lanes = None if laned is None else LanedSource(laned, self._exchange, self._replay)
        """The supplier of the batches if the loader reads lanes. `_source` then opens no epoch."""
        if self._lanes and getattr(self._splits, "split_batches", False):
            raise ConfigError("ftkit.Lanes gives each rank whole batches; turn off split_batches")
        if self._splits:
            from ftkit.data import accelerated  # Accelerate is optional

            loader, split = accelerated.prepare(loader, self._splits, planned)
        self._loader, inner = loader, inner_loader(loader)
        self._positions = OwnPositions(inner, self._name)
        self._source: IndexedSource | StreamedSource
        if split is None and not as_stream and has_order(inner, is_plain=self._is_plain):
            self._source = IndexedSource(loader, self._replay, is_plain=self._is_plain)
        elif self._is_plain or self._lanes:
            self._source = StreamedSource(loader, self._replay, lambda _: iterate(loader), planned)
        else:
            self._source = StreamedSource(loader, self._replay, split, planned if split else 1)
        self._deals = self._is_plain and sharding.sharder_of(inner) is None
        self._is_planned = self._is_plain or (self._source.is_shared and self._source.world_size == planned)
        """Whether the loader is sharded for the job's planned world size.

        This replica may learn of a different planned world size when it joins the job. If this flag is True,
        the loader is then sharded for the new size.
        """

    def replace(self, loader: Any) -> None:
        """Replace the wrapped loader with one that the framework has built for a new epoch."""
        self._close()
        before = self._lanes
        self._use(loader)
        if before and self._lanes:
            self._lanes.load(before.save())
        self._next_unseen = _FAR  # its samplers have missed no epoch

    def _close(self) -> None:
        self._open.clear()
        (self._lanes or self._source).close()

    # -- properties ------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return the number of steps of an epoch with the planned number of replicas."""
        if self._deals:
            return -(-len(self._loader) // self._world_size())
        return self._source.num_steps(self._world_size())

    def _planned_size(self) -> int:
        return self._manager.planned_replicas() * self._num_ranks

    def _world_size(self) -> int:
        return self._planned_size() if self._is_planned else self._source.world_size

    @property
    def _place(self) -> Place:
        return self._ledger.place

    @property
    def index(self) -> int:
        """The job's index of the latest batch in the script's loop."""
        return self._index

    @property
    def num_skipped(self) -> int:
        """How many batches the job has skipped for good."""
        return self._place.num_skipped

    def _describe_left(self) -> str:
        place, world_size = self._place, self._world_size()
        total = self._total or (self._planned or 0) * world_size
        done = place.within.position - num_positions(place.within.holes)
        left, size = place.lag * total + place.index * world_size - done, batch_size_of(self._loader)
        if not self._planned or left <= 0:
            return ""
        return f"up to {left * size} samples ({left} batches)" if size else f"the samples of {left} batches"

    @property
    def data_epoch(self) -> int:
        """The epoch that the job's data position has reached, counting only committed steps."""
        return self._place.epoch

    @property
    def is_at_end(self) -> bool:
        """Whether the current loop over this loader has drawn its last batch."""
        return self._loop is not None and (self._ledger.after or self._place).loop > self._loop

    @property
    def has_committed_end(self) -> bool:
        """Whether the script's current `for` loop has read its last batch, and that step has succeeded."""
        return self._loop is not None and self._place.loop > self._loop

    @property
    def stands_in(self) -> bool:
        """Whether this rank's latest batch is only a filler.

        At the end of an epoch, there may be fewer batches than ranks. A rank without a batch then gets a
        duplicate of another rank's batch.
        """
        return self._stands_in

    # -- iteration -------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Any]:
        """Return an iterator that starts at the job's data position and stops at the end of that epoch."""
        self._on_iter()
        loop = self._loop
        if loop is not None and self._restarts:
            self._manager.finish_step()
            after = self._ledger.after
            has_trained = after is not None and self._driver.passes.num_begun > 0
            has_voted = self._ledger.num_votes > self._votes_before
            if not (has_trained or has_voted or self._is_exhausted):
                self.put_back()
            elif not self.is_at_end and (has_trained or self._place.index):
                self._restart(loop + 1)
            elif not self.is_at_end:
                self._move_to(self._place)
            elif after is not None and self._has_committed and not (has_trained or self._place.index):
                self._move_to(after)  # The script has only read the data.
        if loop is not None and self.is_at_end:
            self._next_loop = loop + 1
        self._loop = None
        self._votes_before = self._ledger.num_votes
        self._is_exhausted = False
        return Iteration(self.__next__)

    def put_back(self) -> None:
        """Hand out the batches of the running step again, because the script has only looked at them."""
        place, source = self._place, self._source
        if self._ledger.after is None:
            return
        has_wrong_weight = len(self._ledger.deals) > 1 and any(kind == "weight" for kind, *_ in self._asked)
        self.end_loop()
        self._move_to(place)
        self._loop, self._next_loop = None, min(self._next_loop, place.loop)
        if has_wrong_weight:
            self._driver.give_step_up("the script has read the data without training on it")
        if self._lanes or self._sets_epoch() or not sharding.epoch_takers(self._loader):
            return
        self._open.clear()  # The script may have called `set_epoch` since.
        if place.within.position or place.lag:
            return
        if isinstance(source, IndexedSource):  # After a resume, the random states include the peek.
            source.reseed(place.epoch, draws=self._has_committed or not self._driver.current_step())
        elif isinstance(source, StreamedSource):
            source.reseed(place.epoch)

    def look(self) -> Iterator[Any]:
        """Yield the wrapped loader's own batches, without a step and without changing any random state."""
        loader = inner_loader(self._loader)
        randomness, batches = Randomness([loader, *sharding.samplers_of(loader)]), iterate_whole(loader)
        states = randomness.get()
        self._next_unseen = (self._next_unseen or self._first_epoch) + 1
        while True:
            with randomness.using(states):
                found = [*islice(batches, 1)]
            if not found:
                return
            yield found[0]

    def _is_new(self, kind: str, start: Place) -> bool:
        """Record a collective of the draw at `start`, and return whether this step has yet to run it."""
        key = kind, start.epoch, start.index
        is_new = key not in self._asked
        self._asked.add(key)
        return is_new

    def __next__(self) -> Any:
        """Return this rank's next batch. If no training step is running, begin one first."""
        self._manager.finish_step()  # for a script that calls `should_commit` and updates the model itself
        self._stop_at_end()  # without beginning a step, because the peers may have finished
        self._driver.start_step()
        self._follow_framework()
        while True:
            self._stop_at_end()
            if self._lanes:
                return self._draw_from(self._lanes)
            epoch = self._epoch(self._ledger.head)
            start = self._ledger.head
            if self._deals and not start.within.position and self._is_new("order", start):
                epoch = self._agree_on_order(start)
            owners = self._owners()
            with self._positions.watching() if isinstance(epoch, StreamedEpoch) else nullcontext():
                total = epoch.length(start.within.position + len(owners) + 1)
            if self._loop is None:
                is_planned = self._manager.settings.planned_epochs and self._source.is_shared
                self._planned = length_of(self) if is_planned else None
                if total == 0 or not start.within.ended(total):
                    self._loop = max(start.loop, self._next_loop)
            if not start.within.ended(total):
                return self._draw(epoch, start, owners, total)
            self._move_to(start.wrapped(total, self._planned))

    def _stop_at_end(self) -> None:
        if self.is_at_end:
            self.end_loop()
            self._driver.complete_state()
            raise StopIteration

    def end_loop(self) -> None:
        """Stop the workers of the script's current loop."""
        self._is_exhausted = True
        for epoch in self._open.values():
            epoch.close()

    def skip_rest(self) -> None:
        """Continue with the next epoch, because the script has left its loop early."""
        if self._loop == self._place.loop and self._ledger.after is None:
            self._restart(self._loop + 1)

    def _restart(self, loop: int) -> None:
        """Leave out the rest of the epoch, and begin the loop with this number."""
        self._settle(self._place.epoch, self._place.within.position)
        self._move_to(self._place.restarted(loop))

    def _settle(self, number: int, position: int) -> None:
        """Tell a lazily read sampler that the epoch `number` ends at `position`."""
        epoch = self._open.get(number)
        if isinstance(self._source, IndexedSource) and isinstance(epoch, IndexedEpoch):
            self._source.settle(number, epoch, position)

    def _agree_on_order(self, start: Place) -> IndexedEpoch | StreamedEpoch:
        """Return an epoch in the first rank's order. The ranks may have shuffled with different seeds."""
        if isinstance(self._source, IndexedSource):
            with self._driver.channel() as channel:
                orders = channel.all_gather(self._source.order_of(start.epoch).encode())
            if orders and self._source.adopt_order(start.epoch, orders[0].decode()):
                self._open.pop(start.epoch).close()
        return self._epoch(start)

    def _follow_framework(self) -> None:
        """Start a new pass over the data if the framework has started a new epoch.

        If the script has its own training loop, the framework counts no epochs. The first pass then gets the
        epoch number that the script has passed to `set_epoch`.
        """
        if self._epoch_of is not None:
            known, self._framework_epoch = self._framework_epoch, self._epoch_of()
            if known is not None and self._framework_epoch > known:
                self._loop = self._received = None
                if self._place.index:
                    self._restart(self._place.loop + 1)
        elif self._loop is None and self._ledger.head == Place(self._first_epoch):
            self._first_epoch = max(self._first_epoch, sharding.announced_epoch(self._loader))
            self._move_to(Place(self._first_epoch))

    def _owners(self) -> list[tuple[str, int]]:
        """Return the replica and the rank that take each batch of a draw."""
        if not self._source.is_shared:
            return [(self._driver.acts_for, self._rank)]
        takers = self._feed.takers()
        return [(taker, rank) for taker in takers for rank in range(self._ranks.get(taker, self._num_ranks))]

    def _epoch(self, place: Place) -> IndexedEpoch | StreamedEpoch:
        """Return the batches of an epoch, and run the samplers for it if they have not run yet."""
        number, is_committed = place.epoch, place.epoch == self._place.epoch
        first = self._place.first_needed if is_committed else 0
        if number in self._open and self._open[number].seek(first):
            return self._open[number]
        for other in self._open.values():
            other.close()
        if self._received is not None and self._received[0] is not self._source:
            self._source.load_state_dict(self._received[1])  # the peers use the loader that was built since
        self._received = None
        replaying = nullcontext if self._source.is_shared else self._driver.state.replaying
        with replaying():
            for _ in range(self._first_epoch if self._next_unseen is None else self._next_unseen, number):
                if isinstance(self._source, IndexedSource):
                    self._source.skip_epoch(has_state=bool(self._positions.found))
                else:
                    self._source.skip_epoch()
                self._replay(0, first)
        self._next_unseen = number + 1
        begun = self._begun.get(number, {}) if is_committed and self._place.within.position else {}
        world_size = begun.get("world_size") or self._agreed_world_size or self._world_size()
        with self._announcing(place), replaying() if begun else nullcontext(), self._positions.watching():
            self._open[number] = epoch = self._source.open(number, world_size)
            self._begun[number] = {
                "world_size": world_size,
                "batch_size": batch_size_of(self._loader),
                "total": epoch.total,
                "declared": epoch.declared if isinstance(epoch, IndexedEpoch) else None,
            }
            if begun:
                self._convert_position(begun, self._begun[number])
                first = self._place.first_needed
            epoch.seek(first)
            epoch.length(first + 1)  # A stream begins, and skips its earlier batches, only when it is read.
        self._total = epoch.total or self._begun[number]["declared"] or 0
        return epoch

    @contextmanager
    def _announcing(self, place: Place) -> Iterator[None]:
        """Make the samplers shuffle for the epoch of `place` within the context."""
        with ExitStack() as stack:
            if self._sets_epoch():
                # This may be a peek before `manager.epochs`, in which the script sets the epoch itself.
                for sampler in sharding.samplers_of(self._loader):
                    if (
                        self._is_plain
                        and not self._has_committed
                        and "epoch" in getattr(sampler, "__dict__", ())
                    ):
                        stack.enter_context(patched(sampler, epoch=sampler.epoch))
                known = self._framework_epoch
                sharding.set_epoch(self._loader, place.epoch if known is None else max(0, known - place.lag))
            else:
                stack.enter_context(sharding.lagging(self._loader, place.lag, place.loop))
            yield

    def _convert_position(self, saved: dict[str, Any], own: dict[str, Any]) -> None:
        """Check a saved mid-epoch position against this replica's loader.

        The position counts batches, so it is rescaled if the batch size has changed. If the batch size is the
        same but the epoch has a different number of batches, `JobMismatch` is raised.
        """
        old, new = saved.get("batch_size"), own["batch_size"]
        key = "declared" if None in (own["total"], saved.get("total")) else "total"
        if not self._source.is_shared:
            return
        if old and new and old != new:
            world_size = own["world_size"]
            position = self._place.first_needed // world_size * old // new * world_size
            logger.warning(
                "the batch size of the data loader %r has changed from %d to %d in the middle of an epoch; "
                "up to one step's samples may be repeated",
                self._name,
                old,
                new,
            )
            index = self._place.index * old // new
            self._ledger.move_to(replace(self._place, within=StreamPosition(position), index=index))
        elif saved.get(key) not in (None, own[key]):
            raise JobMismatch(
                f"the data loader {self._name!r} has {own[key]} batches in the current epoch, "
                f"but the state from a checkpoint or peer expects {saved[key]}; "
                "give all replicas the same dataset and sampler"
            )

    def _draw(
        self,
        epoch: IndexedEpoch | StreamedEpoch,
        start: Place,
        owners: list[tuple[str, int]],
        total: int | None,
    ) -> Any:
        count, me = len(owners), self._driver.acts_for
        spans, within = start.within.take(count, total)
        positions = [at for span in spans for at in range(*span)]
        after = start.drawn(within).wrapped(total, self._planned)
        if self._is_rebuilt and not after.index and after.within.position:
            after = Place(
                after.epoch + 1,
                lag=after.lag - 1,
                skipped_before=after.num_skipped + (within.left(total) or 0),
            )
        if self._source.is_shared:
            self._deal(start, after, owners[: len(positions)], positions, count)
        else:
            self._ledger.draw(after, Deal(start.epoch, self._feed.takers(), lambda _: spans, can_move=False))
        self._index = start.index
        slot = owners.index((me, self._rank))
        self._stands_in = slot >= len(positions)
        self._driver.passes.begin_batch(is_last=True, stands_in=self._stands_in)
        with self._driver.passes.timer.spend(Use.DATA):  # The loader need not be torch's.
            batch = epoch.get(positions[slot % len(positions)], count)
        is_stream = isinstance(epoch, StreamedEpoch)
        if positions[0] == 0 and self._source.is_shared and (is_stream or self._is_plain):
            first = epoch.order.indices(0) if isinstance(epoch, IndexedEpoch) else epoch.get(0, count)
            # The text covers strings too. Addresses, devices and the order of keys differ between processes.
            words = re.findall(r"\w+", re.sub(r"0x\w+|cuda:\d+", "", repr(first)))
            self._first_hash = 1 + zlib.crc32(ascii(sorted(words)).encode())
        if within.ended(total):
            self._settle(start.epoch, within.position)
        left = within.left(epoch.declared if total is None and isinstance(epoch, IndexedEpoch) else total)
        steps_left = None if left is None else -(-left // count)
        self._follow(max(0, self._planned - start.index - 1) if self._planned else steps_left)
        return batch

    def _draw_from(self, lanes: LanedSource) -> Any:
        """Draw from lanes. They decide which ranks have a batch, so the ledger's positions only count."""
        start = self._ledger.head
        owners = self._owners()
        with self._driver.passes.timer.spend(Use.DATA):
            draw = lanes.deal(start, owners, (self._manager.replica_id, self._rank))
        if self._loop is None:
            self._loop = max(start.loop, self._next_loop)
        if not draw.served:  # The lanes are empty, or their last batches were skipped.
            self._move_to(start.restarted(start.loop + 1))
            return next(self)
        spans, within = start.within.take(len(draw.served), None)
        after = start.restarted(start.loop + 1) if draw.is_last else start.drawn(within)
        self._deal(start, after, draw.served, [at for span in spans for at in range(*span)], len(owners))
        self._index = start.index
        self._stands_in = (self._driver.acts_for, self._rank) not in draw.served
        self._driver.passes.begin_batch(is_last=True, stands_in=self._stands_in)
        self._follow(0 if draw.is_last else None)
        return copy.copy(draw.batch)  # A repeated step needs the keys that the script pops.

    def _exchange(self, payload: bytes) -> list[bytes] | None:
        """All-gather bytes over all ranks, or make the step fail and return None."""
        with self._driver.channel() as channel:
            found = channel.exchange(payload)
        if found is None and self._driver.role is not Role.REHEARSING and not self._driver.errored():
            self._manager.report_error(FtkitError("the ranks could not agree on their lanes"), at_once=False)
        return found

    def _deal(
        self, start: Place, after: Place, served: list[tuple[str, int]], positions: list[int], count: int
    ) -> None:
        """Record that the ranks `served` take these positions, while the others of `count` ranks stand in."""
        takers = [taker for taker, _ in served]
        deal = Deal(
            start.epoch, takers, lambda i: [(positions[i], positions[i] + 1)], can_move=not self._lanes
        )
        self._ledger.draw(after, deal)
        self._own_ranks += [rank for taker, rank in served if taker == self._driver.acts_for]
        weighted = bool(self._ranks) or any(len(deal.takers) < count for deal in self._ledger.deals)
        if (after.epoch > start.epoch or weighted) and self._is_new("weight" if weighted else "bind", start):
            self._bind(weighted=weighted)

    def _bind(self, *, weighted: bool) -> None:
        """Make sure that the current step is repeated if a replica dies during the step.

        This is used when no later step could train on the dead replica's batch, for example at the end of an
        epoch.

        Set `weighted` if the replicas have unequal numbers of batches. Each replica's gradients are then
        weighted by its number of batches. Ranks that hold copies of the model each have their own weight.
        """
        manager = self._manager
        try:
            if weighted:
                ranks = self._own_ranks
                manager.set_weight(float(ranks.count(self._rank) if self._driver.copies > 1 else len(ranks)))
            else:
                self._driver.gather(0)
            if manager.members() != self._driver.step_members():
                raise FtkitError(
                    "a replica has died during the last step of an epoch, so the step is repeated"
                )
        except FtkitError as error:
            manager.report_error(error, at_once=False)

    # -- votes and quorums -----------------------------------------------------------------------------

    def _compare_order(self) -> None:
        """Warn in the first step of an epoch if the replicas read their common stream in different orders.

        Under DDP, Accelerate reads a stream on one rank, so a shuffle buffer may seed itself from the clock.
        """
        own = self._first_hash
        if own and self._driver.highest(own) > own:
            logger.warning(_OTHER_ORDER, self._name)

    def _commit(self) -> None:
        self._num_failed = 0
        if self._lanes:
            self._lanes.settle(self._place, self._manager.members())
        elif self._owes_note and self._ledger.num_votes:
            self._owes_note = False
            cost = (
                "each rank reads all of it" if self._source.is_shared else "a dead replica's batches are lost"
            )
            logger.info(_NO_LANES, self._name, cost)
        self._has_committed = True
        self._asked.clear()
        self._move_to(self._place)

    def _abort(self) -> None:
        self._num_failed += self._driver.role is not Role.REHEARSING
        if self._lanes:
            self._lanes.settle(self._place, ())
        self._asked.clear()
        self._move_to(self._place)

    def _move_to(self, place: Place) -> None:
        """Forget the draws of the running step, and close the epochs before `place`."""
        self._ledger.move_to(place)
        self._own_ranks = []
        self._first_hash = 0
        for number in [number for number in self._begun.keys() | self._open.keys() if number < place.epoch]:
            self._begun.pop(number, None)
            if number in self._open:
                self._open.pop(number).close()
            self._source.forget(place.epoch)

    def _agree(self) -> None:
        """Agree with the other replicas on how to read the data, after replicas have joined or left.

        The replicas agree on the world size, the epoch, and how many ranks each replica has. They also decide
        whether to skip the batches of a step that keeps failing.
        """
        highest, own = self._driver.highest, self._num_ranks
        self._ranks = {}
        if self._driver.shardings_differ():
            me = self._manager.replica_id
            ranks = {member: highest(own * (member == me)) or own for member in self._driver.step_members()}
            self._ranks = ranks if len(set(ranks.values())) > 1 else {}
        self._agreed_world_size = highest(self._world_size())
        # A script that leaves its loop after some batches counts them from where this replica joined.
        if (loop := highest(self._place.loop)) > self._place.loop:
            self._restart(loop)
        if highest(int(self._num_failed >= TRIES)):
            self._skip_disputed()
        if not self._source.is_shared and len(self._driver.step_members()) > 1:
            check_split_by_node(
                inner_loader(self._loader), highest, is_start=not self._manager.current_step()
            )

    def _skip_disputed(self) -> None:
        """Move past the batches of a step that fails on every retry.

        Such a step has a batch that the script discards on only some replicas. Those replicas read further
        than the others, so the positions never match. All replicas skip to the lowest position that any of
        them reached.
        """
        highest, place = self._driver.highest, self._place
        has_failed = self._num_failed > 0
        reached = self._ledger.reached.within.position if self._ledger.reached.epoch == place.epoch else _FAR
        far, near = highest(reached * has_failed), _FAR - highest((_FAR - reached) * has_failed)
        if place.within.position < near < far:
            skipped = (*place.within.holes, (place.within.position, near))
            logger.warning(
                "%d batches of %r are skipped, because their training step failed %d times in a row: the "
                "script discarded one of these batches on some replicas but not on the others",
                num_positions(skipped),
                self._name,
                TRIES,
            )
            self._num_failed = 0
            self._move_to(replace(place, within=place.within.skipping(skipped)))

    # -- the replicated state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the data position after the last committed step, and the RNG states used for shuffling."""
        return {
            "epoch": self._place.epoch,
            "batches": msgspec.to_builtins(self._place.within),
            "index": self._place.index,
            "lag": self._place.lag,
            "skipped": self._place.skipped_before,
            "first_epoch": self._first_epoch,
            "framework_epoch": self._framework_epoch,
            "loop": max(self._loop or 0, self._next_loop),
            "begun": dict(self._begun.get(self._place.epoch, {})),
            "positioned": self._positions.found,
            "order": {} if self._lanes else self._source.state_dict(),
            "lanes": self._lanes and self._lanes.save(),
        }

    def load_state_dict(self, state: Any) -> None:
        """Continue from the data position in a state that came from a peer or from a checkpoint."""
        self._positions.load(state.get("positioned"))
        self._asked.clear()
        if "batches" not in state:
            self._move_to(self._released_place(state))
        else:
            within = msgspec.convert(state["batches"], StreamPosition)
            index = state.get(
                "index", -(-within.position // (state["begun"].get("world_size") or self._world_size()))
            )
            self._move_to(Place(state["epoch"], within, state.get("lag", 0), index, state.get("skipped", 0)))
            self._first_epoch, self._framework_epoch = state["first_epoch"], state["framework_epoch"]
            self._next_loop = state["loop"]
            self._begun[state["epoch"]] = dict(state["begun"] or self._begun.get(state["epoch"], {}))
            if (
                self._is_plain
                and isinstance(self._source, IndexedSource)
                and state["order"].keys() == {"starts", "now"}
            ):
                self._use(self._loader, as_stream=True)  # Older releases read a sampler without a length so.
            theirs, own = state["order"], self._source.state_dict()
            # In a rehearsal, this replica may have shuffled an epoch before its peers did.
            if theirs != own and (
                not self._place.within.position or theirs.get("starts") != own.get("starts")
            ):
                self._open.clear()
            self._source.load_state_dict(state["order"])
        if self._place.within.position and bool(self._lanes) != bool(state.get("lanes")):
            raise JobMismatch(
                f"the loader {self._name!r} cannot begin or cease to use ftkit.Lanes in the middle of an "
                "epoch; finish the epoch with the original loader"
            )
        if self._lanes:
            self._lanes.load(state.get("lanes") or "{}")
        self._loop, self._received = None, (self._source, self._source.state_dict())

    def _released_place(self, state: Any) -> Place:
        """Read the position in the data from a checkpoint of an older ftkit release.

        Those releases counted samples, or batches per replica. This release counts the batches of all ranks.
        """
        if "position" in state:
            if not isinstance(self._source, IndexedSource):
                raise JobMismatch(
                    f"the checkpoint stores the position of the loader {self._name!r} as a sample index, but "
                    "that loader cannot be read by index; resume with the original map-style dataset"
                )
            return Place(self._source.resume_released(state, self._name))
        read = int(state.get("read", 0))
        if "length" in state and self._source.is_shared:  # each replica had read so many batches
            read *= self._world_size()
        return Place(int(state.get("epoch", 0)), StreamPosition(read), index=-(-read // self._world_size()))


def real_loader(batches: Batches) -> Any:
    """Return the loader behind the proxy."""
    return batches._loader
