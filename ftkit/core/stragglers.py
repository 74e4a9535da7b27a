"""Find the replicas that are consistently slower than the others, and decide whether to drain them.

A replica's *own time* is the part of a step in which it loads data or computes. Every `WINDOW` steps, each
replica sends a summary of its own times with the commit vote. All replicas thus see the same numbers, and
etcd is not involved. The module has no clock, I/O or threads.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from statistics import fmean, median
from typing import Literal, NamedTuple

import msgspec

from ftkit.core.model import Seat

WINDOW = 8
"""The number of steps that one summary covers, at least."""
SLOWER, LEAST_S, LEAST_COST = 0.1, 0.001, 0.02
"""The smallest delay that counts: relative to the typical own time, in seconds, and relative to the step."""
SLOTS = 64
"""The most summaries in one vote. In a larger job several replicas share a slot, which shows the slowest."""

_RECENT, _STEADY = 6, 4
"""A replica is a straggler if nearly all its steps were slow in `_STEADY` of the last `_RECENT` windows."""
_POOLED, _SPREADS, _LENIENCE = (5, 6, 12, 24), 1.8, 1.25
"""On a noisy host no single window is clear, so the delays are also averaged over these numbers of windows.

The mean must exceed `_SPREADS` times the spread of the steps, divided by the root of the number of windows.
That is over four standard errors. Noise adds to all own times and so dilutes a relative delay, which is why
the mean may be smaller than `SLOWER` by the factor `_LENIENCE`.
"""
_BURSTS = ((5, 40.0), (12, 9.0), (24, 6.3))
"""Pairs of a number of windows and a t value, for replicas that are slow in only some of their steps.

A data loader with several workers that cannot keep up has this pattern. Equally fast replicas exceed each t
value with a probability of about one in a million.
"""

GAIN = 1.05
"""The factor by which draining must raise the number of samples per second."""
DRAIN_WINDOWS, DRAIN_S = 6, 10.0
"""Draining must have been worthwhile without a break for this many windows and this many seconds."""
_TRIAL = 3
"""The number of windows after which the result of draining is checked."""

_RANK_BITS = 17
_HEAD = 3
"""The number of integers before the first slot: the step time, a veto on draining, and "too few steps"."""

Member = tuple[str, str]
"""A replica id and an incarnation, which together identify one start of a replica."""


class Straggler(msgspec.Struct, frozen=True, kw_only=True):
    """How slow a straggler is, and what it costs the job."""

    slowdown: float
    """The replica's own time divided by that of a typical replica; 1.2 means 20 % slower."""
    cost: float
    """The share of the job's time that the other replicas spend waiting for this one, from 0 to 1."""
    cause: Literal["data", "compute"]

    def __str__(self) -> str:
        cause = "loading data" if self.cause == "data" else "computing"
        return (
            f"{100 * (self.slowdown - 1):.0f} % slower than the others because of {cause}, "
            f"which costs the job {100 * self.cost:.0f} % of its time"
        )


class Summary(NamedTuple):
    """One replica's own times in one window, in seconds per step."""

    low: float
    """The second fastest of eight steps."""
    high: float
    """The third slowest of eight steps. Noise delays steps, so more steps are ignored at this end."""
    mean: float
    data: float
    """The part of `mean` that was spent on loading data."""
    share: float
    """The replica's share of the samples of a step."""

    @property
    def middle(self) -> float:
        """The duration of a usual step."""
        return (self.low + self.high) / 2


class Window(NamedTuple):
    """The summaries of all replicas for the same steps."""

    step_s: float
    """The mean duration of a step, including the waits for peers."""
    summaries: dict[Member, Summary]
    typical: Summary
    """The lower median of each field, not counting its highest value."""
    means: list[float]
    """The mean own times of all replicas, in ascending order."""
    middles: list[float]
    """The `Summary.middle` of all replicas, in ascending order."""
    veto: bool = False
    """Whether some replica objects to draining."""

    def is_delay(self, delay_s: float) -> bool:
        """Return whether a replica that is `delay_s` slower than a typical one is slow enough to count."""
        return delay_s >= max(SLOWER * self.typical.low, LEAST_S, LEAST_COST * self.step_s)

    def delay_s(self, member: Member) -> float:
        """Return by how many seconds per step `member` was slower than the median of the other replicas."""
        own = self.summaries.get(member)
        return 0.0 if own is None else _above_others(own.mean, self.means)

    def usual_delay_s(self, member: Member) -> float:
        """Return the same as `delay_s`, but for a usual step, so that single long steps do not count."""
        own = self.summaries.get(member)
        return 0.0 if own is None else _above_others(own.middle, self.middles)

    def is_suspect(self, member: Member) -> bool:
        """Return whether `member` had at least half the delay that makes a straggler."""
        delay_s = max(self.delay_s(member), self.usual_delay_s(member))
        return self.is_delay(2 * delay_s) or self.is_steadily_slow(member)

    def is_steadily_slow(self, member: Member) -> bool:
        """Return whether even the fast steps of `member` took longer than the others' slow steps.

        This comparison of ranks needs no model of the noise. Equally fast replicas pass it in 2 to 4 % of
        the windows, however much their steps vary.
        """
        low = self.summaries.get(member, self.typical).low
        return low > self.typical.high and self.is_delay(low - self.typical.low)


