"""Choose the times and the victims of the kills from a seed."""

from __future__ import annotations

import random
from dataclasses import dataclass

KILL_WITHIN = (0.1, 0.25)
"""The earliest and the latest time of a kill, as fractions of its interval.

The rest of the interval is left for the recovery.
"""


@dataclass(frozen=True, slots=True)
class Kill:
    """The kill of the replica with index `victim`, `at_s` seconds after the start of the schedule."""

    at_s: float
    victim: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """The faults that every system is measured with. Each interval of `every_s` seconds has one kill."""

    groups: int
    every_s: float
    return_after_s: float
    """The time from a kill until the victim may be restarted."""
    kills: tuple[Kill, ...]

    @property
    def seconds(self) -> float:
        """The duration of the schedule."""
        return self.every_s * len(self.kills)

    @property
    def unavoidable_loss(self) -> float:
        """The fraction of all replicas' time during which a replica is not allowed to run."""
        return self.return_after_s / (self.every_s * self.groups)


def draw(seed: int, *, groups: int, kills: int, every_s: float, return_after_s: float) -> Schedule:
    """Return the schedule for a seed. No replica is killed again before all others have been killed."""
    dice = random.Random(seed)
    victims: list[int] = []
    while len(victims) < kills:
        victims += dice.sample(range(groups), groups)
    drawn = (Kill(round(every_s * (n + dice.uniform(*KILL_WITHIN)), 3), victims[n]) for n in range(kills))
    return Schedule(groups=groups, every_s=every_s, return_after_s=return_after_s, kills=tuple(drawn))
