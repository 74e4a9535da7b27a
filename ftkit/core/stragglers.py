"""Find the replicas that are consistently slower than the others (stragglers).

This module also decides whether to drain a straggler, which means asking it to leave the job.

A replica's *own time* is the part of a step in which it loads data or computes. A *window* is a run of
`WINDOW` steps. After each window, every replica adds a summary of its own times to the all-reduce that ends
the step. All replicas thus see the same numbers, and etcd is not involved.

The module has no clock, I/O or threads.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Sequence
from statistics import fmean, median
from typing import Literal, NamedTuple

import msgspec

from ftkit.core.model import QuorumMember

WINDOW = 8
"""The minimum number of steps over which a replica's timings are summarized. Such a run is a window."""
SLOWER = 0.1
LEAST_S = 0.001
LEAST_COST = 0.02
"""The three thresholds that a replica's delay per step must reach for the replica to count as slow.

* `SLOWER`: a fraction of the time that a typical replica spends on loading data and computing.
* `LEAST_S`: a number of seconds.
* `LEAST_COST`: a fraction of the duration of the whole step.
"""
SLOTS = 64
"""The maximum number of replicas whose timings fit into one all-reduce.

Each replica writes its timings into one slot of the reduced tensor. In a larger job, several replicas write
into the same slot, and the highest values win.
"""

_RECENT = 6
_STEADY = 4
"""A replica is a straggler if it was steadily slow in `_STEADY` of the last `_RECENT` windows.

A window is a short run of steps. "Steadily slow" means that nearly all steps of the window were slow.
"""
_POOLED = (5, 6, 12, 24)
_SPREADS = 1.8
_LENIENCE = 1.25
"""The parameters of the test for a slow replica on a noisy host.

On a noisy host, a few steps prove nothing. The test therefore averages a replica's delay over the last `n`
windows (short runs of steps), for each `n` in `_POOLED`.

The mean delay must exceed `_SPREADS * spread / sqrt(n)`, where `spread` measures how much the step times
vary. This threshold is more than four standard errors.

Noise makes all replicas slower, so a delay looks smaller in relative terms. To make up for this, the mean
delay is multiplied by `_LENIENCE` before it is compared with `SLOWER`.
"""
_BURSTS = ((5, 40.0), (12, 9.0), (24, 6.3))
"""The parameters of a t-test that finds replicas that are slow in only some of their steps.

For example, a data loader with several workers stalls some steps if it cannot keep up. Each pair holds the
number of windows (short runs of steps) to test, and the threshold for the t statistic. A replica of normal
speed exceeds each threshold with a probability of about one in a million.
"""

GAIN = 1.05
"""Slow replicas are removed only if the job's samples per second are expected to grow by this factor."""
DRAIN_WINDOWS = 6
DRAIN_S = 10.0
"""How long to wait before slow replicas are removed from the job.

Removing them must look worthwhile in `DRAIN_WINDOWS` consecutive windows of steps. These windows must also
add up to at least `DRAIN_S` seconds.
"""
_TRIAL = 3
"""How many windows of steps to measure after removing a replica, to check that the job became faster."""

_RANK_BITS = 17
_HEAD = 3
"""The number of header integers that precede the replicas' timings in the all-reduce.

The first is the step time. The second is 1 if a replica objects to removing stragglers. The third is 1 if a
replica has measured too few steps.
"""

Member = tuple[str, str]
"""A `(replica id, incarnation)` pair. The incarnation is an id that changes when the replica restarts."""


class Straggler(msgspec.Struct, frozen=True, kw_only=True):
    """How slow a straggler is, and what it costs the job."""

    slowdown: float
    """This replica's time for loading data and computing, divided by that of a typical replica.

    For example, 1.2 means 20 % slower.
    """
    cost: float
    """The share of the job's time that the other replicas spend waiting for this one, from 0 to 1."""
    cause: Literal["data", "compute"]

    def __str__(self) -> str:
        cause = "loading data" if self.cause == "data" else "computing"
        return (
            f"{100 * (self.slowdown - 1):.0f} % slower than the others because of {cause}, "
            f"which costs the job {100 * self.cost:.0f} % of its time"
        )


class ReplicaTimes(NamedTuple):
    """Statistics on how long one replica took to load data and compute, over one window of steps.

    The times are in seconds per step, and do not include waiting for other replicas.
    """

    low: float
    """The duration of one of the replica's faster steps. Of eight steps, this is the second fastest."""
    high: float
    """The duration of one of the replica's slower steps. Of eight steps, this is the third slowest.

    `high` ignores two outliers and `low` only one, because noise tends to make steps slower.
    """
    mean: float
    data: float
    """The part of `mean` that was spent on loading data."""
    fraction: float
    """The replica's share of the samples of a step."""

    @property
    def middle(self) -> float:
        """The replica's typical time per step for loading data and computing, ignoring outliers."""
        return (self.low + self.high) / 2


