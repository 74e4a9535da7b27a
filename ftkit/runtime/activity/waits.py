"""Know whether a rank waits for other replicas, and since when.

A rank that waits must not look hung, and a failure that ends a long wait is not its fault (invariant I13).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

JUST_NOW_S = 0.3
"""A failure is blamed on slow replicas if it occurs within this many seconds of a long wait for them."""

Source = Callable[[], Iterable[float | None]]
"""Returns for each operation the monotonic time of its last progress, or None if it does not wait.

A source takes no lock, because a hung thread might hold it.
"""


class WaitReading(NamedTuple):
    """One reading of all waits."""

    num_operations: int
    since: float
    """The monotonic time at which the oldest wait began, or infinity."""
    is_regrouping: bool


class Waits:
    """The waits of one rank. The watchdog reads them, and draws each conclusion from a single reading."""

    def __init__(self) -> None:
        self.sources: list[Source] = []
        """The parts that wait for peers within a step."""
        self._regrouping_since: float | None = None
        self._long_at = -math.inf

    @contextmanager
    def regrouping(self) -> Iterator[None]:
        """Mark a block in which the members connect, compare or load their states."""
        self._regrouping_since = time.monotonic()
        try:
            yield
        finally:
            self._regrouping_since = None

    def read(self) -> WaitReading:
        """Return the current waits. Any thread may call this method."""
        regrouping = self._regrouping_since
        found = [regrouping, *(since for source in self.sources for since in source())]
        times = [since for since in found if since is not None]
        return WaitReading(len(times), min(times, default=math.inf), regrouping is not None)

    def note_long(self) -> None:
        """Record that a collective has been waiting long for other replicas."""
        self._long_at = time.monotonic()

    def forget_long(self) -> None:
        """Forget that wait, because it has explained one failure."""
        self._long_at = -math.inf

    @property
    def was_long(self) -> bool:
        """Whether a long wait has lasted until now."""
        return time.monotonic() - self._long_at < JUST_NOW_S
