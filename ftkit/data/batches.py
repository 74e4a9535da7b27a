"""Assign the batches of a framework's training loader to the replicas.

ftkit wraps the loader that the framework would use under DDP. Fetching a batch from the wrapper begins a
training step.

A job is planned for a certain number of ranks. The batches that DDP would give to all of these ranks form one
sequence per epoch. Each step takes the next batches of the sequence, one for each rank that takes part. If
the planned number of replicas is present, each rank therefore gets the same batches as under DDP.

The `Ledger` holds the epoch and the position in the sequence. A loop of the script ends with the sequence.
With the setting `planned_epochs`, it ends after `len(loader)` batches, and the next loop continues there.
With `planned_batch`, each step takes the batches of all planned ranks, and a `Planner` says who runs them.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any

from torch.utils.data import IterableDataset

from ftkit.core.triage import Data
from ftkit.data.dealer import Dealer
from ftkit.data.epochs import Epoch, Epochs
from ftkit.data.lanes.source import LanedSource
from ftkit.data.lanes.table import Owner
from ftkit.data.ledger import Deal, Place
from ftkit.data.parts import PlannedDraw
from ftkit.data.planner import Planner
from ftkit.data.proxy import LoaderProxy, length_of
from ftkit.data.shares import filler_at
from ftkit.data.sources.indexed import IndexedEpoch
from ftkit.data.sources.sharding import has_indices
from ftkit.data.sources.streamed import StreamedEpoch
from ftkit.data.stream import StreamPosition
from ftkit.manager import Manager, loader_interface, passes_of
from ftkit.runtime.activity.timer import Use

logger = logging.getLogger(__name__)

Follow = Callable[[int | None], None]
"""A callback for each drawn batch. It receives the number of steps left in the epoch, or None if unknown."""

_NO_LANES = (
    "the stream of the loader %r is not divided into lanes, so %s, and a replica that joins or resumes "
    "replays the epoch from its start. ftkit.Lanes avoids both (docs/data.md)"
)
_NO_LENGTH = (
    "the sampler of the loader %r has no length, so %s, and a replica that joins or resumes loads the "
    "epoch's earlier samples. Give the sampler a __len__, even if it is endless (docs/data.md)"
)
_UNPLANNED = "lanes have no length, so planned_epochs has no effect on the loader %r; limit the steps instead"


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
        divided: the script's declaration of whether each rank has its own share. None lets ftkit measure it.
        is_split: whether a framework would divide the loader under DDP. The default is `not is_plain`.
        registers: whether to make the position a part of the state. Otherwise the caller replicates it.
    """

    index = 0
    """The job's index of the latest batch in the script's loop."""
    stands_in = False
    """Whether this rank's latest batch is only a filler.

    At the end of an epoch, there may be fewer batches than ranks. A rank without a batch then gets a
    duplicate of another rank's batch.
    """
    due = 0.0
    """How many draws the planned ranks would need to get as far, or 0 unless they share the batches."""
    parts: PlannedDraw | None = None
    """With `planned_batch`, this rank's batches of the latest draw. The iterator yields only its own one."""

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
        divided: bool | None = None,
        is_split: bool | None = None,
        registers: bool = True,
    ) -> None:
        self._is_rebuilt = is_rebuilt
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._follow = follow
        self._passes = passes_of(manager)
        self._name = name
        self._restarts = restarts
        self._epoch_of = epoch_of
        self._on_iter = on_iter
        self._is_plain = is_plain
        if not is_plain:
            self._passes.note_framework()
        if registers:
            manager.register_state_dict_fn(name, self.load_state_dict, self.state_dict)
        self._feed = Dealer(manager, name, tensor_parallel, self._describe_left)
        self._ledger = self._feed.ledger
        self._planner = Planner(manager, self._feed) if manager.settings.planned_batch else None
        self._epochs = Epochs(
            manager,
            self._feed,
            loader,
            name=name,
            splits=splits,
            is_plain=is_plain,
            sets_epoch=sets_epoch,
            divided=divided,
            is_split=not is_plain if is_split is None else is_split,
            planner=self._planner,
        )
        self._loader = self._epochs.loader
        if self._epochs.lanes and manager.settings.planned_epochs and not self._planner:
            logger.warning(_UNPLANNED, name)
        self._loop: int | None = None
        """The number of the epoch that the script's current `for` loop is reading.

        The loop stops when the job moves past this epoch. The value is None until the loop gets its first
        batch.
        """
        self._next_loop = 0
        self._votes_before = 0
        """The ledger's number of votes when the current loop began."""
        self._is_exhausted = False
        self._planned: int | None = None
        """The number of draws after which the current loop ends, or None if it ends with the data."""
        self._note = _NO_LANES if isinstance(getattr(loader, "dataset", loader), IterableDataset) else ""
        if is_plain and has_indices(loader) and length_of(loader) is None:
            self._note = _NO_LENGTH
        manager.on_commit(self._warn_of_costs)
        self._runtime.declare_data(lambda: False, self._epochs.close)

    def replace(self, loader: Any) -> None:
        """Replace the wrapped loader with one that the framework has built for a new epoch."""
        self._epochs.replace(loader)
        self._loader = self._epochs.loader

    def name_seeds(self, name: str) -> None:
        """Give the random numbers of `planned_batch` a name that is the same in all processes."""
        if self._planner:
            self._planner.name = name

    def fix_takers(self) -> None:
        """Give a planned rank's batches from this loader and from others to the same present rank."""
        if self._planner:
            self._planner.fix_takers()

    # -- properties ------------------------------------------------------------------------------------

    def __len__(self) -> int:
        """Return the number of steps of an epoch with the planned number of replicas."""
        length = self._epochs.num_steps()
        self._epochs.policy.note_length()
        return length

    @property
    def has_shares(self) -> bool:
        """Whether the script has divided the data, so that each rank trains on all batches of its loader."""
        return self._epochs.division.has_shares

    def _describe_left(self) -> str:
        return self._epochs.describe_left(self._planned) if self._planned else ""

    @property
    def _place(self) -> Place:
        return self._ledger.place

    @property
    def num_skipped(self) -> int:
        """How many batches the job has skipped for good."""
        return self._place.num_skipped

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

    # -- iteration -------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[Any]:
        """Return an iterator that starts at the job's data position and stops at the end of that epoch."""
        self._on_iter()
        loop = self._loop
        if loop is not None and self._restarts:
            self._manager.finish_step()
            after = self._ledger.after
            has_trained = after is not None and self._passes.num_begun > 0
            has_voted = self._ledger.num_votes > self._votes_before
            if not (has_trained or has_voted or self._is_exhausted):
                self.put_back()
            elif not self.is_at_end and (has_trained or self._place.index):
                self._epochs.restart(loop + 1)
            elif not self.is_at_end:
                self._epochs.move_to(self._place)
            elif after is not None and self._feed.has_committed and not (has_trained or self._place.index):
                self._epochs.move_to(after)  # The script has only read the data.
        if loop is not None and self.is_at_end:
            self._next_loop = loop + 1
        self._loop = None
        self._votes_before = self._ledger.num_votes
        self._is_exhausted = False
        return map(next, repeat(self))  # Calling `iter()` on this iterator does not restart the loop.

    def put_back(self) -> None:
        """Hand out the batches of the running step again, because the script has only looked at them."""
        if self._ledger.after is not None:
            self._loop = None
            self._next_loop = min(self._next_loop, self._place.loop)
            self._feed.put_back()
            self._epochs.forget_peek()

    def evaluate(self) -> Iterator[Any]:
        """Yield the batches on which this rank evaluates."""
        return self._epochs.evaluate()

    def look(self) -> Iterator[Any]:
        """Yield the wrapped loader's own batches, without beginning a step."""
        return self._epochs.look()

    def __next__(self) -> Any:
        """Return this rank's next batch. If no training step is running, begin one first."""
        self._manager.finish_step()  # for a script that calls `should_commit` and updates the model itself
        self._stop_at_end()  # without beginning a step, because the peers may have finished
        self._runtime.start_step()
        self._follow_framework()
        if self._planner:
            self._planner.agree()
        while True:
            self._stop_at_end()
            if self._epochs.lanes:
                return self._draw_from(self._epochs.lanes)
            self._epochs.divide()
            own = self._manager.replica_id, self._feed.rank
            owners = self._feed.owners() if self._epochs.source.is_shared else [own]
            if self._planner and self._epochs.source.is_shared:
                owners = self._planner.takers(owners, self._ledger.head.index)
            epoch, total = self._epochs.read(len(owners))
            start = self._ledger.head
            if self._loop is None:
                is_planned = self._manager.settings.planned_epochs and self._epochs.source.is_shared
                self._planned = length_of(self) if is_planned and not self._planner else None
                # If the rest of the epoch has just been skipped, this loop must end with it.
                if total == 0 or not (self._ledger.after or self._place).within.ended(total):
                    self._loop = max(start.loop, self._next_loop)
            if not start.within.ended(total):
                return self._draw(epoch, start, owners, total)
            self._epochs.move_to(start.wrapped(total, self._planned))

    def _stop_at_end(self) -> None:
        if self.is_at_end:
            self.end_loop()
            raise StopIteration

    def end_loop(self) -> None:
        """Stop the workers of the script's current loop."""
        self._is_exhausted = True
        self._epochs.stop_workers()

    def skip_rest(self) -> None:
        """Continue with the next epoch, because the script has left its loop early."""
        if self._loop == self._place.loop and self._ledger.after is None:
            self._epochs.restart(self._loop + 1)

    def carry_over(self) -> None:
        """Let the next loop begin with the batches of a failed step that had drawn the end of this one."""
        if self._loop is not None and self._place.loop <= self._loop < self._ledger.reached.loop:
            self._next_loop = self._loop + 1
            self._loop = None

    def _follow_framework(self) -> None:
        """Start a new pass over the data if the framework has started a new epoch.

        If the script has its own training loop, the framework counts no epochs. The first pass then gets the
        epoch number that the script has passed to `set_epoch`.
        """
        if self._epoch_of is None:
            if self._loop is None:
                self._epochs.follow_script()
        elif self._epochs.follow(self._epoch_of()):
            self._loop = None
            if self._place.index:
                self._epochs.restart(self._place.loop + 1)

    def _draw(self, epoch: Epoch, start: Place, owners: list[Owner], total: int | None) -> Any:
        """Take the epoch's next positions, one for each of `owners`, and return this rank's batch."""
        count = len(owners)
        is_shared = self._epochs.source.is_shared
        spans, within = start.within.take(count, total)
        positions = [at for span in spans for at in range(*span)]
        after = self._place_after(start, within, total)
        if is_shared:
            self._deal_shared(epoch, start, after, owners, positions)
        else:
            self._deal_own(epoch, start, after, spans)
        self.index = start.index
        self.due = is_shared * within.position / (self._manager.planned_replicas() * self._feed.num_ranks)

        filler = filler_at(epoch, positions[0]) if self.has_shares else []
        with self._runtime.spend(Use.DATA):  # The loader need not be torch's.
            if filler:
                batch = self._take_filler(start, owners, filler[0])
            elif self._planner:
                batch = self._take_planned(self._planner, epoch, start, owners, positions)
            else:
                batch = self._take_one(epoch, owners, positions)

        self._check_draw(epoch, start, positions[0], count, batch)
        if within.ended(total):
            self._epochs.settle(start.epoch, within.position)
        left = within.left(self._epochs.promised if total is None else total)
        steps_left = None if left is None else -(-left // count)
        self._follow(max(0, self._planned - start.index - 1) if self._planned else steps_left)
        return batch

    def _place_after(self, start: Place, within: StreamPosition, total: int | None) -> Place:
        """Return the job's place after a draw. A loader that is rebuilt leaves no batch to its next epoch."""
        after = start.drawn(within).wrapped(total, self._planned)
        if self._is_rebuilt and not after.index and after.within.position:
            skipped = after.num_skipped + (within.left(total) or 0)
            return Place(after.epoch + 1, lag=after.lag - 1, skipped_before=skipped)
        return after

    def _deal_shared(
        self, epoch: Epoch, start: Place, after: Place, owners: list[Owner], positions: list[int]
    ) -> None:
        """Record a draw from the sequence that all replicas share."""

        def label(share: int) -> str:
            if isinstance(epoch, IndexedEpoch) and not self.has_shares:
                return f"dataset indices {epoch.order.indices(positions[share])}"
            return f"batch {positions[share]} of epoch {start.epoch}"

        padded = len(positions) if self._planner else len(owners)  # No planned rank stands in.
        self._feed.deal(start, after, owners[: len(positions)], positions, padded, label=label)

    def _deal_own(self, epoch: Epoch, start: Place, after: Place, spans: Sequence[tuple[int, int]]) -> None:
        """Record a draw in which each replica reads the same position of a loader of its own."""
        takers = self._runtime.takers()
        position = spans[0][0]

        def label(share: int) -> str:
            is_mine = takers[share] == self._manager.replica_id
            if isinstance(epoch, IndexedEpoch) and is_mine and not self.has_shares:
                return f"dataset indices {epoch.order.indices(position)}"
            return f"batch {position} of epoch {start.epoch} on {takers[share]}"

        self._ledger.draw(after, Deal(start.epoch, takers, lambda _: spans, Data.FIXED, label))

    def _begin_batch(self, *, stands_in: bool, mutes: bool = False) -> None:
        self.stands_in = stands_in
        self._passes.begin_batch(is_last=True, stands_in=stands_in, mutes=mutes)

    def _slot_in(self, owners: list[Owner]) -> int:
        return owners.index((self._manager.replica_id, self._feed.rank))

    def _take_one(self, epoch: Epoch, owners: list[Owner], positions: list[int]) -> Any:
        """Load this rank's batch. If the epoch has too few, repeat another rank's batch as a filler."""
        slot = self._slot_in(owners)
        self._begin_batch(stands_in=slot >= len(positions))
        return epoch.get(positions[slot % len(positions)], len(owners))

    def _take_planned(
        self, planner: Planner, epoch: Epoch, start: Place, owners: list[Owner], positions: list[int]
    ) -> Any:
        """Load the batches that this rank runs for the planned ranks, and return its own."""
        self._begin_batch(stands_in=False)
        return self._plan(planner.draw_of(start, planner.load(epoch, start, positions, owners), owners))

    def _take_filler(self, start: Place, owners: list[Owner], filler: Any) -> Any:
        """Return a batch that gets no gradient, because this rank's share is shorter than the others."""
        self._begin_batch(stands_in=True, mutes=True)
        if self._planner:
            return self._plan(self._planner.draw_of(start, {self._slot_in(owners): filler}, owners))
        return filler

    def _check_draw(self, epoch: Epoch, start: Place, first: int, count: int, batch: Any) -> None:
        """Show a draw that begins at the position `first` to the checks of the data's order."""
        is_shared = self._epochs.source.is_shared
        self._epochs.note_draw(start.epoch, is_first=first == 0)
        if self._feed.compares_replicas and not is_shared and self._feed.is_new("replicas", Place()):
            self._epochs.policy.refuse_repeats(batch)
        if first == 0 and is_shared and (isinstance(epoch, StreamedEpoch) or self._is_plain):
            head = epoch.order.indices(0) if isinstance(epoch, IndexedEpoch) else epoch.get(0, count)
            self._feed.note_first(head)

    def _plan(self, parts: PlannedDraw) -> Any:
        """Keep the parts of a draw, and return this rank's own batch."""
        self.parts = parts
        return parts.members[-1].batch

    def _draw_from(self, lanes: LanedSource) -> Any:
        """Draw from lanes. They decide which ranks have a batch, so the ledger's positions only count."""
        start = self._ledger.head
        owners = self._feed.owners(is_moved=False)
        takers = self._feed.owners()
        if self._planner:  # A lane stays with one rank, because a move takes a replay.
            takers = self._planner.takers(takers, 0)
        with self._runtime.spend(Use.DATA):
            draw = lanes.deal(start, owners, (self._manager.replica_id, self._feed.rank), takers)
        if self._loop is None:
            self._loop = max(start.loop, self._next_loop)
        if not draw.served:  # The lanes are empty, or their last batches were skipped.
            self._epochs.move_to(start.restarted(start.loop + 1))
            return next(self)
        spans, within = start.within.take(len(draw.served), None)
        after = start.restarted(start.loop + 1) if draw.is_last else start.drawn(within)
        self._feed.deal(
            start,
            after,
            draw.served,
            [at for span in spans for at in range(*span)],
            0 if self._planner else len(owners),
            label=lambda share: lanes.label(start.epoch, draw.spots[share : share + 1]),
            mobility=Data.LENDABLE,
            skipped_in_lane=draw.num_skipped,
        )
        self.index = start.index
        batch = copy.copy(draw.batch)  # A repeated step needs the keys that the script pops.
        self.stands_in = (self._manager.replica_id, self._feed.rank) not in draw.served
        if self._planner:
            loaded = {slot: copy.copy(one) for slot, one in batch.items()}
            batch = self._plan(self._planner.draw_of(start, loaded, takers, draw.idle))
            self.stands_in = min(loaded) in draw.idle
        # A rank may stand in for many steps, and a weight cannot single out a rank of a sharded group.
        self._passes.begin_batch(is_last=True, stands_in=self.stands_in, mutes=True)
        self._follow(0 if draw.is_last else None)
        return batch

    def _warn_of_costs(self) -> None:
        if self._note and self._ledger.num_votes and not (self.has_shares or self._epochs.lanes):
            is_shared = self._epochs.source.is_shared
            cost = "each rank reads all of it" if is_shared else "a dead replica's batches are lost"
            # A script whose stream is shared trains rightly, and `Replay` warns if a join takes long.
            logger.log(logging.INFO if is_shared else logging.WARNING, self._note, self._name, cost)
            self._note = ""

    # -- the replicated state --------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the data position after the last committed step, and the RNG states used for shuffling."""
        planned = self._planner.state_dict() if self._planner else {}
        return {**self._epochs.state_dict(), **planned, "loop": max(self._loop or 0, self._next_loop)}

    def load_state_dict(self, state: Any) -> None:
        """Continue from the data position in a state that came from a peer or from a checkpoint."""
        self._epochs.load_state_dict(state)
        if self._planner:
            self._planner.load_state_dict(state)
        self._loop = None
        if "batches" in state:
            self._next_loop = state["loop"]


def real_loader(batches: Batches) -> Any:
    """Return the loader behind the proxy."""
    return batches._loader
