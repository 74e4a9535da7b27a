"""Compute and schedule the metrics under `stats/<replica_id>`: step rate, step times and lagging ranks.

The metrics are published every `stats_interval` seconds, less often in a large job, and immediately after an
important change. `ftkit status` and the dashboard display them. This module does no I/O.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence, Set

import msgspec

from ftkit.etcd.keys import Stats
from ftkit.keeper.messages import Timings
from ftkit.keeper.progress import RankProgress, StepPhase

FOLLOW_UP_S = 2.0
"""The seconds until the metrics are published again after an important change.

The metrics are first published at the change itself. Only the second publication can show the new step rate.
"""
SHARED_WRITES = 4
"""The total number of metrics writes per `stats_interval` that the replica groups share.

The quorum's first member is exempt from this limit.
"""
ROUTINE_BURST = 8
"""How many minor changes in a row are published immediately, before a rate limit applies.

An example of a minor change is the start of a `Manager.section` block.
"""
STALL_S = 5.0
STALL_STEPS = 5
"""A group is stalled if it has made no step for this many seconds, and for this many usual steps."""
BEHIND_S = 2.0
"""The seconds that the other ranks of a group must wait for a rank before it is reported as lagging."""


def derive(
    replica_id: str,
    incarnation: str,
    before: RankProgress,
    passed_s: float,
    after: RankProgress,
    behind: str = "",
) -> Stats:
    """Compute the metrics from two readings of rank 0's progress, taken `passed_s` seconds apart."""
    steps = max(0, after.committed - before.committed)
    inner = max(0, after.inner_steps - before.inner_steps)
    return Stats(
        replica_id=replica_id,
        incarnation=incarnation,
        time=time.time(),
        epoch=after.version.epoch,
        step=after.version.step,
        committed=after.committed,
        phase=after.phase.name.lower(),
        steps_per_s=steps / passed_s if passed_s > 0 else 0.0,
        bytes_healed=after.bytes_healed,
        inner_steps=after.inner_steps,
        inner_steps_per_s=inner / passed_s if passed_s > 0 else 0.0,
        behind=behind,
        drifted=after.drifted,
        drifted_at=after.drifted_at,
        rehearses_since=after.rehearses_since and time.time() - time.monotonic() + after.rehearses_since,
    )


class StepTimes:
    """Computes a group's step rate and mean step times from the reports of its rank 0."""

    def __init__(self) -> None:
        self.latest: Timings | None = None
        self._before: Timings | None = None
        """The baseline report. The next mean step times cover the steps since this report."""
        self._means: dict[str, float] = {}

    def hear(self, timings: Timings) -> None:
        """Store a report of step times from rank 0.

        The first report serves only as a baseline for later ones, because its times include the startup.
        """
        self.latest = timings
        self._before = self._before or timings

    @property
    def usual_s(self) -> float:
        """The time of a recent step or round, which is infinite before the first."""
        if rate := self._means.get("steps_per_s"):
            return 1 / rate
        return math.inf if self.latest is None else sum(self.latest.seconds) / self.latest.committed

    def add_to(self, stats: Stats, now: float) -> Stats:
        """Return a copy of `stats` with the step rate and the mean step times since the previous call.

        If no step has finished since that call, the previous values are reused. The step rate starts to fall
        once the current step has taken longer than the earlier steps did on average.
        """
        latest = self.latest
        before = self._before
        if latest is None or before is None:
            return stats
        if (steps := latest.steps - before.steps) > 0:
            names = ("data_s", "compute_s", "wait_s", "recovery_s")
            parts = zip(names, latest.seconds, before.seconds, strict=True)
            self._means = {name: round((new - old) / steps, 6) for name, new, old in parts}
            passed_s = max(latest.committed_at - before.committed_at, 1e-6)
            self._means["steps_per_s"] = (latest.committed - before.committed) / passed_s
            self._before = latest
        means = dict(self._means)
        if means and steps <= 0:
            means["steps_per_s"] = min(means["steps_per_s"], 1 / max(now - latest.committed_at, 1e-6))
        return msgspec.structs.replace(
            stats,
            straggler=latest.straggler,
            bad_gradients=latest.bad_gradients,
            course=latest.course,
            **means,
        )


def transfer_of(ranks: Sequence[RankProgress | None]) -> tuple[int, int]:
    """Return `(bytes received, total bytes)` of long state transfers, summed over this machine's ranks."""
    known = [progress for progress in ranks if progress is not None]
    return sum(p.transfer_done for p in known), sum(p.transfer_total for p in known)


def transfer_stage(done: int, total: int) -> int:
    """Return the progress of a state transfer in units of 5 %, or -1 if there is no transfer.

    The metrics are published whenever this value changes.
    """
    return 20 * done // total if total else -1


