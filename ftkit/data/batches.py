"""Assign the batches of a framework's training loader to the replicas.

ftkit wraps the loader that the framework would use under DDP. Fetching a batch from the wrapper begins a
training step.

The batches that DDP would give to all planned ranks form one sequence per epoch. `Batches.draw` asks
`core/draw.py` which rank takes which of the next ones, records that draw in the `Ledger`, and lets the
planner load this rank's parts. If all planned replicas are present, each rank gets the same batches as under
DDP.

A loop of the script ends with the sequence. If absent replicas shrink the batch, the loop ends after
`len(loader)` draws instead, and the next loop continues there (`Feed.limited`).
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat
from typing import Any

from torch.utils.data import IterableDataset

from ftkit.core.draw import BatchRule, Draw, Part, make_draw
from ftkit.core.ledger import Deal
from ftkit.core.place import Place, StreamPosition
from ftkit.core.triage import Data
from ftkit.data.costs import Costs, Lengths
from ftkit.data.dealer import Dealer
from ftkit.data.drawn import Drawn
from ftkit.data.epochs import Epoch, Epochs
from ftkit.data.lanes.source import LanedSource
from ftkit.data.planner import Planner, Unplanned
from ftkit.data.proxy import LoaderProxy, length_of
from ftkit.data.shares import filler_at
from ftkit.data.sources.indexed import IndexedEpoch, batch_size_of
from ftkit.data.sources.sharding import has_indices
from ftkit.data.sources.streamed import StreamedEpoch, StreamedSource
from ftkit.manager import Manager, loader_interface, loops_of, passes_of
from ftkit.migrations import BATCHES
from ftkit.runtime.activity.timer import Use

logger = logging.getLogger(__name__)

_NO_LANES = (
    "the stream of the loader %r is not divided into lanes, so %s, and a replica that joins or resumes "
    "replays the epoch from its start. ftkit.Lanes avoids both (docs/data.md)"
)
_NO_LENGTH = (
    "the sampler of the loader %r has no length, so %s, and a replica that joins or resumes loads the "
    "epoch's earlier samples. Give the sampler a __len__, even if it is endless (docs/data.md)"
)


class Batches(LoaderProxy):
    """A proxy for a data loader that yields only this rank's batches and forwards all other attributes.

    Args:
        manager: the manager of this replica.
        loader: the loader that the framework would use under DDP.
        follow: called with each draw, for a framework that only iterates over this object.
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

    def __init__(
        self,
        manager: Manager,
        loader: Any,
        follow: Callable[[Drawn], None],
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
        self._planner = Planner(manager, self._feed) if self._passes.planned.is_on else Unplanned()
        self._costs = Costs(manager, self._feed)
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
        self._loop: int | None = None
        """The number of the epoch that the script's current `for` loop is reading.

        The loop stops when the job moves past this epoch. The value is None until the loop gets its first
        batch.
        """
        self._next_loop = 0
        self._votes_before = 0
        """The ledger's number of votes when the current loop began."""
        self._is_exhausted = False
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
        self._planner.name = name

    def fix_takers(self) -> None:
        """Give a planned rank's batches from this loader and from others to the same present rank."""
        self._planner.rotates = False

    def deal_by(self, lengths: Lengths | None) -> None:
        """Even out the ranks' work by the lengths of the samples. Call this before the first draw."""
        self._costs.lengths = lengths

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

    @property
    def num_untrained(self) -> int:
        """How many batches the loops have left untrained, because they have ended at their limits."""
        place = self._place
        if not (place.lag or place.limit or (self._is_rebuilt and place.skipped_before)):
            return 0
        return self._epochs.backlog() + self._is_rebuilt * place.skipped_before

    def _describe_left(self) -> str:
        left = self.num_untrained
        size = batch_size_of(self._loader)
        if not left:
            return ""
        return f"up to {left * size} samples ({left} batches)" if size else f"the samples of {left} batches"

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
        """Return this rank's own batch of the next draw."""
        if (drawn := self.draw()) is None:
            raise StopIteration
        return drawn.batch

    def draw(self) -> Drawn | None:
        """Return the next draw, or None at the end of the loop. If no step is running, begin one first."""
        self._manager.finish_step()  # for a script that calls `should_commit` and updates the model itself
        if not self.is_at_end:  # The end begins no step, because the peers may have finished.
            self._runtime.start_step()
            self._follow_framework()
            self._passes.planned.before_draw()
            self._planner.agree()
        while not self.is_at_end:
            lanes = self._epochs.lanes
            if drawn := self._draw_from_lanes(lanes) if lanes else self._draw_from_epoch():
                self.index = drawn.draw.start.index
                self.stands_in = drawn.parts[-1].is_filler
                self._follow(drawn)
                return drawn
        self.end_loop()
        return None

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

    def _draw_from_epoch(self) -> Drawn | None:
        """Draw the epoch's next batches. If it has none left, move on to the next epoch and return None."""
        self._epochs.divide()
        planner = self._epochs.planner()
        is_shared = self._epochs.source.is_shared
        ranks = (
            self._feed.ranks() if is_shared else [(one, self._feed.rank) for one in self._runtime.takers()]
        )
        rule = planner.rule(ranks) if is_shared else BatchRule(is_shared=False)
        count = rule.count(ranks)
        epoch, total = self._epochs.read(count)
        start = self._limited(self._ledger.head) if is_shared else self._ledger.head
        # If the rest of the epoch has just been skipped, this loop must end with it.
        if self._loop is None and (total == 0 or not (self._ledger.after or self._place).within.ended(total)):
            self._loop = max(start.loop, self._next_loop)
        if start.within.ended(total):
            self._epochs.move_to(start.wrapped(total))
            return None

        if rule.plan and isinstance(epoch, IndexedEpoch):
            rule = self._costs.add_to(rule, epoch.order, start.first_needed)
        draw = make_draw(start, ranks, total, rule)
        deal = Deal(draw, partial(self._label, epoch, start), Data.MOVABLE if is_shared else Data.FIXED)
        after = self._place_after(start, draw.after, total)
        self._feed.deal(deal, after)
        known = self._epochs.promised if total is None else total
        left = 0 if after.loop > start.loop else start.drawn(draw.after).draws_left(known, count)
        with self._runtime.spend(Use.DATA):  # The loader need not be torch's.
            drawn = self._load(epoch, draw, rule, left)
        self._check_draw(epoch, start, draw.parts[0].first, count, drawn.batch)
        if draw.after.ended(total):
            self._epochs.settle(start.epoch, draw.after.position)
        return drawn

    def _limited(self, start: Place) -> Place:
        """Return the place of a draw with its loop's limit. A loop that begins within a pass ends there."""
        is_own_loop = self._restarts and not loops_of(self._manager).script.is_in_epoch
        if is_own_loop and isinstance(self._epochs.source, StreamedSource):
            return start  # The stream may be endless in spite of its length, and the script may rely on that.
        offset = start.within.position if start.lag and not start.index else 0
        end = start.epoch + 1, offset
        return self._feed.limited(start, partial(length_of, self), end, is_late=offset > 0)

    def _place_after(self, start: Place, within: StreamPosition, total: int | None) -> Place:
        """Return the job's place after a draw. A loader that is rebuilt leaves no batch to its next epoch."""
        after = start.drawn(within).wrapped(total)
        if self._is_rebuilt and not after.index and after.within.position:
            skipped = after.num_skipped + (within.left(total) or 0)
            return Place(after.epoch + 1, lag=after.lag - 1, skipped_before=skipped)
        return after

    def _label(self, epoch: Epoch, start: Place, part: Part) -> str:
        """Return the words with which a user finds the samples of a part."""
        replica = part.taker[0]
        is_shared = self._epochs.source.is_shared
        is_known = (is_shared or replica == self._manager.replica_id) and not self.has_shares
        if is_known and isinstance(epoch, IndexedEpoch):
            return f"dataset indices {epoch.order.indices(part.first)}"
        return f"batch {part.first} of epoch {start.epoch}" + ("" if is_shared else f" on {replica}")

    def _load(self, epoch: Epoch, draw: Draw, rule: BatchRule, left: int | None) -> Drawn:
        """Load this rank's parts. If its own share of the data has ended, it gets a filler."""
        own = draw.of(self._feed.me)
        filler = filler_at(epoch, own[0].first) if self.has_shares else []
        if filler:
            own = [own[0]._replace(weight=0)]
        self._passes.begin_batch(is_last=True, stands_in=not own[0].weight, mutes=bool(filler))
        planner = self._epochs.planner()
        return planner.hand_out(draw, own, filler or planner.load(epoch, draw, own, rule), left)

    def _check_draw(self, epoch: Epoch, start: Place, first: int, count: int, batch: Any) -> None:
        """Show a draw that begins at the position `first` to the checks of the data's order."""
        is_shared = self._epochs.source.is_shared
        self._epochs.note_draw(start.epoch, is_first=first == 0)
        if self._feed.compares_replicas and not is_shared and self._feed.is_new("replicas", Place()):
            self._epochs.policy.refuse_repeats(batch)
        if first == 0 and is_shared and (isinstance(epoch, StreamedEpoch) or self._is_plain):
            head = epoch.order.indices(0) if isinstance(epoch, IndexedEpoch) else epoch.get(0, count)
            self._feed.note_first(head)

    def _draw_from_lanes(self, lanes: LanedSource) -> Drawn | None:
        """Draw from lanes. They decide which slots have a batch, so the ledger's positions only count."""
        start = self._ledger.head
        ranks = self._feed.ranks()
        planner = self._epochs.planner()
        rule = planner.rule(ranks)._replace(rotates=False)  # To move a lane takes a replay.
        with self._runtime.spend(Use.DATA):
            found = lanes.deal(start, self._feed.ranks(is_moved=False), self._feed.me, rule.takers(ranks, 0))
        if self._loop is None:
            self._loop = max(start.loop, self._next_loop)
        if not found.served:  # The lanes are empty, or their last batches were skipped.
            self._epochs.move_to(start.restarted(start.loop + 1))
            return None

        def label(part: Part) -> str:
            at = found.served.index(part.slot)
            return lanes.label(start.epoch, found.spots[at : at + 1])

        draw = make_draw(start, ranks, None, rule._replace(served=found.served))
        after = start.restarted(start.loop + 1) if found.is_last else start.drawn(draw.after)
        self._feed.deal(Deal(draw, label, Data.LENDABLE, found.num_skipped), after)
        own = draw.of(self._feed.me)
        # A rank may stand in for many steps, and a weight cannot single out a rank of a sharded group.
        self._passes.begin_batch(is_last=True, stands_in=not own[0].weight, mutes=True)
        batches = [copy.copy(found.batches[part.slot]) for part in own]  # A repeat needs any popped keys.
        return planner.hand_out(draw, own, batches, 0 if found.is_last else None)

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
        loop = max(self._loop or 0, self._next_loop)
        return BATCHES.stamp({**self._epochs.state_dict(), **self._planner.state_dict(), "loop": loop})

    def load_state_dict(self, state: Any) -> None:
        """Continue from the data position in a state that came from a peer or from a checkpoint."""
        self._epochs.load_state_dict(state)
        self._planner.load_state_dict(state)
        self._loop = None
        if "batches" in state:
            self._next_loop = state["loop"]


def real_loader(batches: Batches) -> Any:
    """Return the loader behind the proxy."""
    return batches._loader
