"""Give one loader's batches to the planned ranks, and those to the ranks that are present.

With the setting `planned_batch`, each draw takes one batch for each planned rank, which is called a *slot*.
The random numbers that order, load and train a batch depend only on the job's seed and on the batch's place.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

from ftkit.data.checks.stream_check import hash_of
from ftkit.data.dealer import Dealer
from ftkit.data.indexed import IndexedEpoch
from ftkit.data.lanes.table import Owner
from ftkit.data.ledger import Place
from ftkit.data.parts import Parts, PlannedPart
from ftkit.errors import ConfigError
from ftkit.manager import Manager, loader_interface, passes_of, state_of
from ftkit.runtime.state.seeds import Generators, global_generators, seed, seeded

logger = logging.getLogger(__name__)

_PRICE = (
    "%d of %d replicas are training, and they also compute the batches of the others (planned_batch). With "
    "one batch per step, a step then takes %d times as long. A spare replica avoids that, and gradient "
    "accumulation spreads the extra batches"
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
        self.name = dealer.name
        """Tells this loader's random numbers from those of other loaders."""
        self._seed = self._passes.planned.seed
        self._has_told = False
        """Whether the job has named the price of an absence. This is replicated."""
        self._is_new = True
        """Whether this process has yet to commit a batch. Until then, the costly checks run."""
        self._generators: Generators = {}
        self._is_own = False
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
            self._seed.adopt((self._dealer.exchange(own) or [own])[: self._manager.settings.group_world_size])
        if self._is_new:  # The search for the script's own generators is slow.
            self._generators = state_of(self._manager).generators()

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
        ranks = self._dealer.num_ranks
        if self._dealer.has_unequal_groups or len(owners) > replicas * ranks:
            raise ConfigError(f"planned_batch needs at most {replicas} replicas, with equally many ranks")
        present = len(owners) // ranks
        if present < replicas and self._runtime.counts and not self._has_told:
            self._has_told = True
            if self._manager.replica_id == owners[0][0] and not self._manager.settings.group_rank:
                logger.warning(_PRICE, present, replicas, -(-replicas // present))
        return [
            owners[taker_of(draw, slot, replicas * ranks, len(owners))] for slot in range(replicas * ranks)
        ]

    def load(
        self, epoch: Any, start: Place, positions: Sequence[int], takers: Sequence[Owner]
    ) -> dict[int, Any]:
        """Return this rank's batches by their slots. A short draw is padded, as by `DistributedSampler`."""
        me = self._manager.replica_id, self._dealer.rank
        own = {slot: positions[slot % len(positions)] for slot, taker in enumerate(takers) if taker == me}
        if not isinstance(epoch, IndexedEpoch):
            return {slot: epoch.get(position, 1) for slot, position in own.items()}
        index = min(own)
        present = len(set(takers))

        def is_next(position: int) -> bool:
            draws, slot = divmod(position - positions[0], len(takers))
            return taker_of(start.index + draws, slot, len(takers), present) == index

        def get(position: int) -> Any:
            return epoch.get_seeded(position, is_next, lambda at: self._batch_key(start.epoch, at, "load"))

        is_checked = self._is_new and self._dealer.is_new("twice", Place())
        if is_checked and hash_of(get(own[index])) != hash_of(get(own[index])):
            raise ConfigError(_UNREPEATABLE % self._dealer.name)
        return {slot: get(position) for slot, position in own.items()}

    def parts_of(
        self, start: Place, batches: dict[int, Any], takers: Sequence[Owner], idle: Sequence[int] = ()
    ) -> Parts:
        """Return this rank's parts of a draw, in which the slots `idle` have only fillers.

        This also seeds the global generators for the code around the parts. All ranks then draw the same
        numbers there, unless the script may train without `ftkit.parts`, and needs those of its own batch.
        """
        place = (start.epoch, start.within.position)
        planned = self._passes.planned
        members = [
            PlannedPart(batches[at], self._batch_key(*place, at), at in idle) for at in sorted(batches)[::-1]
        ]
        key = self._seed.key(self.name, *place, "step") if planned.may_lack else members[-1].key
        seed(key, global_generators())
        share = len(set(takers)) / (len(takers) - len(idle))
        self._passes.note_parts(len(members) / len(takers))
        return Parts(self._manager, members, key, share, self._generators, is_thorough=self._is_new)

    def state_dict(self) -> dict[str, Any]:
        """Return whether the job has named its price."""
        return {"told": self._has_told}

    def load_state_dict(self, state: Any) -> None:
        """Load a result of `state_dict`."""
        self._has_told |= state.get("told", False)
