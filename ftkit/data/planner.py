"""Give one loader's batches to the planned ranks, and those to the ranks that are present.

With the setting `planned_batch`, each draw takes one batch for each planned rank, which is called a *slot*.
The random numbers that order, load and train a batch depend only on the job's seed and on the batch's place.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from typing import Any

from ftkit.data.copying import deep_copy_of
from ftkit.data.dealer import Dealer
from ftkit.data.discovery.stream_check import hash_of
from ftkit.data.lanes.table import Owner
from ftkit.data.ledger import Place
from ftkit.data.part_traces import Traces
from ftkit.data.parts import PlannedDraw, PlannedPart, Unloaded
from ftkit.data.sources.indexed import IndexedEpoch
from ftkit.errors import ConfigError
from ftkit.manager import Manager, loader_interface, passes_of, state_of
from ftkit.runtime.activity.timer import Use
from ftkit.runtime.checks.batch_check import tensors_within
from ftkit.runtime.state.seeds import Generators, global_generators, restored, seed, seeded

logger = logging.getLogger(__name__)

_AHEAD_BYTES = 4 << 20
"""A draw loads its extra batches until they fill this much memory. The others are loaded when they run."""
_SMALL_PRICE = 0.1
"""The job does not warn if at most this fraction of the present ranks' passes is idle."""
_PRICE = (
    "%d ranks share the %d planned batches of each draw, so some run %d of them while others wait, and "
    "%.0f %% of the passes are idle. A larger planned_world_size with smaller batches loses less "
    "(docs/planned-batch.md)"
)
_UNREPEATABLE = (
    "planned_batch has loaded a batch of %r twice with the same seeds, and the results differ. Let the "
    "dataset and collate_fn draw from the global generators of torch, Python or NumPy. Seed any other "
    "generator from those for each sample, as in `transform.set_random_seed(random.getrandbits(32))`"
)


def taker_of(draw: int, slot: int, planned: int, present: int) -> int:
    """Return the index of the rank that takes a slot. The extra batches go round from draw to draw.

    The ranks of a group get equally many batches, which their collectives need, because `planned` and
    `present` are multiples of the group's size.
    """
    return slot if slot < present else (draw * (planned - present) + slot - present) % present