def _above_others(value: float, ascending: Sequence[float]) -> float:
    """Return by how much `value`, which is in `ascending`, exceeds the median of the other values."""
    num = len(ascending)
    if num < 2:
        return 0.0
    lower, upper = (ascending[i + (ascending[i] >= value)] for i in (num // 2 - 1, (num - 1) // 2))
    return value - (lower + upper) / 2


_QUIET = Window(0.0, {}, Summary(0.0, 0.0, 0.0, 0.0, 0.0), [], [])
"""A window in which all own times were below `LEAST_S`."""


class OwnTimes:
    """The own times of this replica's steps since the last window."""

    def __init__(self) -> None:
        self._own: list[float] = []
        self._data_s = self._step_s = 0.0

    def add(self, own_s: float, data_s: float, step_s: float) -> None:
        """Record one step. `data_s` is a part of `own_s`, which is a part of `step_s`."""
        self._own.append(own_s)
        self._data_s += data_s
        self._step_s += step_s

    def words(self, rank: int, size: int, *, share: float, veto: bool) -> list[int]:
        """Encode the summary of the replica with `rank` as integers for a MAX all-reduce.

        `size` is the number of replicas. Pass the result of the all-reduce to `read_window`.
        """
        width, own = len(Summary._fields), sorted(self._own)
        words, num = [0] * (_HEAD + width * min(size, SLOTS)), len(own)
        if num < WINDOW:
            words[2] = 1
            return words
        words[0], words[1] = int(self._step_s / num * 1e6), int(veto)
        at = _HEAD + width * (rank % SLOTS)
        words[at : at + width] = (
            int(own[num // 8] * 1e6),
            int(own[num * 5 // 8] * 1e6),
            int(sum(own) / num * 1e6) << _RANK_BITS | rank,
            int(self._data_s / num * 1e6),
            int(share * 1e6),
        )
        return words


def read_window(reduced: Sequence[int], seats: Sequence[Seat]) -> Window | None:
    """Decode the all-reduced result of `OwnTimes.words`. Return None if a replica had too few steps."""
    width = len(Summary._fields)
    if reduced[2]:
        return None
    if max(reduced[_HEAD + 2 :: width]) >> _RANK_BITS < LEAST_S * 1e6:
        return _QUIET  # Only steps this short are slowed noticeably by the code below.
    summaries: dict[Member, Summary] = {}
    for at in range(_HEAD, len(reduced), width):
        low, high, word, data, share = reduced[at : at + width]
        mean, rank = divmod(word, 1 << _RANK_BITS)
        summaries[seats[rank][:2]] = Summary(low / 1e6, high / 1e6, mean / 1e6, data / 1e6, share / 1e6)
    middle = max(0, len(summaries) - 2) // 2
    typical = Summary(*(sorted(values)[middle] for values in zip(*summaries.values(), strict=True)))
    means = sorted(summary.mean for summary in summaries.values())
    middles = sorted(summary.middle for summary in summaries.values())
    return Window(reduced[0] / 1e6, summaries, typical, means, middles, bool(reduced[1]))


class Detector:
    """Names the stragglers among the replicas, from one window after another."""

    def __init__(self) -> None:
        self.named: dict[Member, Straggler] = {}
        self.holds_up = True
        """Whether a slow replica makes the others wait. It does not in asynchronous local training."""
        self._windows: deque[Window] = deque(maxlen=_BURSTS[-1][0])

    def keep(self, seats: Sequence[Seat]) -> None:
        """Forget the stragglers that are not members of a new quorum, and all of them if one is left."""
        members = {seat[:2] for seat in seats} if len(seats) > 1 else set()
        self.named = {member: found for member, found in self.named.items() if member in members}

    def add(self, window: Window) -> None:
        """Update `named` with the next window."""
        self._windows.append(window)
        suspects = [m for m in window.summaries if window.is_suspect(m)]
        if suspects or self.named:
            windows = list(self._windows)
            named = [member for member in self.named if not _has_recovered(member, windows[-_RECENT:])]
            named += [m for m in suspects if m not in self.named and _is_straggler(m, windows)]
            self.named = {member: self.measure(member, named) for member in named}

    @staticmethod
    def _was_slow(member: Member, window: Window) -> bool:
        return window.is_delay(window.delay_s(member))

    def measure(self, member: Member, stragglers: Sequence[Member]) -> Straggler:
        """Compare `member` with the replicas that are not `stragglers`, in its recent slow windows."""
        recent = [w for w in list(self._windows)[-_RECENT:] if member in w.summaries]
        slowdowns, costs, data_shares = [], [], []
        for window in [w for w in recent if self._was_slow(member, w)] or recent:
            own, typical = window.summaries[member], window.typical
            rest_s = max((s.mean for m, s in window.summaries.items() if m not in stragglers), default=0.0)
            slowdowns.append(own.mean / max(typical.mean, 1e-6))
            costs.append(max(0.0, own.mean - rest_s) / max(window.step_s, own.mean, 1e-6))
            data_shares.append((own.data - typical.data) / max(own.mean - typical.mean, 1e-6))
        return Straggler(
            slowdown=round(median(slowdowns), 3),
            cost=round(median(costs), 3) if self.holds_up else 0.0,
            cause="data" if median(data_shares) > 0.5 else "compute",
        )


def _is_straggler(member: Member, windows: Sequence[Window]) -> bool:
    if sum(window.is_steadily_slow(member) for window in windows[-_RECENT:]) >= _STEADY:
        return True
    if len(windows) >= _RECENT - 1 and any(_is_slow_overall(member, windows[-num:]) for num in _POOLED):
        return True
    for num, least_t in _BURSTS:
        delays = [window.delay_s(member) for window in windows[-num:]]
        if len(delays) == num and windows[-1].is_delay(mean := fmean(delays)):
            variance = sum((delay - mean) ** 2 for delay in delays) / (num - 1)
            if mean >= least_t * math.sqrt(variance / num):
                return True
    return False


def _is_slow_overall(member: Member, windows: Sequence[Window]) -> bool:
    """Return whether the usual steps of `member` were slower in these windows than noise can explain."""
    delays = sorted(window.usual_delay_s(member) for window in windows)
    delay_s = fmean(delays)
    if not windows[-1].is_delay(_LENIENCE * delay_s) or delays[len(delays) // 5] < delay_s / 4:
        return False  # The delay is too small, or it comes from a short episode.
    spread_s = fmean(s.high - s.low for window in windows for s in window.summaries.values())
    return delay_s >= _SPREADS * spread_s / math.sqrt(len(windows))


def _has_recovered(member: Member, recent: Sequence[Window]) -> bool:
    """Return whether `member` rarely had even half the delay that makes a straggler.

    The gap between the two thresholds keeps a borderline replica from being named again and again.
    """
    return sum(window.is_suspect(member) for window in recent) <= 1


class DrainPolicy:
    """Decides when the job is faster without its slowest replicas.

    A decision depends only on the windows of the current quorum, so all members reach it in the same vote.
    What only some members know reaches the others as a veto.
    """

    def __init__(self) -> None:
        self._candidates: list[Member] = []
        self._num_windows, self._seconds = 0, 0.0
        """For how long the same candidates have been worth draining."""
        self._drained: set[str] = set()
        self._trial: list[float] = []
        """The step times since the last drain."""
        self._break_even_s: float | None = None
        """The step time below which the last drain has paid off, or None if that has been checked."""
        self._leavers: list[Member] = []
        self.has_failed = False
        """Whether a drain has not made the job faster. The policy then drains no more replicas."""

    @property
    def objects(self) -> bool:
        """Whether to veto: no replica is drained twice, and each drain must pay off before the next one."""
        again = bool(self._drained) and any(name in self._drained for name, _ in self._candidates)
        return self.has_failed or again or self._break_even_s is not None

    def restart(self) -> None:
        """Discard the evidence, because the quorum has changed."""
        self._candidates, self._num_windows, self._seconds = [], 0, 0.0

    def add(self, window: Window, spare: int) -> list[Member]:
        """Return the replicas to drain now. `spare` is the number of replicas above `min_replicas`."""
        if self._break_even_s is not None and not any(m in window.summaries for m in self._leavers):
            self._trial.append(window.step_s)
            if len(self._trial) == _TRIAL:
                self.has_failed, self._break_even_s = median(self._trial) > self._break_even_s, None
        candidates = _worth_draining(window, spare) if window.summaries else []
        if candidates != self._candidates:
            self.restart()
        if not candidates:
            return []
        self._candidates = candidates
        self._num_windows += 1
        self._seconds += WINDOW * window.step_s
        if window.veto or self._num_windows < DRAIN_WINDOWS or self._seconds < DRAIN_S:
            return []
        self._drained.update(name for name, _ in candidates)
        self._break_even_s = window.step_s * (1 - sum(window.summaries[m].share for m in candidates))
        self._leavers, self._trial = candidates, []
        self.restart()
        return candidates


def _worth_draining(window: Window, spare: int) -> list[Member]:
    """Return the slow replicas without which the job would train the most samples per second, if any."""
    summaries = window.summaries
    slow = sorted((m for m in summaries if window.is_delay(window.delay_s(m))), key=window.delay_s)[::-1]
    best, best_gain = 0, GAIN
    for num in range(1, min(spare, len(slow)) + 1):
        gone = set(slow[:num])
        # Each step waits for its slowest replica, which tends to be slower than any replica's mean.
        rest_s = max(max(s.mean, s.high) for member, s in summaries.items() if member not in gone)
        step_s = rest_s + max(0.0, window.step_s - summaries[slow[0]].mean)
        gain = (1 - sum(summaries[member].share for member in gone)) * window.step_s / max(step_s, 1e-6)
        if gain >= best_gain:
            best, best_gain = num, gain
    return sorted(slow[:best])
