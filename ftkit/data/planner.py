"""Load a rank's parts of a draw. This is where a job with a plan differs from one whose batch shrinks.

With a plan, the random numbers that order, load and train a batch depend only on the job's seed and on the
batch's place. Without one, ftkit leaves the script's random numbers alone.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import ref

from ftkit.core.draw import BatchRule, Draw, Part, Taker, make_draw
from ftkit.core.place import Place
from ftkit.data.copying import deep_copy_of
from ftkit.data.dealer import Dealer
from ftkit.data.discovery.stream_check import hash_of
from ftkit.data.drawn import Drawn, LoadedPart, Room, Unloaded
from ftkit.data.lanes.planned import PlannedLanes
from ftkit.data.lanes.source import LanedSource
from ftkit.data.sources.indexed import IndexedEpoch, IndexedSource
from ftkit.data.sources.streamed import StreamedSource
from ftkit.errors import ConfigError
from ftkit.manager import Manager, loader_interface, passes_of, state_of
from ftkit.runtime.activity.timer import Use
from ftkit.runtime.state.seeds import Generators, global_generators, restored, seed, seeded

logger = logging.getLogger(__name__)

_SMALL_PRICE = 0.1
"""The job does not warn if at most this fraction of the present ranks' passes is idle."""
_PRICE = (
    "%d ranks share the %d planned batches of each draw, so some run %d of them while others wait, and "
    "%.0f %% of the passes are idle. A larger planned_world_size with smaller batches loses less "
    "(docs/planned-batch.md)"
)
_UNDIVIDED = (
    "planned_batch needs ftkit to divide the loader %r, so that any replica can load any batch. Give a "
    "stream to ftkit.Lanes, and a dataset a DistributedSampler"
)
_TOO_MANY = "planned_batch needs at most %d replicas, with equally many ranks"
_UNREPEATABLE = (
    "planned_batch has loaded a batch of %r twice with the same seeds, and the results differ. Let the "
    "dataset and collate_fn draw from the global generators of torch, Python or NumPy. Seed any other "
    "generator from those for each sample, as in `transform.set_random_seed(random.getrandbits(32))`"
)


class Unplanned:
    """Loads the one part of each rank in a job without a plan. `Planner` extends it for a job with one."""

    lanes: type[LanedSource] = LanedSource
    """The class that reads a stream in lanes."""
    name = ""
    """Tells this loader's random numbers from those of other loaders."""
    rotates = True
    """Whether a slot may go to another rank in each draw. Several loaders must agree on its taker."""

    def agree(self) -> None:
        """Run the collectives that precede a draw."""

    def for_source(self, source: object, *, is_own: bool) -> Unplanned:
        """Return the planner that can load from `source`.

        `is_own` means that each rank has a loader of its own, which no other replica could stand in for.
        """
        return self

    def ordering(self, epoch: int, *, is_own: bool) -> AbstractContextManager[None]:
        """Return the context in which the samplers shuffle an epoch, or a stream begins it."""
        return nullcontext()

    def before_opening(self, source: IndexedSource | StreamedSource, epoch: int) -> None:
        """Prepare a source for an epoch."""

    def rule(self, ranks: Sequence[Taker]) -> BatchRule:
        """Return how these ranks divide a sequence of batches that all of them can read."""
        return BatchRule()

    def load(self, epoch: Any, draw: Draw, own: Sequence[Part], rule: BatchRule) -> list[Any]:
        """Return the batches of this rank's parts."""
        return [epoch.get(part.first, rule.count(draw.ranks)) for part in own]

    def hand_out(self, draw: Draw, own: Sequence[Part], batches: Sequence[Any], left: int | None) -> Drawn:
        """Return this rank's view of a draw, which `left` more draws follow in its epoch."""
        return Drawn(draw, [LoadedPart(batches[0], own[0].slot, is_filler=not own[0].weight)], left)

    def state_dict(self) -> dict[str, Any]:
        """Return what a replica that joins must know."""
        return {}

    def load_state_dict(self, state: Any) -> None:
        """Load a result of `state_dict`."""


