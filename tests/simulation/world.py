"""Virtual time: an event queue, one random number generator, and a trace of the run (the "story").

This module does not depend on members or etcd. Two runs with the same seed produce identical events.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any


class Violation(Exception):
    """The error that is raised when an invariant of the design does not hold."""

    def __init__(self, invariant: str, what: str) -> None:
        """Record the name of the invariant, such as `I1`, and a description of the violation."""
        super().__init__(f"{invariant}: {what}")
        self.invariant = invariant


@dataclass
class World:
    """The virtual clock, the event queue and the trace."""

    seed: object = 0
    now: float = 0.0
    num_events: int = 0
    keep_story: bool = False
    story: list[tuple[float, str, str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.rng = random.Random(f"simulation {self.seed}")
        self._heap: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0

    def after(self, delay: float, call: Callable[..., None], *args: Any) -> None:
        """Schedule a call for `delay` seconds from now."""
        self._count += 1
        heapq.heappush(self._heap, (self.now + delay, self._count, call, args))

    def run(self, until: float, stop: Callable[[], bool] = lambda: False) -> bool:
        """Process events up to the time `until`. Return True early if `stop` is true after an event."""
        while self._heap and self._heap[0][0] <= until:
            self.now, _, call, args = heapq.heappop(self._heap)
            self.num_events += 1
            call(*args)
            if stop():
                return True
        self.now = until
        return False

    def say(self, who: str, what: str, *args: object) -> None:
        """Add a line to the trace."""
        if self.keep_story:
            self.story.append((self.now, who, what % args if args else what))

    def chance(self, probability: float) -> bool:
        """Return True with the given probability. A probability of zero consumes no random number."""
        return probability > 0 and self.rng.random() < probability

    def between(self, low: float, high: float) -> float:
        """Return a uniformly distributed random number between `low` and `high`."""
        return low + (high - low) * self.rng.random()


class Pipe:
    """A fast, ordered connection between two processes on one host."""

    def __init__(self, world: World) -> None:
        """Create a connection with no messages in flight."""
        self.world = world
        self.slowest = 0.003
        self._due = 0.0

    def send(self, call: Callable[..., None], *args: Any) -> None:
        """Deliver a message by scheduling a call after a short delay."""
        self._due = max(self._due, self.world.now + self.world.between(0.0005, self.slowest))
        self.world.after(self._due - self.world.now, call, *args)

    def send_slowly(self, call: Callable[..., None], *args: Any) -> None:
        """Deliver a message after the longest delay. A random delay would alter the recorded seeds."""
        self._due = max(self._due, self.world.now + self.slowest)
        self.world.after(self._due - self.world.now, call, *args)


def tell(story: list[tuple[float, str, str]]) -> str:
    """Format a trace with one line per event: its time, its source and its description."""
    width = max((len(who) for _, who, _ in story), default=0)
    return "\n".join(f"{when:9.3f}  {who:<{width}}  {what}" for when, who, what in story)
