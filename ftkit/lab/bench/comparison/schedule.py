"""Use a random seed to choose which replicas the benchmark kills, and when."""

from __future__ import annotations

import random
from dataclasses import dataclass

KILL_WITHIN = (0.1, 0.25)
"""The earliest and the latest time of a kill, as fractions of an interval of `every_s` seconds.

Each interval has one kill. The rest of the interval is left for the recovery.
"""


@dataclass(frozen=True, slots=True)
class Kill:
    """A planned kill of replica number `victim`, `at_s` seconds after the start of the schedule."""

    at_s: float
    victim: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """The planned kills, which are the same for every compared system. There is one per `every_s` seconds."""

    groups: int
    every_s: float
    return_after_s: float
    """How many seconds a killed replica must stay down before it may restart."""
    kills: tuple[Kill, ...]

    @property
    def seconds(self) -> float:
        """The duration of the schedule."""
        return self.every_s * len(self.kills)

    @property
    def unavoidable_loss(self) -> float:
        """The fraction of replica time that any system must lose, because killed replicas are kept down."""
        return self.return_after_s / (self.every_s * self.groups)


def draw(seed: int, *, groups: int, kills: int, every_s: float, return_after_s: float) -> Schedule:
    """Return the schedule for a seed. No replica is killed again before all others have been killed."""
    dice = random.Random(seed)
    victims: list[int] = []
    while len(victims) < kills:
        victims += dice.sample(range(groups), groups)
    drawn = (Kill(round(every_s * (n + dice.uniform(*KILL_WITHIN)), 3), victims[n]) for n in range(kills))
    return Schedule(groups=groups, every_s=every_s, return_after_s=return_after_s, kills=tuple(drawn))
