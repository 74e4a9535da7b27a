"""Divide a job's time into the time of its committed steps and the time that was lost, by cause.

Every replica keeps the totals in a `Ledger`. The replicas agree on the totals with a commit vote every few
steps, so the totals outlive any one replica. A copy in etcd (`Totals`) outlives all of them. The module has
no clock, I/O or threads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from statistics import median_low
from typing import Literal, NamedTuple

import msgspec

CAUSES = {
    "failures": "failures",
    "joins": "joins",
    "quorum": "waiting for a quorum",
    "checkpoints": "checkpoints",
    "repeated": "repeated steps",
    "pauses": "other pauses",
}
"""The causes of lost time. Programs read the keys, and people read the values."""
_FAILURES, _JOINS, _QUORUM, _CHECKPOINTS, _REPEATED, _PAUSES, _PRODUCTIVE = range(len(CAUSES) + 1)

PAUSE_S, PAUSE_FACTOR = 0.5, 3.0
"""A step contains a pause if it takes both this much longer and this many times as long as a usual step."""
NUM_WORDS = len(CAUSES) + 2
"""The length of the result of `Ledger.words`."""

_RECENT = 9
"""The number of steps whose median duration is the duration of a usual step."""
_VALUE_BITS, _RANK_BITS, _LONGEST_STREAK = 42, 17, 8
_VALUE = (1 << _VALUE_BITS) - 1


class Goodput(msgspec.Struct, frozen=True, kw_only=True):
    """How a job has used its time since its first committed step."""

    ratio: float
    """The share of the time that was spent on committed steps, from 0 to 1."""
    productive_s: float
    lost_s: dict[str, float]
    """The lost seconds for each key of `CAUSES`."""
    idle_s: float = 0.0
    """The seconds since the last step, if the job is not training. The next step assigns them to a cause."""
    time: float = 0.0
    """The Unix time of the last step that is counted."""


class Totals(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The contents of a ledger, as they are stored in etcd."""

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
    """How the replica that stored the totals has ended. It is empty if that replica is running or failed."""

    def goodput(self, idle_s: float = 0.0) -> Goodput:
        """Return the goodput, given that no step has been committed in the last `idle_s` seconds."""
        lost = {cause: self.lost_s.get(cause, 0.0) for cause in CAUSES}
        total_s = self.productive_s + sum(lost.values()) + idle_s
        ratio = self.productive_s / total_s if total_s > 0 else 1.0
        return Goodput(
            ratio=ratio, productive_s=self.productive_s, lost_s=lost, idle_s=idle_s, time=self.time
        )


class Disruption(NamedTuple):
    """What has interrupted training since the previous committed step."""

    failed: bool = False
    """Whether a quorum has failed. Otherwise replicas have only joined or left gracefully."""
    joined: bool = False
    quorum_s: float = 0.0
    regroup_s: float = 0.0
    """The seconds spent on connecting to the members of a new quorum and on transferring state."""
    discarded_s: float = 0.0
    """The seconds spent on attempts that were not committed."""
    hidden_quorum_s: float = 0.0
    """The seconds for which a background thread waited for a quorum, in the middle of an attempt."""


class Ledger:
    """One replica's account of the job's time."""

    def __init__(self) -> None:
        self._seconds = [0.0] * (len(CAUSES) + 1)
        self._recent: deque[float] = deque(maxlen=_RECENT)
        self._highest = self._first = self._last = 0
        self._streak = 0
        """The number of consecutive steps, up to the latest, that this replica has taken part in."""
        self.is_open = False
        """Whether the ledger has initial totals, from `open` or from a peer. Until then it counts nothing."""

    def open(self, stored: Totals, run: str, now: float) -> None:
        """Continue the totals that were stored in etcd. Call this after `add`, with the Unix time.

        The time since the last stored step is lost. The totals start from zero if the job is trained anew.
        """
        self.is_open = True
        is_repeat = stored.end == "finished" and self._first <= stored.highest
        if not stored.highest or is_repeat or (self._first == 1 and run != stored.run):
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
    ) -> float:
        """Count the time up to the commit of `step`, and return how much of `work_s` the disruption took.

        `work_s` is the time of the committed attempt, including its waits for data and for peers. Such a wait
        may hide a fault, so a disrupted or very long step is productive only for a usual step's duration.
        With local training, `step` is a round and `size` is the number of its inner steps.
        """
        seconds, excess_s = self._seconds, 0.0
        if self._recent and (disruption is not None or work_s > PAUSE_S):
            usual_s = median_low(self._recent) * size
            if disruption is not None or work_s > max(usual_s + PAUSE_S, usual_s * PAUSE_FACTOR):
                excess_s = max(0.0, work_s - usual_s)
        if size and disruption is None:
            self._recent.append(work_s / size)
        if self.is_open:
            seconds[_PRODUCTIVE if step > self._highest else _REPEATED] += work_s - excess_s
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
            self._streak, self._first = 0, self._first or step
        self._streak += 1
        self._last = step
        if step > self._highest:
            self._highest = step
        return 0.0 if disruption is None else excess_s

    def words(self, rank: int) -> list[int]:
        """Encode the totals as integers for a MAX all-reduce, which selects the totals of one replica.

        The high bits of every integer hold a priority. A replica that has missed steps has not seen how their
        time was spent, so the priority grows with the latest streak of steps. The lowest `rank` breaks ties.
        """
        if not self.is_open:
            return [0] * NUM_WORDS
        streak = min(self._streak, _LONGEST_STREAK)
        priority = ((streak + 1 << _RANK_BITS) - 1 - rank) << _VALUE_BITS
        return [priority | int(s * 1e3) & _VALUE for s in self._seconds] + [priority | self._highest & _VALUE]

    def adopt(self, own: Sequence[int], reduced: Sequence[int]) -> None:
        """Take over the totals that the all-reduce has selected. `own` is what `words` had returned."""
        if reduced[0] != own[0]:
            *millis, self._highest = [word & _VALUE for word in reduced]
            self._seconds, self.is_open = [value / 1e3 for value in millis], True

    def totals(self, quorum_id: int, run: str, time: float) -> Totals:
        """Return the totals. `time` is the Unix time of the last step that was added."""
        *lost, productive_s = (round(seconds, 3) for seconds in self._seconds)
        return Totals(
            productive_s=productive_s,
            lost_s={cause: seconds for cause, seconds in zip(CAUSES, lost, strict=True) if seconds},
            highest=self._highest,
            quorum_id=quorum_id,
            time=round(time, 3),
            run=run,
        )


def describe(goodput: Goodput) -> str:
    """Describe the goodput in one line, with the largest loss first."""
    total_s = goodput.productive_s + sum(goodput.lost_s.values()) + goodput.idle_s
    losses = sorted(((s, CAUSES[cause]) for cause, s in goodput.lost_s.items() if s >= 0.05), reverse=True)
    text = f"goodput {100 * goodput.ratio:.1f} % of {_duration(total_s)}"
    if losses:
        text += "; lost to " + ", ".join(f"{name} {_duration(seconds)}" for seconds, name in losses)
    return text + (f"; no step for {_duration(goodput.idle_s)}" if goodput.idle_s else "")


def _duration(seconds: float) -> str:
    if seconds < 600:
        return f"{seconds:.1f} s"
    return f"{seconds / 60:.0f} min" if seconds < 7200 else f"{seconds / 3600:.1f} h"