def describe_behind(ranks: Sequence[RankProgress | None], stopped: Set[int], now: float) -> str:
    """Describe the ranks that the rest of the group is waiting for, or return "" if there are none.

    The ranks of a group move through the phases together. Ranks on other machines are not visible here.
    """
    if stopped:
        return f"rank {', '.join(map(str, sorted(stopped)))} is suspended (SIGSTOP or a debugger)"
    known = {rank: p for rank, p in enumerate(ranks) if p is not None and p.mark}
    furthest = max((_place(p) for p in known.values()), default=None)
    late = [rank for rank, p in known.items() if _place(p) != furthest]
    if not late:
        return ""
    waited_s = now - min(p.since for p in known.values() if _place(p) == furthest)
    if waited_s < BEHIND_S:
        return ""
    names = ", ".join(f"{rank} ({known[rank].phase.name.lower()})" for rank in late[:4])
    more = f" and {len(late) - 4} more" if len(late) > 4 else ""
    return f"the others have waited {waited_s:.0f} s for rank {names}{more}"


def _place(progress: RankProgress) -> tuple[int, bool]:
    """Return a value for comparing how far the ranks have come.

    A rank at a higher step is further ahead. Within a step, a rank is further ahead if it has reached the
    all-reduce that ends the step.
    """
    return progress.version.step, progress.phase is StepPhase.VOTING


class StallClock:
    """A clock that measures how long a replica group has gone without completing a step.

    With LocalSGD or DiLoCo, each local optimizer step also resets the clock. Every viewer takes its verdict
    from this clock, because only the keeper knows the usual step of a job that is already stuck.
    """

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._steps: tuple[int, int] | None = None
        self._since = 0.0

    def read(self, progress: RankProgress, now: float, usual_s: float) -> float:
        """Return the seconds since the last step, or 0 while that time is usual and within the limit."""
        steps = (progress.committed, progress.inner_steps)
        if steps != self._steps:
            self._steps = steps
            self._since = now
        limit_s = min(self._limit_s, max(STALL_S, STALL_STEPS * usual_s))
        return now - self._since if now - self._since > limit_s else 0.0


class StatsSchedule:
    """A timer that decides when to publish a group's metrics.

    Each write takes up space in etcd until etcd compacts its history. The timer therefore limits how often
    the job writes. The quorum's first member publishes once per interval, which keeps the job's step up to
    date. All other groups together publish `SHARED_WRITES` times per interval.

    The timer also remembers the progress at the last publication, from which rates such as steps per second
    are computed.
    """

    def __init__(self, interval_s: float) -> None:
        self._base_s = self._interval_s = interval_s
        self._before = RankProgress()
        self._at = time.monotonic()
        self._follows_up = False
        self._urgent: object = None
        self._routine: object = None
        self._credit = float(ROUTINE_BURST)
        """How many more minor changes may be published immediately, without waiting for the interval."""

    def resize(self, num_groups: int, *, is_first: bool) -> None:
        """Set how often this replica group publishes its metrics.

        The quorum's first member (`is_first`) keeps the configured interval. The other groups publish less
        often as the job grows.
        """
        self._interval_s = self._base_s * (1.0 if is_first else max(1.0, (num_groups - 1) / SHARED_WRITES))

    def due(
        self, progress: RankProgress, urgent: object, routine: object, now: float
    ) -> tuple[RankProgress, float] | None:
        """Decide whether to publish the metrics now, and return None if it is too early.

        If the metrics are due, the result holds rank 0's progress at the previous publication, and the
        seconds since then.

        Each of these conditions makes the metrics due at once:

        * `urgent` differs from its value at the previous publication. It must change only with a fault or a
          membership change.
        * The rank has copied training state from a peer.
        * The rank has begun or ended its rehearsal, or has committed its first step.
        * `routine` differs from its value at the previous publication. It may change in every step, so after
          `ROUTINE_BURST` changes in a row, it causes only one publication per interval.
        """
        urgent = urgent, progress.bytes_healed, progress.rehearses_since, progress.committed > 0
        passed_s = now - self._at
        credit = min(ROUTINE_BURST, self._credit + passed_s / self._interval_s)
        is_urgent = urgent != self._urgent
        wait_s = min(self._interval_s, FOLLOW_UP_S) if self._follows_up else self._interval_s
        if not is_urgent and passed_s < wait_s:
            if routine == self._routine or credit < 1:
                return None
            credit -= 1
        last = self._before, passed_s
        self._urgent = urgent
        self._routine = routine
        self._before = progress
        self._at = now
        self._credit = credit
        self._follows_up = is_urgent
        return last