class Window(NamedTuple):
    """The timings of all replicas over one window, which is a short run of consecutive steps."""

    step_s: float
    """The mean duration of a step, including the waits for peers."""
    summaries: dict[Member, ReplicaTimes]
    typical: ReplicaTimes
    """The timings of a typical replica, against which the others are compared.

    Each field is a median over the replicas, computed after dropping the highest value. If there are two
    middle values, the lower one is used.
    """
    delays_s: dict[Member, float]
    """By how many seconds per step each replica was slower than the median of the other replicas."""
    usual_delays_s: dict[Member, float]
    """The same for each replica's typical step, so that a single long step has no effect."""
    veto: bool = False
    """Whether any replica objects to removing stragglers from the job at this time."""

    def is_delay(self, delay_s: float) -> bool:
        """Return whether a delay of `delay_s` seconds per step is large enough to indicate a straggler."""
        return delay_s >= max(SLOWER * self.typical.low, LEAST_S, LEAST_COST * self.step_s)

    def is_suspect(self, member: Member) -> bool:
        """Return whether `member` may be a straggler: its delay is at least half of what counts as slow."""
        delay_s = max(self.delays_s.get(member, 0.0), self.usual_delays_s.get(member, 0.0))
        return self.is_delay(2 * delay_s) or self.is_steadily_slow(member)

    def is_steadily_slow(self, member: Member) -> bool:
        """Return whether even the fast steps of `member` took longer than a typical replica's slow ones.

        This test needs no assumption about the distribution of step times. It wrongly flags a replica of
        normal speed in 2 to 4 % of the windows, however much the step times vary.
        """
        low = self.summaries.get(member, self.typical).low
        return low > self.typical.high and self.is_delay(low - self.typical.low)


def _above_others(values: dict[Member, float]) -> dict[Member, float]:
    """Return each replica's value minus the median of the other values. A single replica has no entry."""
    ascending = sorted(values.values())
    above = {}
    low, high = len(values) // 2 - 1, (len(values) - 1) // 2
    if len(values) > 1:
        for member, value in values.items():
            lower = ascending[low + (ascending[low] >= value)]
            upper = ascending[high + (ascending[high] >= value)]
            above[member] = value - (lower + upper) / 2
    return above


_QUIET = Window(0.0, {}, ReplicaTimes(0.0, 0.0, 0.0, 0.0, 0.0), {}, {})
"""A placeholder for a window whose steps were too short to analyze.

It is used when every replica spent less than `LEAST_S` per step on loading data and computing.
"""


