"""Open the epochs of a user's loader in the same order of samples on all replicas."""

from __future__ import annotations

import copy
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from itertools import islice
from typing import Any

import msgspec

from ftkit.core.place import Limit, Place, StreamPosition, num_positions
from ftkit.data.counters import Counters
from ftkit.data.dealer import Dealer
from ftkit.data.discovery.division import Division
from ftkit.data.discovery.division_policy import DivisionPolicy
from ftkit.data.discovery.order_check import OrderCheck
from ftkit.data.discovery.stream_check import StreamCheck
from ftkit.data.discovery.wrappers import attribute_of_loader, outputs_of
from ftkit.data.lanes.source import laned_loader
from ftkit.data.planner import Unplanned
from ftkit.data.positions import OwnPositions, parts_of
from ftkit.data.proxy import inner_loader, length_of, patched
from ftkit.data.randomness import Randomness
from ftkit.data.shares import Shares
from ftkit.data.sources import sharding
from ftkit.data.sources.indexed import IndexedEpoch, IndexedSource, batch_size_of, has_order
from ftkit.data.sources.replay import Replay
from ftkit.data.sources.streamed import StreamedEpoch, StreamedSource, iterate, iterate_whole, renew_iterators
from ftkit.data.sources.streaming_libraries import library_of, undivide
from ftkit.data.sources.wrapped import WrappedLoader
from ftkit.data.torch_inside import own_iterators
from ftkit.errors import ConfigError, JobMismatch
from ftkit.manager import Manager, loader_interface, loops_of, state_of
from ftkit.migrations import BATCHES, place_after_reads
from ftkit.runtime.checks.library_check import check_split_by_node
from ftkit.runtime.feature import Feature, Poll

logger = logging.getLogger(__name__)

Epoch = IndexedEpoch | StreamedEpoch