class Planner:
    """The seeds and the takers of one loader's batches."""

    def __init__(self, manager: Manager, dealer: Dealer) -> None:
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._passes = passes_of(manager)
        self._dealer = dealer
        self._rank = dealer.rank
        self._sharing = manager.settings.group_world_size // dealer.num_ranks
        """How many consecutive ranks read the same batches."""
        self.name = dealer.name
        """Tells this loader's random numbers from those of other loaders."""
        self._seed = self._passes.planned.seed
        self._has_told = False
        """Whether the job has named the price of an absence. This is replicated."""
        self._is_new = True
        """Whether this process has yet to commit a batch. Until then, the costly checks run."""
        self._generators: Generators = {}
        self._globals: Generators = {}
        self._is_own = False
        self._rotates = True
        self._traces = Traces(manager)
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

    def fix_takers(self) -> None:
        """Give each slot to the same rank in every draw, so that several loaders agree on their takers."""
        self._rotates = False

    def _batch_key(self, epoch: int, position: int, use: object) -> str:
        return self._seed.key(self.name, epoch, position, self._rank if self._is_own else 0, use)

    def ordering(self, epoch: int, *, is_own: bool) -> AbstractContextManager[None]:
        """Return the context in which the samplers shuffle an epoch, or a stream begins it.

        `is_own` means that each rank has a loader of its own, which no other replica could stand in for.
        """
        if is_own and self._manager.planned_replicas() > 1:
            raise ConfigError(
                f"planned_batch needs ftkit to divide the loader {self._dealer.name!r}, so that any replica "
                "can load any batch. Give a stream to ftkit.Lanes, and a dataset a DistributedSampler"
            )
        self._is_own = is_own
        # A script that divides its data may count on its ranks' seeds being equal, or being different.
        return seeded(self._seed.key(self.name, epoch, follows_script=is_own), global_generators())

    def takers(self, owners: Sequence[Owner], draw: int) -> list[Owner]:
        """Return the present rank that takes each slot of a draw."""
        replicas = self._manager.planned_replicas()
        planned = replicas * self._dealer.num_ranks
        if self._dealer.has_unequal_groups or len(owners) > planned:
            raise ConfigError(f"planned_batch needs at most {replicas} replicas, with equally many ranks")
        most = -(-planned // len(owners))
        idle = 1 - planned / (most * len(owners))
        if idle > _SMALL_PRICE and self._runtime.counts and not self._has_told:
            self._has_told = True
            if self._manager.replica_id == owners[0][0] and not self._manager.settings.group_rank:
                logger.warning(_PRICE, len(owners), planned, most, 100 * idle)
        return [owners[taker_of(draw * self._rotates, slot, planned, len(owners))] for slot in range(planned)]

    def load(
        self, epoch: Any, start: Place, positions: Sequence[int], takers: Sequence[Owner]
    ) -> dict[int, Any]:
        """Return this rank's batches by their slots. A short draw is padded, as by `DistributedSampler`."""
        me = self._manager.replica_id, self._dealer.rank
        own = {slot: positions[slot % len(positions)] for slot, taker in enumerate(takers) if taker == me}
        if not isinstance(epoch, IndexedEpoch):  # A stream cannot return to a batch.
            return {slot: epoch.get(position, 1) for slot, position in own.items()}
        index = min(own)
        present = len(set(takers))
        drawn = {position: epoch.order.indices(position) for position in own.values()}

        def is_next(position: int) -> bool:
            draws, slot = divmod(position - positions[0], len(takers))
            return taker_of((start.index + draws) * self._rotates, slot, len(takers), present) == index

        def key_of(position: int) -> str:
            return self._batch_key(start.epoch, position, "load")

        def get(position: int) -> Any:
            seed(key_of(position), self._globals)  # `draw_of` or a part seeds them again.
            return epoch.get_seeded(position, drawn, is_next, key_of)

        def get_later(position: int) -> Any:
            with self._runtime.spend(Use.DATA), restored(self._globals):
                return get(position)

        is_checked = self._is_new and self._dealer.is_new("twice", Place())
        if is_checked and hash_of(get(own[index])) != hash_of(get(own[index])):
            raise ConfigError(_UNREPEATABLE % self._dealer.name)
        batches = {}
        room = _AHEAD_BYTES
        for slot, position in own.items():
            if room <= 0:
                batches[slot] = Unloaded(partial(get_later, position))
            else:
                batches[slot] = get(position)
                size = sum(one.numel() * one.itemsize for one in tensors_within(batches[slot]))
                room -= size or _AHEAD_BYTES // 4  # The size of other objects is unknown.
        return batches

    def draw_of(
        self, start: Place, batches: dict[int, Any], takers: Sequence[Owner], idle: Sequence[int] = ()
    ) -> PlannedDraw:
        """Return this rank's parts of a draw, in which the slots `idle` have only fillers.

        This also seeds the global generators for the code around the parts. All ranks then draw the same
        numbers there, unless the script may train without `ftkit.parts`, and needs those of its own batch.
        """
        place = (start.epoch, start.within.position)
        planned = self._passes.planned
        variant = self._seed.variant(self._sharing)
        own, *members = (
            PlannedPart(batches[slot], slot, self._batch_key(*place, slot) + variant, slot in idle)
            for slot in sorted(batches)
        )
        if planned.needs_trial and not members:
            members.append(replace(own, batch=deep_copy_of(own.batch), is_trial=True, reached={}))
        key = self._seed.key(self.name, *place, "step") if planned.may_lack else own.key
        self._seed.begin_step(key, self._globals, is_common=planned.may_lack)
        share = len(set(takers)) / (len(takers) - len(idle))
        self._passes.note_parts(takers, len(batches))
        self._traces.note_draw()
        return PlannedDraw([*members, own], key, share, self._generators, self._traces, self._is_new)

    def state_dict(self) -> dict[str, Any]:
        """Return whether the job has named its price."""
        return {"told": self._has_told}

    def load_state_dict(self, state: Any) -> None:
        """Load a result of `state_dict`."""
        self._has_told |= state.get("told", False)
