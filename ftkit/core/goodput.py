"""Measure goodput: the fraction of a job's time that goes into successful training steps.

The rest of the time is lost, and is counted by cause. Every replica keeps the totals in a `TimeAccount`.
Every few steps, the replicas synchronize the totals in the all-reduce that ends a step. The totals therefore
survive the loss of a replica. A copy in etcd (`Totals`) survives the loss of all replicas.

The module has no clock, I/O or threads.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable, Iterable, Sequence
from statistics import median_low
from typing import Literal, NamedTuple

import msgspec

from ftkit.core.durations import duration
from ftkit.core.model import Version

CAUSES = {
    "failures": "failures",
    "joins": "joins",
    "quorum": "waiting for a quorum",
    "checkpoints": "checkpoints",
    "repeated": "repeated steps",
    "pauses": "other pauses",
    "idle_passes": "idle passes",
}
"""The causes of lost time. Each key is an identifier for programs, and each value is a label for display."""
_FAILURES, _JOINS, _QUORUM, _CHECKPOINTS, _REPEATED, _PAUSES, _IDLE, _PRODUCTIVE = range(len(CAUSES) + 1)

PAUSE_S = 0.5
PAUSE_FACTOR = 3.0
"""The two thresholds that decide whether a slow step counts as a pause in training.

The step must take `PAUSE_S` seconds longer than a usual step, and also `PAUSE_FACTOR` times as long. Its
extra time then counts as lost.
"""
NUM_FIELDS = len(CAUSES) + 2
"""The number of integers in which `TimeAccount.numbers` encodes the goodput totals for an all-reduce."""

_RECENT = 9
"""The usual duration of a step is the median over this many recent steps."""
_VALUE_BITS = 42
_RANK_BITS = 17
_LONGEST_STREAK = 8
_VALUE = (1 << _VALUE_BITS) - 1


class Goodput(msgspec.Struct, frozen=True, kw_only=True):
    """How a job has used its time since its first committed step."""

    ratio: float
    """The share of the time that was spent on committed steps, from 0 to 1."""
    productive_s: float
    lost_s: dict[str, float]
    """The lost seconds for each key of `CAUSES`."""
    idle_s: float = 0.0
    """The seconds since the last step, if the job is not training at the moment.

    This time is not in `lost_s` yet. It is assigned to a cause when the next step completes.
    """
    time: float = 0.0
    """The Unix time of the last step that is counted."""
    trained_share: float | None = None
    """The share of the committed steps' planned batches that they have trained, or None if it is unknown.

    A step without one of two planned replicas is fully productive, but trains half of its planned batches.
    """


class Totals(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A job's productive and lost time, in the form that is stored in etcd."""

    productive_s: float = 0.0
    lost_s: dict[str, float] = {}
    highest: int = 0
    """The highest step that the job has committed, or 0 if nothing is stored."""
    quorum_id: int = 0
    time: float = 0.0
    """The Unix time of the last step that is counted."""
    run: str = ""
    """A text that identifies the run. It is empty if the run is unknown."""
    end: Literal["", "left", "finished"] = ""
    """How the replica that stored these totals stopped training, for example `finished`.

    The value is empty if that replica is still running or has crashed.
    """
    version: Version | None = None
    """The state that the storing replica had reached. It tells the job's step after all hosts are lost."""
    replaces: float = 0.0
    """If the job is trained anew, the `time` of the stored totals that these totals do not continue."""
    trained_share: float | None = None
    """See `Goodput`. Older releases have stored none."""

    def after(self, stored: Totals) -> Totals:
        """Return the totals to store in place of `stored`, such that no counter falls.

        Replicas split their last few steps among the causes slightly differently. Prometheus would take even
        the smallest fall for a reset, and count the whole total again.
        """
        if self.replaces == stored.time:
            return self
        lost = {
            c: max(self.lost_s.get(c, 0.0), stored.lost_s.get(c, 0.0)) for c in self.lost_s | stored.lost_s
        }
        return msgspec.structs.replace(
            self, productive_s=max(self.productive_s, stored.productive_s), lost_s=lost
        )

    def goodput(self, idle_s: float = 0.0) -> Goodput:
        """Compute the goodput from these totals.

        `idle_s` is the time for which the job has been idle since its last step. It lowers the ratio.
        """
        lost = {cause: self.lost_s.get(cause, 0.0) for cause in CAUSES}
        total_s = self.productive_s + sum(lost.values()) + idle_s
        ratio = self.productive_s / total_s if total_s > 0 else 1.0
        return Goodput(
            ratio=ratio,
            productive_s=self.productive_s,
            lost_s=lost,
            idle_s=idle_s,
            time=self.time,
            trained_share=self.trained_share,
        )


