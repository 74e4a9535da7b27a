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
    """A stopwatch that assigns every moment of the training thread to one `Use`.

    The timer cannot see a data loader other than torch's. It therefore also measures the *gaps* in which a
    loop fetches batches: from an update to the next step, and from a backward pass to the next forward pass.
    The gaps count as data loading in the steps that have no measured loading time.
    """

    def __init__(self) -> None:
        self.thread = 0
        """The id of the training thread, or 0 before training starts."""
        self.since = monotonic()
        """The monotonic time up to which the time has been assigned."""
        self._spent = _NOTHING.copy()
        self._use = _COMPUTE
        self._gaps_s = 0.0
        self._gap_from: float | None = None
        """The compute time at which the current gap began, or None outside a gap."""
        self._ignores_waits = False

    def start(self, *, by_rounds: bool = False) -> None:
        """Start measuring the calling thread.

        With `by_rounds`, the collectives run on a background thread, so `begin_wait` does nothing.
        """
        self.thread, self._ignores_waits = threading.get_ident(), by_rounds
        self.take()

    def switch(self, use: int) -> int:
        """Assign the time from now on to `use`, and return the previous use."""
        now, before = monotonic(), self._use
        self._spent[before] += now - self.since
        self._use, self.since = use, now
        return before

    def begin_wait(self) -> int | None:
        """Record that a collective begins. Pass the result to `end_wait`.

        A collective that is part of a checkpoint or of a recovery does not count as a wait. Autograd's
        threads may call this too, because the training thread is blocked while they run.
        """
        before = self._use
        if before > _COMPUTE or self._ignores_waits:
            return None
        now = monotonic()
        self._spent[before] += now - self.since
        self._use, self.since = _WAIT, now
        return before

    def end_wait(self, before: int | None) -> None:
        """Record that the collective has ended."""
        if before is not None and self._use == _WAIT:
            now = monotonic()
            self._spent[_WAIT] += now - self.since
            self._use, self.since = before, now

    @contextmanager
    def spend(self, use: Use) -> Iterator[None]:
        """Assign the time of a `with` block to `use`. This does nothing on other threads."""
        if threading.get_ident() != self.thread:
            yield
            return
        gap_from, compute_s = self._gap_from, self._compute_s()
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
        """Record that the script may fetch a batch next."""
        if self._use == _COMPUTE:
            self._gap_from = self._spent[_COMPUTE] + (monotonic() - self.since)

    def close_gap(self) -> None:
        """Record that the script has its batch."""
        if self._gap_from is not None:
            running_s = monotonic() - self.since if self._use == _COMPUTE else 0.0
            self._gaps_s += self._spent[_COMPUTE] + running_s - self._gap_from
            self._gap_from = None

    def own(self) -> tuple[float, float]:
        """Return the seconds of loading data and of computing so far, as `take` would."""
        data_s, compute_s = self._spent[_DATA], self._compute_s()
        return (data_s, compute_s) if data_s else (self._gaps_s, compute_s - self._gaps_s)

    def take(self) -> list[float]:
        """Return the seconds of each use since the previous call, and end the wait for the commit vote."""
        now, spent = monotonic(), self._spent
        spent[self._use] += now - self.since
        self._spent, self.since = _NOTHING.copy(), now
        if self._use == _WAIT:
            self._use = _COMPUTE
        if not spent[_DATA]:
            spent[_DATA] = self._gaps_s
            spent[_COMPUTE] -= self._gaps_s
        self._gaps_s, self._gap_from = 0.0, None
        return spent

    def discard(self) -> None:
        """Record that the work since the last `take` belongs to a step that was not committed."""
        spent = self.take()
        spent[_DISCARDED] += spent[_DATA] + spent[_COMPUTE] + spent[_WAIT]
        spent[_DATA] = spent[_COMPUTE] = spent[_WAIT] = 0.0
        self._spent = spent
