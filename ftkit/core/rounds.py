"""Decide whether the replicas of local training need another round, or may end (invariant L8).

Each replica states its `Need` when the replicas meet for a round, and the highest one holds for all.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum


class Need(IntEnum):
    """Why a replica comes to a round."""

    NONE = -1
    """It has ended its loop and has sent all its steps, so it comes only for its peers' sake."""
    WAITS = 0
    """Its script waits for the round, in `sync()` or at the end of its loop."""
    TRAINS = 1
    """Its script has more steps to make."""

    @property
    def is_waiting(self) -> bool:
        """Whether the script makes no step until the round is over."""
        return self is not Need.TRAINS

    @property
    def is_idle(self) -> bool:
        """Whether nothing is left to average. If that holds for all, the round is dropped, and they end."""
        return self is Need.NONE


def has_unsent(done: int, sent: Sequence[int]) -> bool:
    """Return whether a fragment lacks some of `done` steps. `sent` has how many each one has averaged."""
    return done > min(sent)


def need_of(done: int, sent: Sequence[int], *, is_syncing: bool, is_ending: bool) -> Need:
    """Return the need of a replica that comes to a round."""
    if is_ending and not has_unsent(done, sent):
        return Need.NONE
    return Need.WAITS if is_syncing or is_ending else Need.TRAINS
