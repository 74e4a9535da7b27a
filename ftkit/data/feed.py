"""Connect a loader's `Ledger` to the votes and quorums of the job."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace

from ftkit.core.ledger import Ledger
from ftkit.core.place import Entry, Place, num_positions
from ftkit.core.triage import Data
from ftkit.errors import FtkitError
from ftkit.loop.source import UNTRAINED
from ftkit.manager import Manager, loader_interface, loops_of, passes_of
from ftkit.runtime.checks.gradient_check import DrawnBatches
from ftkit.runtime.feature import Feature, Numbers, Poll

logger = logging.getLogger(__name__)


class Feed(Feature, DrawnBatches):
    """Keeps the ledgers of one loader equal on all replicas.

    Args:
        manager: the manager of this replica.
        name: the name of the loader.
        unit: what the ledger's positions count, "samples" or "batches".
        left: describes the data that loops with a limit have left untrained, or returns "" if there is none.
    """

    def __init__(self, manager: Manager, name: str, unit: str, left: Callable[[], str]) -> None:
        self.ledger = Ledger()
        self._manager = manager
        self._runtime = loader_interface(manager)
        self._passes = passes_of(manager)
        self.iterations = loops_of(manager).iterations
        self.name = name
        self._unit = unit
        self._left = left
        self.compares_replicas = False
        """Whether the job's first step is running, with several members."""
        self._owes_summary = True
        self._runtime.add_feature(self)

    @property
    def has_unequal_groups(self) -> bool:
        """Whether the quorum's members may have different numbers of ranks."""
        return self._runtime.shardings_differ()

    def limited(
        self, start: Place, length: Callable[[], int | None], end: tuple[int, int], *, is_late: bool
    ) -> Place:
        """Return the place of a draw, with a limit if its loop would otherwise outlast `length()` draws.

        Only a job whose batch shrinks can fall behind, so every other loop ends with its data. So does a loop
        of local training, and one of unequal groups, which have no common length.

        Args:
            start: the place at which the draw begins.
            length: returns the loop's length with the planned replicas, if it has one.
            end: the epoch and the position at which the loop has trained one pass.
            is_late: whether the loop is behind its data even if all replicas are present now.
        """
        shrinks = self._passes.planned.shrinks and self._runtime.allocator is None
        replicas = self._manager.planned_replicas()
        if not shrinks or replicas == 1 or self.has_unequal_groups:
            return start if start.limit is None else replace(start, limit=None)
        is_behind = is_late or start.within.holes or len(self._runtime.step_members()) < replicas
        return start.limited(length(), end) if is_behind and start.limit is None else start

    def bind(self, weight: float | None, *, needs_all: bool = True) -> None:
        """Give this rank's gradients a weight, or else only keep the step from being salvaged.

        With `needs_all`, the step is repeated if a replica has died since it began.
        """
        manager = self._manager
        try:
            if weight is None:
                self._runtime.gather(0)
            else:
                manager.set_weight(weight)  # It fails if the only member with data has died.
            if needs_all and manager.members() != self._runtime.step_members():
                raise FtkitError("a replica that held data of this step has died, so the step is repeated")
        except FtkitError as error:
            manager.report_error(error, at_once=False)

    def mobility(self) -> Data:
        """Return how the replicas could swap the running step's batches."""
        found = max((deal.mobility for deal in self.ledger.deals), default=Data.UNKNOWN)
        return Data.FIXED if found and self._runtime.shardings_differ() else found

    def num_skipped_before(self) -> int:
        """Return how many batches were skipped directly before this rank's, in the same lane."""
        return max((deal.skipped_in_lane for deal in self.ledger.deals), default=0)

    def describe_batches_of(self, replicas: Collection[str]) -> str:
        """Name the samples that these replicas have drawn in the running step."""
        labels = [deal.label(part) for deal in self.ledger.deals for part in deal.draw.held_by(replicas)]
        return f"the loader {self.name!r}: {'; '.join(labels)}" if labels else ""

    def skip_batches_of(self, replicas: Collection[str]) -> None:
        """Skip for good what these replicas have drawn in the running step, which the caller makes fail."""
        if entries := sorted(self.ledger.held_by(replicas)):
            self.ledger.propose(entries)
            number = num_positions(span for _, span in entries)
            logger.warning(
                "skipping %d of the %s of %s", number, self._unit, self.describe_batches_of(replicas)
            )

    def opening_ballot(self) -> Poll:
        """Return whether this replica skips positions. A new quorum follows every failed step."""
        return Poll([bool(self.ledger.proposed)], self._read_opening)

    def _read_opening(self, reduced: Sequence[int]) -> None:
        """Tell the peers which positions this replica skips, if any replica skips some."""
        self.ledger.agree(self._all_proposals() if reduced[0] else ())

    def on_quorum(self) -> None:
        """Note whether the job's first step has begun."""
        self.compares_replicas = len(self._runtime.step_members()) > 1 and not self._runtime.current_step()

    def _all_proposals(self) -> Iterator[Entry]:
        """Yield the proposals of all replicas in descending order, with one all-reduce for each number."""
        highest = self._runtime.highest
        own = {(epoch + 1, *span) for epoch, span in self.ledger.proposed}
        while (epoch := highest(max(own, default=(0,))[0])) > 0:
            start = highest(max((one[1] for one in own if one[0] == epoch), default=0))
            stop = highest(max((one[2] for one in own if one[:2] == (epoch, start)), default=0))
            if stop <= start:  # The step has failed.
                return
            own.discard((epoch, start, stop))
            yield epoch - 1, (start, stop)

    def ballot(self) -> Numbers:
        """Return the position in the data. The step fails if the replicas' positions differ."""
        return Numbers(position=self.ledger.fingerprint)

    def on_commit(self) -> None:
        """Advance past the positions of the committed step."""
        self.compares_replicas = False
        if self.ledger.after is not None:
            members = self._manager.members()
            is_shared = any(deal.mobility is not Data.FIXED for deal in self.ledger.deals)
            self.ledger.commit(members)
            self.iterations.enlist(self.ledger.end_iteration, members if is_shared else ())

    def on_abort(self) -> None:
        """Put back the positions of a failed step. The peers must adopt nothing from an uncounted one."""
        self.ledger.abort(withdraws=not self._runtime.counts)

    def before_exit(self, *, ended: bool) -> None:
        """Say how much data the job has left untrained, if any."""
        if ended and self._owes_summary and self.ledger.num_votes:
            self._owes_summary = False
            if left := self._left():
                logger.warning(UNTRAINED, f"{left} of the loader {self.name!r}")
