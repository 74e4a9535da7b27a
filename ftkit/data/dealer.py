"""Deal whole batches to the ranks of a step, and run the collectives that this takes."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace

from ftkit.core.draw import Taker
from ftkit.core.ledger import TRIES, Deal
from ftkit.core.place import Place, num_positions
from ftkit.core.triage import Data
from ftkit.data.discovery.stream_check import hash_of
from ftkit.data.feed import Feed
from ftkit.errors import FtkitError
from ftkit.manager import Manager

logger = logging.getLogger(__name__)

_DISPUTED = (
    "%d batches of %r are skipped, because their training step failed %d times in a row: the script "
    "discarded one of these batches on some replicas but not on the others (%s)"
)

_FAR = 2**40
"""A position beyond the end of every epoch."""


class Dealer(Feed):
    """The feed of a loader whose positions are batches."""

    def __init__(self, manager: Manager, name: str, tensor_parallel: int, left: Callable[[], str]) -> None:
        super().__init__(manager, name, "batches", left)
        self.rank = manager.settings.group_rank // tensor_parallel
        self.num_ranks = manager.settings.group_world_size // tensor_parallel
        self._own_ranks: list[int] = []
        """For each batch that this replica has drawn in the step, the rank that has got it."""
        self._asked: set[tuple[str, int, int]] = set()
        """The collectives of the step's draws. A draw that repeats a peek must not repeat them."""
        self._first_hash = 0
        """The hash of the first batch of a stream that the replicas divide among themselves, or 0."""
        self.is_reproducible = False
        """Whether several replicas have read the same first batch."""
        self._ranks: dict[str, int] = {}
        """The number of ranks of each replica. Empty if all replicas have the same number."""
        self._num_failed = 0
        self._failed_deals: list[Deal] = []
        self.has_committed = False

    def deal_to_groups(self) -> None:
        """Give all ranks of a group the same positions, because each reads them in its own share."""
        self.rank = 0
        self.num_ranks = 1

    def ranks(self, *, is_moved: bool = True) -> list[Taker]:
        """Return the present ranks in the order in which they take batches, or would without a repeat."""
        takers = self._runtime.takers() if is_moved else self._runtime.step_members()
        return [(taker, rank) for taker in takers for rank in range(self._ranks.get(taker, self.num_ranks))]

    @property
    def me(self) -> Taker:
        """This rank."""
        return self._manager.replica_id, self.rank

    @property
    def has_unequal_groups(self) -> bool:
        """Whether the quorum's members have different numbers of ranks."""
        return bool(self._ranks)

    def is_new(self, kind: str, start: Place) -> bool:
        """Record a collective of the draw at `start`, and return whether this step has yet to run it."""
        key = kind, start.epoch, start.index
        is_new = key not in self._asked
        self._asked.add(key)
        return is_new

    def deal(self, deal: Deal, after: Place) -> None:
        """Record a draw, after which the job is at the place `after`, and weigh this rank's gradients.

        Ranks that hold copies of the model each have their own weight. With several loaders, the largest
        one counts, so that a filler from one of them does not cancel a real batch from another.
        """
        if not self.ledger.deals:
            self._own_ranks = []
            self._first_hash = 0
        self.ledger.draw(after, deal)
        if deal.mobility is Data.FIXED:
            return
        self._own_ranks += [part.taker[1] for part in deal.draw.held_by([self._manager.replica_id])]
        own = self._own_ranks.count(self.rank) if self._runtime.copies > 1 else len(self._own_ranks)
        if own and len(self.ledger.deals) > 1:  # A copy that follows real batches is part of the gradient.
            own = len(self.ledger.deals) * (1 if self._runtime.copies > 1 else self.num_ranks)
        # The fillers of lanes add nothing to a gradient, so a partly idle replica keeps its weight.
        weight = self.num_ranks if deal.mobility is Data.LENDABLE and own else own
        is_uneven = bool(self._ranks) or any(one.draw.is_weighted for one in self.ledger.deals)
        self._passes.note_weight(self.name, weight, is_uneven=is_uneven)
        if not self.is_new("deal", deal.draw.start):
            return
        if self._is_weighted():
            self.bind(float(max(weight for weight, _ in self._passes.weights.values())))
        elif after.epoch > deal.draw.start.epoch:  # No later step could train on a dead replica's batch.
            self.bind(None)

    def _is_weighted(self) -> bool:
        return any(is_uneven for _, is_uneven in self._passes.weights.values())

    def exchange(self, payload: bytes) -> list[bytes] | None:
        """All-gather bytes over all ranks, or make the step fail and return None."""
        with self._runtime.channel() as channel:
            found = channel.exchange(payload)
        if found is None and self._runtime.counts and not self._manager.errored():
            self._manager.report_error(
                FtkitError("the ranks could not agree on their batches"), at_once=False
            )
        return found

    def put_back(self) -> None:
        """Forget the running step's draws. If they have set a weight that no longer holds, fail the step."""
        has_wrong_weight = len(self.ledger.deals) > 1 and self._is_weighted()
        self.ledger.put_back()
        if has_wrong_weight:
            self._runtime.give_step_up("the script has read the data without training on it")

    def note_first(self, first: object) -> None:
        """Record the first batch of an epoch, or its indices, for `on_vote`."""
        self._first_hash = hash_of(first)

    def on_vote(self) -> None:
        """Find out in the first step of an epoch whether the replicas read their stream in the same order.

        Under DDP, Accelerate reads a stream on one rank, so a shuffle buffer may seed itself from the clock.
        """
        own = self._first_hash
        if own and self.ledger.deals:
            is_lower = self._runtime.highest(own) > own
            is_equal = self._runtime.highest(_FAR - own) == _FAR - own and not is_lower
            self.is_reproducible = is_equal and len(self._manager.members()) > 1

    def on_commit(self) -> None:
        """Advance past the batches of the committed step."""
        super().on_commit()
        self._asked.clear()
        self._num_failed = 0
        self._failed_deals = []
        self.has_committed = True

    def on_abort(self) -> None:
        """Put back the batches of a failed step."""
        self._failed_deals = self.ledger.deals or self._failed_deals
        super().on_abort()
        self._asked.clear()
        self._num_failed += self._runtime.counts

    def on_quorum(self) -> None:
        """Agree on how many ranks each replica has, and on which batches are skipped."""
        super().on_quorum()
        highest = self._runtime.highest
        own = self.num_ranks
        self._ranks = {}
        if self._runtime.shardings_differ():
            me = self._manager.replica_id
            ranks = {member: highest(own * (member == me)) or own for member in self._runtime.step_members()}
            self._ranks = ranks if len(set(ranks.values())) > 1 else {}

    def skip_disputed(self) -> None:
        """Move past the batches of a step that fails on every retry.

        Such a step has a batch that the script discards on only some replicas. Those replicas read further
        than the others, so the positions never match. All replicas skip to the lowest position that any of
        them reached.
        """
        highest = self._runtime.highest
        place = self.ledger.place
        if not highest(int(self._num_failed >= TRIES)):
            return
        has_failed = self._num_failed > 0
        reached = self.ledger.reached.within.position if self.ledger.reached.epoch == place.epoch else _FAR
        far = highest(reached * has_failed)
        near = _FAR - highest((_FAR - reached) * has_failed)
        if place.within.position < near < far:
            skipped = (*place.within.holes, (place.within.position, near))
            parts = [(deal, part) for deal in self._failed_deals for part in deal.draw.parts]
            labels = "; ".join(deal.label(one) for deal, one in parts if one.first < near and not one.is_copy)
            text = _DISPUTED % (num_positions(skipped), self.name, TRIES, labels)
            logger.warning("%s", text)
            self._runtime.log_event("skipped", text)
            self._num_failed = 0
            self.ledger.move_to(replace(place, within=place.within.skipping(skipped)))