class Disruption(NamedTuple):
    """What has interrupted training since the previous committed step."""

    failed: bool = False
    """True if training was interrupted by a failure. False if replicas only joined or left gracefully."""
    joined: bool = False
    quorum_s: float = 0.0
    regroup_s: float = 0.0
    """The seconds spent on connecting to the members of a new quorum and on transferring state."""
    discarded_s: float = 0.0
    """The seconds spent on steps whose results were thrown away."""
    hidden_quorum_s: float = 0.0
    """The seconds that a background thread spent waiting for a new quorum while a step was running.

    The measured duration of that step includes these seconds.
    """


class Loads:
    """How evenly the ranks share the passes of one step, if the job has a planned batch.

    The ranks wait for each other whenever they average their gradients. Until then, each has the time for as
    many passes as the busiest one runs. The passes that it lacks are idle.
    """

    def __init__(self) -> None:
        self._unaveraged: Counter[Hashable] = Counter()
        self._own = self._busiest = self._run = self._possible = 0

    def add(self, takers: Iterable[Hashable], own: int) -> None:
        """Count a draw. `takers` maps each rank to its number of batches, and this rank has `own`."""
        self._unaveraged.update(takers)
        self._own += own

    def average(self) -> None:
        """Record that the ranks wait for each other."""
        if self._unaveraged:
            most = max(self._unaveraged.values())
            self._busiest += most
            self._run += self._unaveraged.total()
            self._possible += most * len(self._unaveraged)
            self._unaveraged.clear()

    def idle_s(self, own_s: float, work_s: float) -> float:
        """Return how long the average rank has idled in a step of `work_s`, if this one was busy for `own_s`.

        A step's all-reduce takes its time however even the loads are, so it is not part of the result.
        """
        self.average()
        if self._run == self._possible:
            return 0.0
        return (1 - self._run / self._possible) * min(work_s, own_s * self._busiest / self._own)


