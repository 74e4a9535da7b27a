"""Record which positions of the data are drawn, committed, lost or skipped.

Each replica has its own `Ledger`, and all of them reach the same place, because they see the same draws and
votes. Committed draws are *pending* until their iteration ends, because that iteration may be undone.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace
from typing import NamedTuple

from ftkit.core.draw import Draw, Part
from ftkit.core.place import Entry, Place, Span
from ftkit.core.triage import Data

TRIES = 3
"""How many times in a row a script may leave out a batch on only some replicas. The batch is then skipped."""


class Deal(NamedTuple):
    """A draw of the running step, with what its loader knows about it."""

    draw: Draw
    label: Callable[[Part], str] = str
    """Returns the words with which a user finds the samples of a part."""
    mobility: Data = Data.MOVABLE
    """Whether another replica could take a part, borrow it from a lane, or not read it at all."""
    skipped_in_lane: int = 0
    """How many batches were skipped directly before this rank's in its lane."""

    def held_by(self, replicas: Collection[str]) -> list[Span]:
        """Return the positions that these replicas have taken."""
        return [span for part in self.draw.held_by(replicas) for span in part.position]


class Ledger:
    """One loader's record of the committed place, and of what the running step has drawn and skipped."""

    def __init__(self) -> None:
        self.place = Place()
        """The place that the job has reached in committed steps."""
        self.after: Place | None = None
        """The place that the job reaches if the running step commits, or None if it has drawn nothing."""
        self.deals: list[Deal] = []
        self.proposed: set[Entry] = set()
        """The positions that this replica wants to skip. They stay here until a commit has skipped them."""
        self._agreed: set[Entry] = set()
        self.start: Place | None = None
        """The place before the pending draws, or None if there are none."""
        self._passed: set[Entry] = set()
        """The positions that the pending draws have skipped."""
        self._undo: list[Callable[[], object]] = []
        self.reached = self.place
        """The place that the latest failed step had reached."""
        self.num_votes = 0
        """How many steps that drew from this ledger have ended, with either result."""

    @property
    def head(self) -> Place:
        """The place at which the next draw begins."""
        head = self.after or self.place
        return head.skipping(self._agreed) if self._agreed else head

    @property
    def fingerprint(self) -> int:
        """A number that is equal on replicas whose running steps have drawn and dealt the same positions."""
        # The hash of a tuple of integers is the same in all processes.
        dealt = [deal.draw.dealt for deal in self.deals if deal.draw.dealt]
        return 0 if self.after is None else hash((self.after.epoch, self.after.within, *dealt)) >> 8

    def draw(self, after: Place, *deals: Deal) -> None:
        """Record that the running step takes all positions from `head` up to `after`."""
        self.after = after
        self.deals += deals

    def held_by(self, replicas: Collection[str]) -> set[Entry]:
        """Return the positions that these replicas have drawn in the running step."""
        return {(deal.draw.start.epoch, span) for deal in self.deals for span in deal.held_by(replicas)}

    def propose(self, entries: Iterable[Entry]) -> None:
        """Ask to skip positions for good. That takes effect when the replicas have called `agree`."""
        self.proposed.update(entries)

    def agree(self, entries: Iterable[Entry]) -> None:
        """Leave out these positions, which are the proposals of all replicas, until a step fails."""
        self._agreed = set(entries)

    def lost_without(self, voters: Collection[str]) -> list[Span]:
        """Return the running step's positions that are drawn again if only these replicas vote."""
        absent = {replica for deal in self.deals for replica, _ in deal.draw.ranks}.difference(voters)
        movable = [deal for deal in self.deals if absent and deal.mobility is Data.MOVABLE]
        return [span for deal in movable for span in deal.held_by(absent)]

    def commit(self, voters: Collection[str]) -> None:
        """Advance past the running step's positions. Those of a replica without a vote are drawn again.

        A step that completes an epoch must have the votes of all takers, because no later step returns to it.
        """
        if (after := self.after) is None:
            return
        self.start = self.start or self.place
        lost = self.lost_without(voters)
        self.move_to(replace(after, within=after.within.without(lost)) if lost else after)
        self._passed |= self._agreed
        self._agreed = {
            one for one in self._agreed if (one[0], one[1][1]) > (after.epoch, after.within.position)
        }
        self.proposed = set(self._agreed)
        self.num_votes += 1

    def abort(self, *, withdraws: bool = False) -> None:
        """Put back the positions of a failed step. With `withdraws`, also forget this replica's proposals."""
        self.reached = self.after or self.place
        self.num_votes += self.after is not None
        self._agreed = set()
        if withdraws:
            self.proposed = set()
        self.put_back()

    def put_back(self) -> None:
        """Forget the draws of the running step, so that the same positions are drawn again."""
        self.after = None
        self.deals = []

    def on_undo(self, undo: Callable[[], object]) -> None:
        """Call `undo` if the draws that are pending now are put back. Later calls are undone first."""
        if self.start is not None:
            self._undo.append(undo)

    def end_iteration(self, is_kept: bool) -> None:
        """Make the pending draws final, or put them back. What they have skipped stays skipped."""
        if self.start is not None and not is_kept:
            self.move_to(self.start.skipping(self._passed))
            self._agreed |= self._passed  # They may belong to the next epoch.
            self.proposed |= self._passed
            for undo in reversed(self._undo):
                undo()
        self.start = None
        self._passed = set()
        self._undo = []

    def move_to(self, place: Place) -> None:
        """Continue at `place`, which comes from a received state or from the script's own decision."""
        self.place = place
        self.put_back()
