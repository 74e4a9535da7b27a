"""Use a random seed to choose which replicas the benchmark kills, and at which point of a step."""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Kill:
    """A planned kill of replica number `victim`."""

    victim: int
    failure: str = "process"
    """What is killed: only the training "process", or all processes of the "host"."""
    phase: float = 0.0
    """When the kill happens, as a fraction of a step or of the time between two checkpoints."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """The planned kills, which are the same for every compared system."""

    groups: int
    every_s: float
    """The time between two kills that the results assume. The benchmark itself skips the quiet time."""
    return_after_s: float
    """How many seconds a killed replica must stay down before it may restart."""
    kills: tuple[Kill, ...]

    @property
    def seconds(self) -> float:
        """The duration of the job that the results describe."""
        return self.every_s * len(self.kills)

    @property
    def unavoidable_loss(self) -> float:
        """The fraction of replica time that any system must lose, because killed replicas are kept down."""
        return self.return_after_s / (self.every_s * self.groups)


def draw(
    seed: int, *, groups: int, kills: int, failure: str, every_s: float, return_after_s: float
) -> Schedule:
    """Return the schedule for a seed. No replica is killed again before all others have been killed.

    With the `failure` "both", every second kill is that of a host.
    """
    dice = random.Random(seed)
    victims: list[int] = []
    while len(victims) < kills:
        victims += dice.sample(range(groups), groups)
    kinds = ("process", "host") if failure == "both" else (failure, failure)
    drawn = (
        Kill(victim=victims[n], failure=kinds[n % 2], phase=round(dice.random(), 3)) for n in range(kills)
    )
    return Schedule(groups=groups, every_s=every_s, return_after_s=return_after_s, kills=tuple(drawn))