class TimeAccount:
    """One replica's running totals of the job's productive time and lost time."""

    def __init__(self) -> None:
        self._seconds = [0.0] * (len(CAUSES) + 1)
        self._recent: deque[float] = deque(maxlen=_RECENT)
        self._highest = self._first = self._last = 0
        self._replaces = 0.0
        self._streak = 0
        """How many steps in a row this replica has taken part in. A missed step resets the count."""
        self.is_open = False
        """Whether this replica has started to count productive and lost time.

        Counting starts when the replica gets the job's earlier totals, either through `open` or from a peer.
        """

    def open(self, stored: Totals, run: str, now: float) -> None:
        """Start counting productive and lost time, continuing from the totals `stored` in etcd.

        Call this method after the first call of `add`. `now` is the Unix time. The time since the last stored
        step counts as lost. If the job is being trained again from the beginning, the totals start from zero.
        """
        self.is_open = True
        is_repeat = stored.end == "finished" and self._first <= stored.highest
        if not stored.highest or is_repeat or (self._first == 1 and run != stored.run):
            self._replaces = stored.time
            return
        self._seconds = [*(stored.lost_s.get(cause, 0.0) for cause in CAUSES), stored.productive_s]
        self._highest = max(self._highest, stored.highest)
        if stored.end != "finished":
            self._seconds[_QUORUM if stored.end else _FAILURES] += max(0.0, now - stored.time)

    def add(
        self,
        step: int,
        work_s: float,
        checkpoint_s: float = 0.0,
        disruption: Disruption | None = None,
        size: int = 1,
        idle_s: float = 0.0,
    ) -> float:
        """Add the time of a successful step to the totals.

        `work_s` is the duration of the step, including waits for data and for peers. Normally all of it
        counts as productive. If the step was hit by a fault or was unusually long, only the median time of
        recent steps counts as productive, and the rest counts as lost.

        With LocalSGD or DiLoCo, `step` counts synchronization rounds, and `size` is the number of inner steps
        in the round. `idle_s` is the part of `work_s` that the average rank has spent on idle passes.

        Return how many seconds of `work_s` were lost to `disruption`.
        """
        seconds = self._seconds
        excess_s = 0.0
        if self._recent and (disruption is not None or work_s > PAUSE_S):
            usual_s = median_low(self._recent) * size
            if disruption is not None or work_s > max(usual_s + PAUSE_S, usual_s * PAUSE_FACTOR):
                excess_s = max(0.0, work_s - usual_s)
        if size and disruption is None:
            self._recent.append(work_s / size)
        if self.is_open:
            idle_s = min(idle_s, work_s - excess_s)
            seconds[_IDLE] += idle_s
            seconds[_PRODUCTIVE if step > self._highest else _REPEATED] += work_s - excess_s - idle_s
            seconds[_CHECKPOINTS] += checkpoint_s
            if disruption is None:
                seconds[_PAUSES] += excess_s
            else:
                cause = _FAILURES if disruption.failed else _JOINS
                hidden_s = min(disruption.hidden_quorum_s, excess_s + disruption.discarded_s)
                seconds[cause] += excess_s + disruption.discarded_s - hidden_s
                seconds[_JOINS if disruption.joined else cause] += disruption.regroup_s
                seconds[_QUORUM] += disruption.quorum_s + hidden_s
        if step != self._last + 1 or not self._streak:
            self._streak = 0
            self._first = self._first or step
        self._streak += 1
        self._last = step
        if step > self._highest:
            self._highest = step
        return 0.0 if disruption is None else excess_s

    def numbers(self, rank: int) -> list[int]:
        """Encode this replica's totals of productive and lost time as integers for a MAX all-reduce.

        The all-reduce should select the totals of the replica with the most consecutive steps, because that
        replica knows best how the time was spent. The high bits of every integer therefore hold a priority
        that grows with the number of consecutive steps. The lowest `rank` wins a tie.
        """
        values = [*(int(seconds * 1e3) for seconds in self._seconds), self._highest]
        if not self.is_open:
            return [0] * len(values)
        streak = min(self._streak, _LONGEST_STREAK)
        priority = ((streak + 1 << _RANK_BITS) - 1 - rank) << _VALUE_BITS
        return [priority | value & _VALUE for value in values]

    def adopt(self, own: Sequence[int], reduced: Sequence[int]) -> None:
        """Replace this replica's totals with `reduced`, the result of the all-reduce.

        `own` is this replica's input to the all-reduce, as returned by `numbers`.
        """
        if reduced[0] != own[0]:
            *millis, self._highest = [word & _VALUE for word in reduced]
            self._seconds = [value / 1e3 for value in millis]
            self.is_open = True

    def totals(self, quorum_id: int, run: str, time: float) -> Totals:
        """Return the job's productive and lost time. `time` is the Unix time of the last counted step."""
        *lost, productive_s = (round(seconds, 3) for seconds in self._seconds)
        return Totals(
            productive_s=productive_s,
            lost_s={cause: seconds for cause, seconds in zip(CAUSES, lost, strict=True) if seconds},
            highest=self._highest,
            quorum_id=quorum_id,
            time=round(time, 3),
            run=run,
            replaces=self._replaces,
        )


def describe(goodput: Goodput) -> str:
    """Describe the goodput in one line, with the largest cause of time lost first."""
    total_s = goodput.productive_s + sum(goodput.lost_s.values()) + goodput.idle_s
    losses = sorted(((s, CAUSES[cause]) for cause, s in goodput.lost_s.items() if s >= 0.05), reverse=True)
    text = f"goodput {100 * goodput.ratio:.1f} % of {duration(total_s)}"
    if goodput.trained_share is not None:
        text += f"; the steps trained {100 * goodput.trained_share:.1f} % of their planned batches"
    if losses:
        text += "; lost to " + ", ".join(f"{name} {duration(seconds)}" for seconds, name in losses)
    return text + (f"; no step for {duration(goodput.idle_s)}" if goodput.idle_s else "")
