"""Know after which vote a replica may join, where a script has several optimizers, as for a GAN.

A replica that joins begins its loop at the top, with the first of them. Would the others go on with the
second one then, they would average gradients of different parameters.
"""

from __future__ import annotations

from weakref import WeakSet

PATIENCE = 100
"""After so many votes anyone may join: the script may never come back to its first optimizer."""
ALONE = 20
"""The same while no other optimizer has made a step: the script may train one model first, then another."""
RECENT = 64
"""A step after which the loop has gone on within so many votes is not its end: some rounds have one more."""


class Turns:
    """Which optimizer steps after which; a script shows it by what it does."""

    def __init__(self) -> None:
        self.following = 0
        """The place in the loop of the step after the vote at hand; 0: its top, where others may join."""
        self._knows_top = False
        """Whether the first optimizer has ever taken over from another one."""
        self.optimizers: WeakSet[object] = WeakSet()
        """Those that the script has; it may have made one in place of another."""
        self._first = 0
        self._place = (0, 0)
        """Who steps, and how many times in a row."""
        self._ends: dict[tuple[int, int], bool] = {}
        """Whether the first optimizer has taken over after such a step, when that was made last."""
        self._goes_on: dict[tuple[int, int], int] = {}
        """At which vote the loop has last gone on after it."""
        self._num_votes = self._waits = 0

    @property
    def has_top(self) -> bool:
        """Whether the script comes back to its first optimizer; for a while that is taken for granted."""
        return len(self.optimizers) > 1 and (self._knows_top or self._num_votes < ALONE)

    def merge(self, optimizer: object) -> None:
        """Stop counting an optimizer that shares the votes of another one."""
        self.optimizers.discard(optimizer)
        if len(self.optimizers) < 2:
            self.following = 0

    def take(self, optimizer: object) -> None:
        """The vote at hand is on a step of this optimizer."""
        if len(self.optimizers) < 2:
            return
        number, (before, times) = id(optimizer), self._place
        self._first = self._first or number
        self._num_votes += 1
        place = (number, min(times + 1, PATIENCE) if number == before else 1)
        self._ends[self._place] = ends = place == (self._first, 1)
        if not ends:
            self._goes_on[self._place] = self._num_votes
        self._knows_top = self._knows_top or (ends and before > 0)
        self._place = place
        is_end = self._ends.get(place, False) and self._num_votes > self._goes_on.get(place, -RECENT) + RECENT
        self._waits = 0 if is_end else self._waits + 1
        patience = PATIENCE if place[0] != self._first or self._knows_top else ALONE
        self.following = self._waits if self._waits < patience else 0