class Epochs(Feature):
    """The source of a loader's batches, and its open epochs. `Batches` describes the arguments."""

    def __init__(
        self,
        manager: Manager,
        dealer: Dealer,
        loader: Any,
        *,
        name: str,
        splits: Any,
        is_plain: bool,
        sets_epoch: Callable[[], bool],
        divided: bool | None,
        is_split: bool,
        planner: Unplanned,
    ) -> None:
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._dealer = dealer
        self._planner = planner
        self._ledger = dealer.ledger
        self._name = name
        self._splits = splits
        self._is_plain = is_plain
        self._sets_epoch = sets_epoch
        self._open: dict[int, Epoch] = {}
        self._replay = Replay(manager, name)
        self._check = StreamCheck(manager, name)
        self._counters = Counters()
        self.division = Division(
            manager, dealer.num_ranks, loader, is_plain=is_plain, is_split=is_split, declared=divided
        )
        self.policy = DivisionPolicy(manager, dealer, self.division)
        self._order_check = OrderCheck(manager, dealer, self.policy.refuse_parts)
        self._shares = Shares(self.division, dealer)
        self._is_measured = False
        if not (is_plain and self._runtime.joined):  # A later loader may serve for one rank's evaluation.
            self._measure(loader)
        if self.division.has_shares:
            self._splits = None
            self._is_plain = True
        self._within = attribute_of_loader(loader) if is_plain and not self.division.has_shares else None
        """The attribute in which a wrapper has an indexed loader."""
        self._use(loader, self._within if self._may_unwrap(loader) else None)
        self._runtime.add_feature(self)
        self._accounted = Place()
        """The place after the latest commit. It is equal on all ranks."""
        self._first_epoch = 0
        self._framework_epoch: int | None = None
        self._begun: dict[int, dict[str, Any]] = {}
        """The world size, batch size and number of batches with which each open epoch began.

        A saved position in the epoch is valid only for these values. A replica that resumes mid-epoch
        therefore compares them with the values of its own loader.
        """
        self._agreed_world_size = self._agreed_loop = 0
        self._resumed_at: Place | None = None
        self.promised: int | None = None
        """The number of batches that the open epoch's loader declares. For a stream, it may be wrong."""
        self._total = 0
        """The number of batches in the latest epoch, or 0 if it is unknown."""
        self._next_unseen: int | None = None
        """The first epoch for which this process has not run the samplers yet.

        A replica that joins late has missed some epochs. It runs its samplers once for each missed epoch,
        because a custom sampler may keep state between epochs.
        """
        self._received: tuple[object, dict[str, Any]] | None = None
        """A pair of the data source and the sampler RNG states that it got from a peer or a checkpoint.

        The framework may build a new loader before the next batch is read. The RNG states are then loaded
        again, for the new loader.
        """
        if not self._runtime.joined:  # A later loader lasts for one epoch, and must not be kept alive.
            self._runtime.around_load(lambda: self._positions.not_loading())

    def _measure(self, loader: Any) -> None:
        self._is_measured = True
        self.division.measure()
        if self.division.has_shares:
            self._shares.compare_lengths(loader)

    def _may_unwrap(self, loader: Any) -> bool:
        """Return whether a wrapper treats each batch by itself, and alike on all ranks of this replica."""
        if self._within is None or (self.division.compares and not self._is_measured):
            return False
        outputs = outputs_of(loader, self._within)
        found = self.division.gather(outputs, list[int]) if self.division.compares else [outputs]
        return bool(outputs) and all(one == outputs for one in found)

    def _use(self, loader: Any, within: str | None = None) -> None:
        """Choose the source. With `within`, it reads the indexed loader in that attribute of a wrapper."""
        split = None
        planned = self._planned_size()
        laned = laned_loader(loader)
        kind = self._planner.lanes
        self.lanes = None if laned is None else kind(laned, self._dealer.exchange, self._replay, planned)
        """The supplier of the batches if the loader reads lanes. `_source` then opens no epoch."""
        if self.lanes and getattr(self._splits, "split_batches", False):
            raise ConfigError("ftkit.Lanes gives each rank whole batches; turn off split_batches")
        if self._splits:
            from ftkit.data.sources import accelerated  # Accelerate is optional

            loader, split = accelerated.prepare(loader, self._splits, planned)
        self.loader, inner = loader, inner_loader(loader)
        self._positions = OwnPositions(inner, self._name)
        self.source: IndexedSource | StreamedSource
        if within is not None:
            loader = inner = WrappedLoader(loader, within)
        dataset = getattr(inner, "dataset", inner)
        # No framework divides these streams, and they divide themselves only within a replica group.
        is_library = bool(library_of(dataset)) and not sharding.has_indices(inner)
        is_dealt = self._is_plain or (is_library and not split and self._manager.settings.max_replicas != 1)
        if split is None and has_order(inner):
            self.source = IndexedSource(loader, self._replay, is_plain=self._is_plain)
        elif is_dealt or self.lanes:
            self.source = StreamedSource(loader, self._replay, lambda _: iterate(loader), planned)
        else:
            self.source = StreamedSource(loader, self._replay, split, planned if split else 1)
        self._deals = is_dealt and sharding.sharder_of(inner) is None
        self._follow_parts(inner)
        self._follows_plan = self._is_plain or (self.source.is_shared and self.source.world_size == planned)
        """Whether the loader is sharded for the job's planned world size.

        This replica may learn of a different planned world size when it joins the job. If this flag is True,
        the loader is then sharded for the new size.
        """
        self._follow_verdict()

    def _follow_verdict(self) -> None:
        if self.division.has_shares:
            self._dealer.deal_to_groups()
            self.source.keep_whole()

    def _follow_parts(self, loader: Any) -> None:
        """Find the parts of the loader that determine its order."""
        parts = sharding.samplers_of(loader)
        is_shared = self.source.is_shared
        restored: tuple[str, ...] = ()  # These attributes are in the source's own state.
        is_stream = isinstance(self.source, StreamedSource) and not self.lanes
        if isinstance(self.source, IndexedSource) and is_shared:
            restored = ("seed", "initial_seed", *["epoch"] * self._is_plain)
        elif is_stream:
            parts = parts_of(loader, in_workers=True)
            if is_shared:
                undivide(loader)
        self._has_persistent_workers = any(getattr(part, "persistent_workers", False) for part in parts)
        self._counters.follow(parts, restored, is_shared=is_shared, is_stream=is_stream)

    def replace(self, loader: Any) -> None:
        """Replace the wrapped loader with one that the framework has built for a new epoch."""
        self.close()
        before = self.lanes
        self._use(loader)
        if before and self.lanes:
            self.lanes.load(before.save())
        self._next_unseen = sys.maxsize  # its samplers have missed no epoch

    def close(self) -> None:
        """Stop all workers."""
        self._open.clear()
        (self.lanes or self.source).close()

    def num_steps(self) -> int:
        """Return the number of steps of an epoch with the planned number of replicas."""
        if self.division.has_shares:
            return self._shares.length or len(self.loader)
        if self._deals:
            return -(-len(self.loader) // self._world_size())
        size = self._world_size()
        return -(-self.source.num_steps(size) * size // self._batches_per_step())

    def _batches_per_step(self) -> int:
        """Return how many batches a planned step takes. A script's sampler may be made for fewer ranks."""
        return max(self._world_size(), self._planned_size() if self.source.is_shared else 1)

    def _world_size(self) -> int:
        if self._follows_plan and isinstance(self.source, IndexedSource):
            return self.source.world_size_for(self._planned_size())
        return self._planned_size() if self._follows_plan else self.source.world_size

    def _planned_size(self) -> int:
        return self._manager.planned_replicas() * self._dealer.num_ranks

    def opening_ballot(self) -> Poll:
        """Return the world size for the samplers, and the number of the script's loop."""
        return Poll((self._world_size(), self._ledger.place.loop), self._read_opening)

    def _read_opening(self, reduced: Sequence[int]) -> None:
        """Adopt the highest values of the quorum's members."""
        self._agreed_world_size, self._agreed_loop = reduced

    def on_quorum(self) -> None:
        """Move to the loop of the quorum's members, and check that own streams differ."""
        highest = self._runtime.highest
        if not self.source.is_shared and len(self._runtime.step_members()) > 1:
            check_split_by_node(inner_loader(self.loader), highest, is_start=not self._runtime.current_step())
        # A script that leaves its loop after some batches counts them from where this replica joined.
        if self._agreed_loop > self._ledger.place.loop:
            self.restart(self._agreed_loop)
        self._dealer.skip_disputed()

    def backlog(self) -> int:
        """Return how many more batches the planned replicas would have trained in the same draws."""
        place = self._ledger.place
        world_size = self._batches_per_step()
        left = 0
        if place.lag:
            left = place.lag * (self._total or self._declared_steps() * world_size)
        if place.limit or not place.index:
            left += place.index * world_size - place.within.position + num_positions(place.within.holes)
        return max(left, 0)

    def _declared_steps(self) -> int:
        return 0 if length_of(self.loader) is None else self.num_steps()

    # -- opening and closing ---------------------------------------------------------------------------

    def follow(self, epoch: int) -> bool:
        """Record the framework's epoch, and return whether a new one has begun."""
        is_new = self._framework_epoch is not None and epoch > self._framework_epoch
        self._framework_epoch = epoch
        if is_new:
            self._received = None
        return is_new

    def follow_script(self) -> None:
        """Before any draw, give the first epoch the number that the script has passed to `set_epoch`."""
        if self._ledger.head == Place(self._first_epoch):
            self._first_epoch = max(self._first_epoch, sharding.announced_epoch(self.loader))
            self.move_to(Place(self._first_epoch))

    def divide(self) -> None:
        """Before a draw, agree with the other ranks on the order of the data and on who divides it."""
        if not self._is_measured:
            self._measure(self.loader)
            self._follow_verdict()
        start = self._ledger.head
        if self.source.is_shared and not self._runtime.current_step():
            self.policy.check_split()
        if self.source.follows_first and not start.within.position and self._dealer.is_new("order", start):
            self._agree_on_order(start)
        if self.division.verdict is None and self._dealer.is_new("division", Place()):
            epoch, _ = self.read(self._dealer.num_ranks)
            self.division.judge_first(epoch, self._ledger.head.within.position)
            self._follow_verdict()
        self.policy.check()
        if self._follows_plan and isinstance(self.source, IndexedSource):
            self.source.check_size(self._planned_size())

    def read(self, count: int) -> tuple[Epoch, int | None]:
        """Make the next `count` batches available. Return their epoch, and its length if that is known."""
        start = self._ledger.head
        epoch = self._epoch(start)
        start = self._ledger.head
        with self._positions.watching(start.index) if isinstance(epoch, StreamedEpoch) else nullcontext():
            total = epoch.length(start.within.position + count + 1)
        if total is not None:
            self._counters.end(start.epoch)
        return epoch, self._shares.total(start, total) if self.division.has_shares else total

    def _advance(self, place: Place) -> None:
        """Move to a place that the group's ranks reach together. Now and then, compare their loaders."""
        number, epoch = min(self._open.items(), default=(0, None))
        self.move_to(place)
        if place.index.bit_count() > 1 and place.within.position:
            return
        if self.division.has_shares:
            self._shares.collect(self.state_dict())
        elif self.source.is_shared and not self.lanes:
            total = epoch.length(0) if epoch and number < place.epoch else None
            self.policy.watch(epoch.fingerprint if epoch else {}, total)

    def evaluate(self) -> Iterator[Any]:
        """Iterate over the batches of all ranks, or over this rank's share."""
        loader = inner_loader(self.loader)
        if own_iterators(loader):  # Training must find them where it has left them.
            renew_iterators(loader := copy.copy(loader))
        yield from iterate(loader) if self.division.has_shares else iterate_whole(loader)

    def note_draw(self, number: int, *, is_first: bool) -> None:
        """Have the order of an open epoch checked before the running step is committed."""
        epoch = self._open[number]
        if isinstance(epoch, IndexedEpoch):  # A resume keeps the user's edits to the sampler.
            may_stop = self._resumed_at != self._ledger.place
        else:  # A joiner's persistent workers augment with other random numbers than its peers'.
            may_stop = not self._has_persistent_workers
        fingerprint = epoch.fingerprint if self.source.is_shared else None
        self._order_check.note_draw(number, fingerprint, is_first=is_first, may_stop=may_stop)

    def _agree_on_order(self, start: Place) -> None:
        """Make all ranks shuffle the epoch that begins as the first rank does, whatever their own seeds."""
        if isinstance(self.source, IndexedSource) and not self.source.copies_generators:
            self._epoch(start)  # Only a run of the samplers shows which generators they use.
        own = (
            self.source.order_of(start.epoch).encode() + b"\n" + self._counters.start_of(start.epoch).encode()
        )
        leader = self._runtime.step_members()[0], 0
        is_first = (self._manager.replica_id, self._manager.settings.group_rank) == leader
        with self._runtime.channel() as channel:
            first = b"".join(channel.exchange(own if is_first else b"") or ())
        if first and first != own:  # Without an answer, the step has failed.
            order, _, counters = first.decode().partition("\n")
            self.source.adopt_order(start.epoch, order)
            self._counters.adopt(start.epoch, counters, has_begun=True)
            if start.epoch in self._open:
                self._open.pop(start.epoch).close()

    def _epoch(self, place: Place) -> Epoch:
        """Return the batches of an epoch, and run the samplers for it if they have not run yet."""
        number = place.epoch
        is_committed = place.epoch == self._ledger.place.epoch
        first = self._ledger.place.first_needed if is_committed else 0
        if number in self._open and self._open[number].seek(first):
            return self._open[number]
        self.stop_workers()
        if self._received is not None and self._received[0] is not self.source:
            self.source.load_state_dict(self._received[1])  # the peers use the loader that was built since
        self._received = None
        replaying = nullcontext if self.source.is_shared else loops_of(self._manager).replaying
        self._positions.before_reading()
        with replaying(), self._counters.aside():
            for missed in range(
                self._first_epoch if self._next_unseen is None else self._next_unseen, number
            ):
                with self._ordering(missed):
                    self.source.skip_epoch(has_state=bool(self._positions.found))
                self._replay(0, first)
        self._next_unseen = number + 1
        begun = self._begun.get(number, {}) if is_committed and self._ledger.place.within.position else {}
        world_size = begun.get("world_size") or self._agreed_world_size or self._world_size()
        self._counters.begin(number)
        with (
            self._announcing(place),
            replaying() if begun else nullcontext(),
            self._positions.opening(),
            self._counters.opening(number),
            self._ordering(number),
        ):
            self.planner().before_opening(self.source, number)
            self._open[number] = epoch = self.source.open(number, world_size)
            self._begun[number] = {
                "world_size": world_size,
                "batch_size": batch_size_of(self.loader),
                "total": epoch.total,
                "declared": epoch.declared,
            }
            if begun:
                self._convert_position(begun, self._begun[number])
                first = self._ledger.place.first_needed
            epoch.seek(first)
            epoch.length(first + 1)  # A stream begins, and skips its earlier batches, only when it is read.
            if begun and begun.get("batch_size", 0) != batch_size_of(self.loader):
                self._order_check.expect_other_batches()
            elif (
                begun
                and isinstance(epoch, StreamedEpoch)
                and not self._order_check.confirms(epoch.fingerprint)
            ):
                # In later epochs, a stream may depend on how the process has read the earlier ones.
                self._check.verify(epoch, first, is_strict=number == self._first_epoch)
        self._total = epoch.total or epoch.declared or 0
        is_for_lightning = isinstance(epoch, StreamedEpoch) and self._framework_epoch is not None
        self.promised = length_of(self.loader) if is_for_lightning else epoch.declared
        return epoch

    @property
    def _is_own(self) -> bool:
        return not self.lanes and (self.division.has_shares or not self.source.is_shared)

    def planner(self) -> Unplanned:
        """Return the planner, which is `Unplanned` from the moment at which the loader allows no plan."""
        self._planner = self._planner.for_source(None if self.lanes else self.source, is_own=self._is_own)
        return self._planner

    def _ordering(self, number: int) -> AbstractContextManager[None]:
        return self.planner().ordering(number, is_own=self._is_own)

    @contextmanager
    def _announcing(self, place: Place) -> Iterator[None]:
        """Make the samplers shuffle for the epoch of `place` within the context."""
        with ExitStack() as stack:
            if self._sets_epoch():
                # This may be a peek before `manager.epochs`, in which the script sets the epoch itself.
                for sampler in sharding.samplers_of(self.loader):
                    if (
                        self._is_plain
                        and not self._dealer.has_committed
                        and "epoch" in getattr(sampler, "__dict__", ())
                    ):
                        stack.enter_context(patched(sampler, epoch=sampler.epoch))
                known = self._framework_epoch
                sharding.set_epoch(self.loader, place.epoch if known is None else max(0, known - place.lag))
            else:
                stack.enter_context(sharding.lagging(self.loader, place.lag, place.loop))
            yield

    def _convert_position(self, saved: dict[str, Any], own: dict[str, Any]) -> None:
        """Check a saved mid-epoch position against this replica's loader.

        The position counts batches, so it is rescaled if the batch size has changed. If the batch size is the
        same but the epoch has a different number of batches, `JobMismatch` is raised.
        """
        old, new = saved.get("batch_size"), own["batch_size"]
        key = "declared" if None in (own["total"], saved.get("total")) else "total"
        if not self.source.is_shared:
            return
        if old and new and old != new:
            world_size = own["world_size"]
            position = self._ledger.place.first_needed // world_size * old // new * world_size
            logger.warning(
                "the batch size of the data loader %r has changed from %d to %d in the middle of an epoch; "
                "up to one step's samples may be repeated",
                self._name,
                old,
                new,
            )
            index = self._ledger.place.index * old // new
            place = replace(self._ledger.place, within=StreamPosition(position), index=index, limit=None)
            self._ledger.move_to(place)
        elif saved.get(key) not in (None, own[key]):
            raise JobMismatch(
                f"the data loader {self._name!r} has {own[key]} batches in the current epoch, "
                f"but the state from a checkpoint or peer expects {saved[key]}; "
                "give all replicas the same dataset and sampler"
            )

    def settle(self, number: int, position: int) -> None:
        """Tell a lazily read sampler that the epoch `number` ends at `position`."""
        epoch = self._open.get(number)
        if isinstance(self.source, IndexedSource) and isinstance(epoch, IndexedEpoch):
            self.source.settle(number, epoch, position)

    def restart(self, loop: int) -> None:
        """Leave out the rest of the epoch, and begin the loop with this number."""
        self.settle(self._ledger.place.epoch, self._ledger.place.within.position)
        self.move_to(self._ledger.place.restarted(loop))
        if self.division.has_shares:
            self._advance(self._ledger.place)

    def move_to(self, place: Place) -> None:
        """Forget the draws of the running step, and close the epochs before `place`."""
        self._ledger.move_to(place)
        self._close_finished()

    def on_commit(self) -> None:
        """Follow the ledger past the batches of a committed step."""
        place = self._ledger.place
        if self.lanes:
            self._ledger.on_undo(self.lanes.savepoint())
            self.lanes.settle(place, self._manager.members())
        if place != self._accounted:
            if self._accounted == Place():
                self.policy.announce(is_dealt=self.source.is_shared)
            self._accounted = place
            self._advance(place)
        self._dealer.iterations.enlist(self._end_iteration)

    def on_abort(self) -> None:
        """Put back the lanes' batches."""
        if self.lanes:
            self.lanes.settle(self._ledger.place, ())

    def before_exit(self, *, ended: bool) -> None:
        """Name the lanes that have never had their turn."""
        if ended and self.lanes and not self._manager.settings.group_rank:
            self.lanes.name_waiting(self._name)

    def _end_iteration(self, is_kept: bool) -> None:
        self._close_finished()
        if not is_kept:
            self._accounted = self._ledger.place

    def _close_finished(self) -> None:
        """Close the epochs before the ledger's place, except the one to which an undone iteration returns."""
        current = self._ledger.place.epoch
        first = (self._ledger.start or self._ledger.place).epoch
        for number in [one for one in self._begun.keys() | self._open.keys() if first != one < current]:
            self._begun.pop(number, None)
            if number in self._open:
                self._open.pop(number).close()
            self.source.forget(first)
            self._counters.keep(range(first, sys.maxsize))

    def stop_workers(self) -> None:
        """Stop the workers of the open epochs, unless they are persistent."""
        for epoch in self._open.values():
            epoch.close()

    def forget_peek(self) -> None:
        """Open the epochs anew if the script may have called `set_epoch` since it looked at them."""
        self.stop_workers()
        if self.lanes or self._sets_epoch() or not sharding.epoch_takers(self.loader):
            return
        self._open.clear()
        place = self._ledger.place
        first_new = place.epoch + bool(place.within.position)
        self.source.reseed(first_new)
        self._counters.keep(range(first_new))
        has_resumed = (
            self._runtime.current_step() and not self._dealer.has_committed
        )  # Its random states follow a peek.
        if isinstance(self.source, IndexedSource) and not has_resumed:
            self.source.draw_worker_seed()

    def look(self) -> Iterator[Any]:
        """Yield the wrapped loader's own batches, without a step and without changing any random state."""
        loader = inner_loader(self.loader)
        randomness = Randomness([loader, *sharding.samplers_of(loader)])
        batches = self.evaluate()
        states = randomness.get()
        self._next_unseen = (self._next_unseen or self._first_epoch) + 1
        while True:
            with randomness.using(states), self._counters.aside():
                found = [*islice(batches, 1)]
            if not found:
                return
            yield found[0]

    # -- the replicated state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the data position after the last committed step, and the RNG states used for shuffling."""
        number = self._ledger.place.epoch
        epoch = self._open.get(number)
        return {
            "epoch": number,
            "batches": msgspec.to_builtins(self._ledger.place.within),
            "index": self._ledger.place.index,
            "lag": self._ledger.place.lag,
            "limit": self._ledger.place.limit and [*self._ledger.place.limit],
            "skipped": self._ledger.place.skipped_before,
            "first_epoch": self._first_epoch,
            "framework_epoch": self._framework_epoch,
            "begun": dict(self._begun.get(self._ledger.place.epoch, {})),
            **self._positions.state_dict(),
            **self._shares.save(),
            "order": {} if self.lanes else self.source.state_dict(),
            "lanes": self.lanes and self.lanes.save(),
            "counters": self._counters.start_of(number),
            "fingerprint": self._order_check.save(number, epoch.fingerprint if epoch else None),
            "next_batch": self._check.save(
                epoch,
                is_shared=self.source.is_shared,
                is_reproducible=self._dealer.is_reproducible,
            ),
        }

    def load_state_dict(self, state: Any) -> None:
        """Continue from the data position in a state that came from a peer or from a checkpoint."""
        state = BATCHES.read(state, self._world_size)
        is_indexed = "has_begun" in state.get("order", ())
        if self._within is not None and is_indexed != isinstance(self.source, IndexedSource):
            self.close()  # The job keeps the way in which it has begun to read its wrapper.
            self._use(self.loader, self._within if is_indexed else None)
        self._positions.load(state)
        if "batches" not in state:
            self.move_to(self._released_place(state))
        else:
            state = self._shares.load(state, self.state_dict)
            self._follow_verdict()
            within = msgspec.convert(state["batches"], StreamPosition)
            limit = Limit(*state["limit"]) if state["limit"] else None
            self.move_to(Place(state["epoch"], within, state["lag"], state["index"], state["skipped"], limit))
            self._first_epoch, self._framework_epoch = state["first_epoch"], state["framework_epoch"]
            self._begun[state["epoch"]] = dict(state["begun"] or self._begun.get(state["epoch"], {}))
            if (
                self._is_plain
                and isinstance(self.source, IndexedSource)
                and state["order"].keys() == {"starts", "now"}
            ):
                # The job began with a sampler without a length, and keeps that order.
                self.source = StreamedSource(self.loader, self._replay, lambda _: iterate(self.loader), 1)
            theirs = state["order"]
            own = self.source.state_dict()
            # This replica may have shuffled an epoch before its peers did.
            if theirs != own and (
                not self._ledger.place.within.position or theirs.get("starts") != own.get("starts")
            ):
                self._open.clear()
            self.source.load_state_dict(state["order"])
            if self._counters.adopt(state["epoch"], state["counters"], has_begun=bool(state["begun"])):
                self._open.clear()
        is_resume = state_of(self._manager).edits is not None
        self._check.load(state["next_batch"], is_resume=is_resume)
        self._order_check.load(state["fingerprint"], has_begun=self._ledger.place.within.position > 0)
        if is_resume or not self._runtime.in_state_callback():
            self._resumed_at = self._ledger.place
        is_revised = self.lanes is not None and self.lanes.revision > 0
        if self._ledger.place.within.position and bool(self.lanes) != bool(state["lanes"] or is_revised):
            raise JobMismatch(
                f"the loader {self._name!r} cannot begin or cease to use ftkit.Lanes in the middle of an "
                "epoch; finish the epoch with the original loader, or give ftkit.Lanes a `revision`"
            )
        if self.lanes:
            self.lanes.load(state["lanes"] or "{}", is_resume=is_resume)
        self._received = self.source, self.source.state_dict()

    def _released_place(self, state: Any) -> Place:
        """Read the position of a release that counted samples, or the batches of each replica."""
        if "position" not in state:
            return place_after_reads(state, self._world_size(), is_shared=self.source.is_shared)
        if not isinstance(self.source, IndexedSource):
            raise JobMismatch(
                f"the checkpoint stores the position of the loader {self._name!r} as a sample index, but "
                "that loader cannot be read by index; resume with the original map-style dataset"
            )
        return Place(self.source.resume_released(state, self._name))
