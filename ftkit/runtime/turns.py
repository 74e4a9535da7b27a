"""Determine at which steps a replica may join a loop that alternates between optimizers, as in a GAN.

A joining replica starts at the top of the loop, with the first optimizer. If its peers continued with the
second optimizer, the replicas would average the gradients of different parameters.
"""

from __future__ import annotations

from weakref import WeakSet

PATIENCE = 100
"""The maximum number of optimizer steps for which a joining replica waits for the top of the loop.

The script may never return to its first optimizer.
"""
ALONE = 20
"""The limit that replaces `PATIENCE` while only one optimizer has stepped.

This limit is lower, because a script may train two models one after the other.
"""
RECENT = 64
"""How many recent optimizer steps are used to predict the end of a loop iteration.

Some scripts add an extra step to only some iterations. A position in the loop therefore counts as the end
only if no recent iteration continued past that position.
"""


class Turns:
    """The order in which the optimizers step, as observed from the script."""

    def __init__(self) -> None:
        self.following = 0
        """The position of the next optimizer step within the loop iteration.

        Replicas may join at position 0.
        """
        self._knows_top = False
        """Whether the first optimizer has ever stepped after another one."""
        self.optimizers: WeakSet[object] = WeakSet()
        """The optimizers that run their own commit votes. The set holds only weak references."""
        self._first = 0
        self._place = (0, 0)
        """The id of the optimizer that is stepping, and the number of its consecutive steps."""
        self._ends: dict[tuple[int, int], bool] = {}
        """For each loop position, whether the iteration ended there the last time."""
        self._goes_on: dict[tuple[int, int], int] = {}
        """For each loop position, the last vote at which the iteration did not end there."""
        self._num_votes = self._waits = 0

    @property
    def has_top(self) -> bool:
        """Whether the script's loop returns to its first optimizer after stepping another optimizer.

        With several optimizers, this is assumed to be true during the first `ALONE` votes.
        """
        return len(self.optimizers) > 1 and (self._knows_top or self._num_votes < ALONE)

    def merge(self, optimizer: object) -> None:
        """Stop counting an optimizer that shares the votes of another one."""
        self.optimizers.discard(optimizer)
        if len(self.optimizers) < 2:
            self.following = 0

    def restart(self) -> None:
        """Record that a framework has abandoned the loop iteration, so the next step begins a new one."""
        self.following, self._waits, self._place = 0, 0, (0, 0)

    def take(self, optimizer: object) -> None:
        """Record that `optimizer` is stepping now, and predict whether a new loop iteration follows."""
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
