"""Compute and schedule the metrics under `stats/<replica_id>`: step rate, step times and lagging ranks.

The metrics are published every `stats_interval` seconds, and immediately after an important change. `ftkit
status` and the dashboard display them, and no member reads them. This module does no I/O.
"""

from __future__ import annotations

import time
from collections.abc import Sequence, Set

from ftkit.etcd.keys import Stats
from ftkit.keeper.progress import RankProgress, StepPhase

FOLLOW_UP_S = 2.0
"""The seconds until the metrics are published again after an important change.

The metrics are first published at the change itself. Only the second publication can show the new step rate.
"""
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
        compute_s=(after.compute_s - before.compute_s) / steps if steps else 0.0,
        wait_s=(after.wait_s - before.wait_s) / steps if steps else 0.0,
        bytes_healed=after.bytes_healed,
        inner_steps=after.inner_steps,
        inner_steps_per_s=inner / passed_s if passed_s > 0 else 0.0,
        behind=behind,
        drifted=after.drifted,
        drifted_at=after.drifted_at,
    )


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

    A rank at a higher step is further. Within a step, a rank is further if it has reached the final vote on
    whether to commit the step.
    """
    return progress.version.step, progress.phase is StepPhase.VOTING


class StallClock:
    """A clock that measures how long a replica group has gone without completing a step.

    With LocalSGD or DiLoCo, each local optimizer step also resets the clock.
    """

    def __init__(self, limit_s: float) -> None:
        self._limit_s = limit_s
        self._steps: tuple[int, int] | None = None
        self._since = 0.0

    def read(self, progress: RankProgress, now: float) -> float:
        """Return the seconds without a step if they exceed the limit, and otherwise 0."""
        steps = (progress.committed, progress.inner_steps)
        if steps != self._steps:
            self._steps, self._since = steps, now
        return now - self._since if now - self._since > self._limit_s else 0.0


class StatsSchedule:
    """A timer that decides when to publish a group's metrics.

    It also remembers the progress at the last publication, from which rates such as steps per second are
    computed.
    """

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._before, self._at = RankProgress(), time.monotonic()
        self._next = 0.0
        self._news: object = None

    def due(self, progress: RankProgress, news: object, now: float) -> tuple[RankProgress, float] | None:
        """Return None if it is too early to publish the metrics.

        Otherwise return two values: rank 0's progress at the previous publication, and the seconds since
        then.

        Three things make the metrics due at once:

        * `news` differs from its value at the previous publication.
        * The rank has copied training state from a peer.
        * The rank has committed its first step.
        """
        news = (news, progress.bytes_healed, progress.committed > 0)
        if news != self._news:
            self._next = now + min(self._interval_s, FOLLOW_UP_S)
        elif now >= self._next:
            self._next = now + self._interval_s
        else:
            return None
        last = self._before, now - self._at
        self._news, self._before, self._at = news, progress, now
        return last
