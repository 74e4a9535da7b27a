"""Measure what the training thread spends its time on.

The timer reads only the host's clock, and never synchronizes with a device. Its methods run several times in
every step, so each does little more than one clock read and one addition, without calling another method.
"""

from __future__ import annotations

import enum
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic


class Use(enum.IntEnum):
    """What the training thread is doing. The values are indices into the result of `StepTimer.take`."""

    DATA = 0
    COMPUTE = 1
    WAIT = 2
    """The thread is in a collective with other replicas, such as the all-reduce or the commit vote."""
    CHECKPOINT = 3
    QUORUM = 4
    """The thread is waiting for a quorum to form."""
    REGROUP = 5
    """The thread is connecting to the members of a new quorum, or sending or receiving state."""
    DISCARDED = 6
    """The thread was working on a step that was then not committed."""


_DATA, _COMPUTE, _WAIT, *_, _DISCARDED = map(int, Use)  # Plain integers are faster.
_NOTHING = [0.0] * len(Use)


class StepTimer:
    """A stopwatch that divides the training thread's time among the categories in `Use`.

    The timer can measure data loading directly only for torch's data loader. For other loaders, it makes an
    estimate from the two *gaps* in which a training loop usually fetches a batch:

    - from the optimizer's update to the start of the next step
    - from a backward pass to the next forward pass

    If a step has no directly measured loading time, its gaps count as data loading.
    """

    def __init__(self) -> None:
        self.thread = 0
        """The id of the training thread, or 0 before training starts."""
        self.since = monotonic()
        """The `time.monotonic()` value at which the running interval began.

        All earlier time has already been added to a category.
        """
        self._spent = _NOTHING.copy()
        self._use = _COMPUTE
        self._gaps_s = 0.0
        self._gap_from: float | None = None
        """The step's compute time in seconds at the moment when `open_gap` was called.

        `close_gap` subtracts this value to get the length of the gap. The value is None while no gap is open.
        """
        self._ignores_waits = False
        self.has_compiled = False
        """Whether any of the measured time has gone into `torch.compile`."""

    def start(self, *, by_rounds: bool = False) -> None:
        """Start measuring the calling thread.

        LocalSGD and DiLoCo set `by_rounds`. Their collectives run on a background thread, so `begin_wait`
        then does nothing.
        """
        self.thread = threading.get_ident()
        self._ignores_waits = by_rounds
        self.take()

    def switch(self, use: int) -> int:
        """Count the time from now on under the category `use`. Return the previous category."""
        now = monotonic()
        before = self._use
        self._spent[before] += now - self.since
        self._use = use
        self.since = now
        return before

    def begin_wait(self) -> int | None:
        """Start counting time as waiting, because a collective begins. Pass the result to `end_wait`.

        A collective during a checkpoint or a recovery does not count as waiting. Its time stays in the
        current category.

        Autograd's threads may call this method too. That is safe because the training thread is blocked while
        they run.
        """
        return None if self._use > _COMPUTE or self._ignores_waits else self.switch(_WAIT)

    def end_wait(self, before: int | None) -> None:
        """Stop counting time as waiting. `before` is the result of `begin_wait`."""
        if before is not None and self._use == _WAIT:
            self.switch(before)

    @contextmanager
    def spend(self, use: Use) -> Iterator[None]:
        """Assign the time of a `with` block to `use`. This does nothing on other threads."""
        if threading.get_ident() != self.thread:
            yield
            return
        gap_from = self._gap_from
        compute_s = self._compute_s()
        before = self.switch(use)
        try:
            yield
        finally:
            self.switch(before)
            if gap_from is not None and gap_from == self._gap_from:  # The block is not part of the gap.
                self._gap_from = gap_from + self._compute_s() - compute_s

    def _compute_s(self) -> float:
        return self._spent[_COMPUTE] + (monotonic() - self.since if self._use == _COMPUTE else 0.0)

    def open_gap(self) -> None:
        """Mark the start of an interval in which the script may fetch a batch.

        If the data loader cannot be measured directly, such intervals count as data loading.
        """
        if self._use == _COMPUTE:
            self._gap_from = self._compute_s()

    def close_gap(self) -> None:
        """End the interval that `open_gap` has started, because the script now has its batch."""
        if self._gap_from is not None:
            self._gaps_s += self._compute_s() - self._gap_from
            self._gap_from = None

    def own(self) -> tuple[float, float]:
        """Return the seconds that the current step has spent on loading data and on computing.

        Unlike `take`, this method does not reset the counters.
        """
        data_s = self._spent[_DATA]
        compute_s = self._compute_s()
        return (data_s, compute_s) if data_s else (self._gaps_s, compute_s - self._gaps_s)

    def take(self) -> list[float]:
        """Return the seconds spent in each `Use` since the previous call, and reset the counters.

        If the current category is `Use.WAIT`, the timer also switches back to `Use.COMPUTE`.
        """
        now = monotonic()
        spent = self._spent
        spent[self._use] += now - self.since
        self._spent = _NOTHING.copy()
        self.since = now
        if self._use == _WAIT:
            self._use = _COMPUTE
        if not spent[_DATA]:
            spent[_DATA] = self._gaps_s
            spent[_COMPUTE] -= self._gaps_s
        self._gaps_s = 0.0
        self._gap_from = None
        return spent

    def discard(self) -> None:
        """Record that the work since the last `take` belongs to a step that was not committed."""
        spent = self.take()
        spent[_DISCARDED] += spent[_DATA] + spent[_COMPUTE] + spent[_WAIT]
        spent[_DATA] = spent[_COMPUTE] = spent[_WAIT] = 0.0
        self._spent = spent