class OwnTimes:
    """Collects the timings of this replica's steps, until they are summarized for the other replicas."""

    def __init__(self) -> None:
        self._own: list[float] = []
        self._data_s = self._step_s = 0.0

    def add(self, own_s: float, data_s: float, step_s: float) -> None:
        """Record the timings of one step.

        `step_s` is the duration of the whole step. `own_s` is the part spent on loading data and computing.
        `data_s` is the part spent on loading data alone.
        """
        self._own.append(own_s)
        self._data_s += data_s
        self._step_s += step_s

    def numbers(self, rank: int, size: int, *, fraction: float, veto: bool) -> list[int]:
        """Encode this replica's recent step timings as integers for a MAX all-reduce.

        `rank` is this replica's rank, and `size` is the number of replicas. Pass the result of the all-reduce
        to `read_window`.
        """
        width = len(ReplicaTimes._fields)
        own = sorted(self._own)
        numbers = [0] * (_HEAD + width * min(size, SLOTS))
        num = len(own)
        if num < WINDOW:
            numbers[2] = 1
            return numbers
        numbers[0], numbers[1] = int(self._step_s / num * 1e6), int(veto)
        at = _HEAD + width * (rank % SLOTS)
        numbers[at : at + width] = (
            int(own[num // 8] * 1e6),
            int(own[num * 5 // 8] * 1e6),
            int(sum(own) / num * 1e6) << _RANK_BITS | rank,
            int(self._data_s / num * 1e6),
            int(fraction * 1e6),
        )
        return numbers


def read_window(reduced: Sequence[int], entries: Sequence[QuorumMember]) -> Window | None:
    """Decode the step timings of all replicas from the all-reduced result of `OwnTimes.numbers`.

    The result is None if a replica has measured too few steps.
    """
    width = len(ReplicaTimes._fields)
    if reduced[2]:
        return None
    if max(reduced[_HEAD + 2 :: width]) >> _RANK_BITS < LEAST_S * 1e6:
        return _QUIET  # Only steps this short are slowed noticeably by the code below.
    summaries: dict[Member, ReplicaTimes] = {}
    for at in range(_HEAD, len(reduced), width):
        low, high, word, data, fraction = reduced[at : at + width]
        mean, rank = divmod(word, 1 << _RANK_BITS)
        summaries[entries[rank][:2]] = ReplicaTimes(
            low / 1e6, high / 1e6, mean / 1e6, data / 1e6, fraction / 1e6
        )
    middle = max(0, len(summaries) - 2) // 2
    typical = ReplicaTimes(*(sorted(values)[middle] for values in zip(*summaries.values(), strict=True)))
    delays_s = _above_others({member: own.mean for member, own in summaries.items()})
    usual_delays_s = _above_others({member: own.middle for member, own in summaries.items()})
    return Window(reduced[0] / 1e6, summaries, typical, delays_s, usual_delays_s, bool(reduced[1]))


class Detector:
    """Decides which replicas are stragglers. Pass the timings of each new window of steps to `add`."""

    def __init__(self) -> None:
        self.named: dict[Member, Straggler] = {}
        self.holds_up = True
        """Whether a slow replica makes its peers wait. This is False for asynchronous LocalSGD and DiLoCo."""
        self._windows: deque[Window] = deque(maxlen=_BURSTS[-1][0])

    def keep(self, entries: Sequence[QuorumMember]) -> None:
        """Forget the stragglers that have left the job.

        `entries` lists the replicas that now train together. If only one replica remains, it no longer counts
        as a straggler either.
        """
        members = {entry[:2] for entry in entries} if len(entries) > 1 else set()
        self.named = {member: found for member, found in self.named.items() if member in members}

    def add(self, window: Window) -> None:
        """Take the timings of the next window of steps, and update the stragglers in `named`."""
        self._windows.append(window)
        suspects = [m for m in window.summaries if window.is_suspect(m)]
        if suspects or self.named:
            windows = list(self._windows)
            named = [member for member in self.named if not _has_recovered(member, windows[-_RECENT:])]
            named += [m for m in suspects if m not in self.named and _is_straggler(m, windows)]
            self.named = {member: self.measure(member, named) for member in named}

    @staticmethod
    def _was_slow(member: Member, window: Window) -> bool:
        return window.is_delay(window.delays_s.get(member, 0.0))

    def measure(self, member: Member, stragglers: Sequence[Member]) -> Straggler:
        """Compute how slow `member` is, how much time it costs the job, and why it is slow.

        The result is based on the recent windows of steps in which `member` was slow. The cost is the time
        that the job would save if `member` were as fast as the slowest replica outside `stragglers`.
        """
        recent = [w for w in list(self._windows)[-_RECENT:] if member in w.summaries]
        slowdowns = []
        costs = []
        data_fractions = []
        for window in [w for w in recent if self._was_slow(member, w)] or recent:
            own = window.summaries[member]
            typical = window.typical
            rest_s = max((s.mean for m, s in window.summaries.items() if m not in stragglers), default=0.0)
            slowdowns.append(own.mean / max(typical.mean, 1e-6))
            costs.append(max(0.0, own.mean - rest_s) / max(window.step_s, own.mean, 1e-6))
            data_fractions.append((own.data - typical.data) / max(own.mean - typical.mean, 1e-6))
        return Straggler(
            slowdown=round(median(slowdowns), 3),
            cost=round(median(costs), 3) if self.holds_up else 0.0,
            cause="data" if median(data_fractions) > 0.5 else "compute",
        )


def _is_straggler(member: Member, windows: Sequence[Window]) -> bool:
    if sum(window.is_steadily_slow(member) for window in windows[-_RECENT:]) >= _STEADY:
        return True
    if len(windows) >= _RECENT - 1 and any(_is_slow_overall(member, windows[-num:]) for num in _POOLED):
        return True
    for num, least_t in _BURSTS:
        delays = [window.delays_s.get(member, 0.0) for window in windows[-num:]]
        if len(delays) == num and windows[-1].is_delay(mean := fmean(delays)):
            variance = sum((delay - mean) ** 2 for delay in delays) / (num - 1)
            if mean >= least_t * math.sqrt(variance / num):
                return True
    return False


def _is_slow_overall(member: Member, windows: Sequence[Window]) -> bool:
    """Return whether `member` was slower on average over `windows`, by more than noise can explain.

    Single long steps are ignored.
    """
    delays = sorted([window.usual_delays_s.get(member, 0.0) for window in windows])
    delay_s = fmean(delays)
    if not windows[-1].is_delay(_LENIENCE * delay_s) or delays[len(delays) // 5] < delay_s / 4:
        return False  # The delay is too small, or it comes from a short episode.
    spread_s = fmean(s.high - s.low for window in windows for s in window.summaries.values())
    return delay_s >= _SPREADS * spread_s / math.sqrt(len(windows))


def _has_recovered(member: Member, recent: Sequence[Window]) -> bool:
    """Return whether `member` should no longer count as a straggler.

    In nearly all `recent` windows, its delay must have been below half the threshold for a straggler. The
    lower threshold keeps a borderline replica from being reported and cleared again and again.
    """
    return sum(window.is_suspect(member) for window in recent) <= 1


class PlannedLoad(NamedTuple):
    """The replicas of a job with a planned batch. They cannot split a batch between them."""

    planned: int
    present: int
    waiting: int
    """How many spares have been launched to replace a member."""


def _speed_without(window: Window, gone: Collection[Member], load: PlannedLoad | None) -> float:
    """Return the share of its samples per second that the job keeps without some replicas of usual speed."""
    if load is None:
        return 1 - sum(window.summaries[member].fraction for member in gone)
    remaining = load.present - max(0, len(gone) - load.waiting)
    # The fast replicas may be fast only because they have the smaller number of batches.
    return (load.planned // load.present) / math.ceil(load.planned / remaining)


class DrainPolicy:
    """Decides when to remove (drain) the slowest replicas, because the job would be faster without them.

    All replicas reach the same decision in the same step, because they run this policy on the same timings.
    Only timings since the last membership change are used. If only one replica knows of a reason against a
    removal, that replica sends a veto along with its timings.
    """

    def __init__(self) -> None:
        self._candidates: list[Member] = []
        self._num_windows = 0
        self._seconds = 0.0
        """How long the removal of the slowest replicas has looked worthwhile, in windows and in seconds."""
        self._drained: set[str] = set()
        self._trial: list[float] = []
        """The mean step time of each window since slow replicas were last removed."""
        self._break_even_s: float | None = None
        """The step time that the job must beat for the last removal of slow replicas to have paid off.

        At this step time, the smaller job trains as many samples per second as before the removal. The value
        is None if no removal is being evaluated.
        """
        self._leavers: list[Member] = []
        self.has_failed = False
        """Whether removing slow replicas has failed to speed up the job.

        Once this is True, no more replicas are removed.
        """

    @property
    def objects(self) -> bool:
        """Whether this replica vetoes the removal of slow replicas.

        The replica vetoes in three cases:

        * One of the slow replicas has been removed once before.
        * The effect of the previous removal has not been measured yet.
        * The previous removal did not speed up the job.
        """
        again = bool(self._drained) and any(name in self._drained for name, _ in self._candidates)
        return self.has_failed or again or self._break_even_s is not None

    def restart(self) -> None:
        """Forget the candidates for removal, and how long they have been slow.

        Call this when replicas join or leave, because the earlier timings no longer apply.
        """
        self._candidates = []
        self._num_windows = 0
        self._seconds = 0.0

    def add(self, window: Window, spare: int, load: PlannedLoad | None = None) -> list[Member]:
        """Take the timings of the next window of steps, and return the replicas to remove now.

        `spare` is the number of replicas that the job can lose without falling below `min_replicas`.
        """
        if self._break_even_s is not None and not any(m in window.summaries for m in self._leavers):
            self._trial.append(window.step_s)
            if len(self._trial) == _TRIAL:
                self.has_failed = median(self._trial) > self._break_even_s
                self._break_even_s = None
        candidates = _worth_draining(window, spare, load) if window.summaries else []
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
        # With a planned batch, each step still has all its samples, so the job must only become faster.
        self._break_even_s = window.step_s * (1 if load else _speed_without(window, candidates, None))
        self._leavers = candidates
        self._trial = []
        self.restart()
        return candidates


def _worth_draining(window: Window, spare: int, load: PlannedLoad | None) -> list[Member]:
    """Return the slow replicas whose removal would raise the job's samples per second the most.

    At most `spare` replicas are returned. The list is empty if no removal would speed up the job by a factor
    of at least `GAIN`.
    """
    summaries = window.summaries
    delays_s = window.delays_s
    slow = sorted((m for m in delays_s if window.is_delay(delays_s[m])), key=delays_s.__getitem__)[::-1]
    best = 0
    best_gain = GAIN
    for num in range(1, min(spare, len(slow)) + 1):
        gone = set(slow[:num])
        # Each step waits for its slowest replica, which tends to be slower than any replica's mean.
        rest_s = max(max(s.mean, s.high) for member, s in summaries.items() if member not in gone)
        step_s = rest_s + max(0.0, window.step_s - summaries[slow[0]].mean)
        gain = _speed_without(window, gone, load) * window.step_s / max(step_s, 1e-6)
        if gain >= best_gain:
            best = num
            best_gain = gain
    return sorted(slow[:best])