class Planner(Unplanned):
    """Seeds and loads the parts of one loader in a job with a plan."""

    lanes = PlannedLanes

    def __init__(self, manager: Manager, dealer: Dealer) -> None:
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._passes = passes_of(manager)
        self._dealer = dealer
        self._rank = dealer.rank
        self._sharing = manager.settings.group_world_size // dealer.num_ranks
        """How many consecutive ranks read the same batches."""
        self.name = dealer.name
        self._seed = self._passes.planned.seed
        self._has_told = False
        """Whether the job has named the price of an absence. This is replicated."""
        self._is_new = True
        """Whether this process has yet to commit a batch. Until then, the costly checks run."""
        self._generators: Generators = {}
        self._globals: Generators = {}
        self._is_own = False
        self._room = Room()
        self._latest: ref[Drawn] | None = None
        self._passes.note_fixed_batch()
        manager.on_commit(self._note_commit)

    def _note_commit(self) -> None:
        if self._is_new and self._generators:  # The step has drawn from this loader.
            self._is_new = False
            self._seed.settle()

    def agree(self) -> None:
        """Before a draw, adopt the first member's seed, unless the job has its seed already."""
        own = self._seed.own()
        if not self._seed.is_settled and self._dealer.is_new("seed", Place()):
            self._seed.adopt(self._by_member(self._dealer.exchange(own) or [own]), self._sharing)
        if self._is_new:  # The search for the script's own generators is slow.
            self._seed.cover(p for replica in self._passes.replicas for p in replica.parameters)
            self._globals = global_generators(self._seed.gpus)
            self._generators = {**state_of(self._manager).generators(), **self._globals}

    def _by_member(self, payloads: list[bytes]) -> list[list[bytes]]:
        """Sort the result of an exchange by members. Sharded groups answer rank by rank."""
        ranks = self._manager.settings.group_world_size
        members = max(len(payloads) // ranks, 1)
        if self._runtime.copies > 1:
            return [payloads[at * ranks : (at + 1) * ranks] for at in range(members)]
        return [payloads[at::members] for at in range(members)]

    def _batch_key(self, epoch: int, position: int, use: object) -> str:
        return self._seed.key(self.name, epoch, position, self._rank if self._is_own else 0, use)

    def for_source(self, source: object, *, is_own: bool) -> Unplanned:
        """Return this planner, unless no replica could load another one's batches."""
        planned = self._passes.planned
        if planned.shrinks:
            return Unplanned()
        if is_own and planned.num_planned() > 1:
            why = _UNDIVIDED % self._dealer.name
        elif isinstance(source, StreamedSource) and source.has_persistent_readers:
            why = "planned_batch cannot seed a stream's persistent workers; use ftkit.Lanes"
        elif self._dealer.has_unequal_groups:
            why = _TOO_MANY % planned.num_planned()
        else:
            return self
        planned.object_to(why, is_common=True)
        return Unplanned()

    def ordering(self, epoch: int, *, is_own: bool) -> AbstractContextManager[None]:
        """Return a context in which the global generators have the epoch's seed."""
        self._is_own = is_own
        # A script that divides its data may count on its ranks' seeds being equal, or being different.
        return seeded(self._seed.key(self.name, epoch, follows_script=is_own), global_generators())

    def before_opening(self, source: IndexedSource | StreamedSource, epoch: int) -> None:
        """Make the epoch's order independent of the epochs that this process has read before."""
        source.start_afresh(epoch)

    def rule(self, ranks: Sequence[Taker]) -> BatchRule:
        """Return the rule with one slot for each planned rank, and say once if many passes are idle."""
        replicas = self._manager.planned_replicas()
        planned = replicas * self._dealer.num_ranks
        if len(ranks) > planned:
            raise ConfigError(_TOO_MANY % replicas)
        most = -(-planned // len(ranks))
        idle = 1 - planned / (most * len(ranks))
        if idle > _SMALL_PRICE and self._runtime.counts and not self._has_told:
            self._has_told = True
            if self._manager.replica_id == ranks[0][0] and not self._manager.settings.group_rank:
                logger.warning(_PRICE, len(ranks), planned, most, 100 * idle)
        return BatchRule(planned, self.rotates)

    def load(self, epoch: Any, draw: Draw, own: Sequence[Part], rule: BatchRule) -> list[Any]:
        """Return the batches of this rank's parts, each of which is loaded with its own seed."""
        if not isinstance(epoch, IndexedEpoch):  # A stream cannot return to a batch.
            return [epoch.get(part.first, 1) for part in own]
        start = draw.start
        before = self._latest and self._latest()
        if before and before.draw.after == start.within and before.draw.start.epoch == start.epoch:
            before.load_ahead()  # The script draws ahead, and the workers cannot go back.
        drawn = {part.first: epoch.order.indices(part.first) for part in own}

        def following() -> Iterator[int]:
            later = draw
            while not later.after.ended(total := epoch.length(later.after.position + len(draw.parts))):
                later = make_draw(later.start.drawn(later.after), draw.ranks, total, rule)
                yield from (part.first for part in later.of(own[0].taker))

        def key_of(position: int) -> str:
            return self._batch_key(start.epoch, position, "load")

        def get(position: int) -> Any:
            seed(key_of(position), self._globals)  # `hand_out` or a part seeds them again.
            return epoch.get_seeded(position, drawn, following, key_of)

        def get_later(position: int) -> Any:
            with self._runtime.spend(Use.DATA), restored(self._globals):
                return get(position)

        # Any rank's version of a batch is right for the default plan, and a second load may have effects.
        is_checked = self._is_new and not self._passes.planned.is_default
        is_checked = is_checked and self._dealer.is_new("twice", Place())
        if is_checked and hash_of(get(own[0].first)) != hash_of(get(own[0].first)):
            raise ConfigError(_UNREPEATABLE % self._dealer.name)
        self._room = room = Room()
        # Workers load only a few batches ahead, so they would idle during the parts if the draw took all. The
        # last draw does take them, because the script may begin the next epoch before it runs the parts.
        is_lazy = epoch.has_workers and not draw.after.ended(epoch.order.total)
        batches: list[Any] = []
        for part in own:
            if batches and (is_lazy or room.num_bytes <= 0):
                batches.append(Unloaded(partial(get_later, part.first), room.admits))
            else:
                batches.append(get(part.first))
                room.admits(batches[-1])
        return batches

    def hand_out(self, draw: Draw, own: Sequence[Part], batches: Sequence[Any], left: int | None) -> Drawn:
        """Return this rank's view of a draw, and seed the global generators for the code around the parts.

        All ranks draw the same numbers there, unless the script may train without `ftkit.parts`, and needs
        those of its own batch.
        """
        planned = self._passes.planned
        variant = self._seed.variant(self._sharing)
        first, *extra = (
            LoadedPart(batch, part.slot, self._batch_key(*part.seed) + variant, not part.weight)
            for part, batch in zip(own, batches, strict=True)
        )
        if not planned.may_lack:  # A quorum that has extra parts then commits nothing.
            extra = []
        elif planned.needs_trial and not extra:
            extra.append(replace(first, batch=deep_copy_of(first.batch), is_trial=True, reached={}))
        common = self._seed.key(self.name, *own[0].seed[:2], "step")
        if planned.is_default and not (planned.may_lack or self._seed.differs):
            first.key = common  # As under DDP, ranks with equal seeds draw equal numbers.
        key = common if planned.may_lack else first.key
        self._seed.begin_step(
            key, self._globals, is_common=planned.may_lack or (planned.is_default and self._is_new)
        )
        self._passes.note_parts(draw, own[0].taker)
        drawn = Drawn(draw, [*extra, first], left, key, self._generators, room=self._room)
        self._latest = ref(drawn)
        return drawn

    def state_dict(self) -> dict[str, Any]:
        """Return whether the job has named its price."""
        return {"told": self._has_told}

    def load_state_dict(self, state: Any) -> None:
        """Load a result of `state_dict`."""
        self._has_told |= state.get("told", False)
