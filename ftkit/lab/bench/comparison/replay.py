"""The part of `ftkit bench goodput --trace` that replays the trace against one system, and evaluates it.

The replay skips quiet time: a period ends as soon as all its nodes train together and have had time to save.
The skipped time counts as training. A system loses the machine time of the rest that did not become
training, measured against its own rate without faults.

A node is available until it is gone. Most of a notice is skipped too, but that part counts as training only
for a node that still trains in the second half of the replayed part.
"""

from __future__ import annotations

import bisect
import itertools
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from ftkit.errors import FtkitError
from ftkit.lab.bench.comparison.accounting import Commit, Timeline, useful
from ftkit.lab.bench.comparison.job import Host, Job
from ftkit.lab.bench.comparison.trace import (
    EVERY_SLOT,
    NOTICE_S,
    REPLAYED_NOTICE_S,
    REPLICAS,
    Period,
    available_s,
)
from ftkit.lab.bench.figures import Progress, Row

UNCOUNTED = "could not count"
SAMPLES = 960
"""The size of the dataset. It is small, so that a skipped sample shows within the replay."""


@dataclass(frozen=True, slots=True)
class TraceJob(Job):
    """A job whose nodes come and go. A new node has a new name, so nothing proves its predecessor dead."""

    workload: Row = field(default_factory=dict)
    slots: set[int] = field(default_factory=lambda: {*EVERY_SLOT})

    def replay(
        self, periods: Sequence[Period], undisturbed_s: float, seed: int, progress: Progress
    ) -> list[float]:
        """Return the time at which each period has begun, and the end of the last one."""
        self._settle()
        edges, numbers, dice = [time.monotonic()], itertools.count(REPLICAS), random.Random(seed)
        time.sleep(undisturbed_s + self.system.cycle_s)
        for number, period in enumerate(periods[1:], 1):
            have_left = period.has_notice and self._give_notice(period)
            edges.append(time.monotonic())
            self._take_away(period)
            for slot in sorted(period.slots - self.slots):
                flags = {**self.workload, "journal": self.journal, "number": slot}
                self.replicas[slot].argv = self.system.replica(next(numbers), flags)
                self.replicas[slot].start()
                self.slots.add(slot)
            end = edges[-1] + period.seconds
            self._wait(partial(self._has_recovered, edges[-1], end), "all nodes to train together")
            quiet_s = (1 + dice.random()) * self.system.cycle_s
            if not (self.slots or have_left):
                quiet_s = self.system.forgets_s
            time.sleep(max(0.0, min(quiet_s, end - time.monotonic())))
            took_s = time.monotonic() - edges[-1]
            progress(f"change {number} of {len(periods) - 1}: {len(self.slots)} nodes, {took_s:.1f} s")
        return [*edges, time.monotonic()]

    def _give_notice(self, period: Period) -> bool:
        """Send SIGTERM to the launchers of the lost nodes, and return whether they have exited in time."""
        commands = [self.replicas[slot].command for slot in period.lost]
        for command in commands:
            command.process.terminate()
        time.sleep(REPLAYED_NOTICE_S)
        return all(command.exit_code is not None for command in commands)

    def _take_away(self, period: Period) -> None:
        hosts: list[Host] = [self.replicas[slot] for slot in period.lost]
        self.slots.difference_update(period.lost)
        for pid in [pid for host in hosts for pid in host.pids()]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)  # No process may live to report the death of another.
        for host in hosts:
            host.end()

    def _has_recovered(self, since: float, end: float) -> bool:
        return self._have_trained(self.slots, since) or time.monotonic() > end

    def _check(self) -> None:
        """Restart a launcher that has exited, as a service manager would. A job must start by itself."""
        if not self.journal.stat().st_size:
            Job._check(self)
        for host in (self.replicas[slot] for slot in self.slots):
            if host.command.exit_code is not None:
                host.end()
                host.start()


def evaluate(
    commits: Sequence[Commit], periods: Sequence[Period], edges: Sequence[float], undisturbed_s: float
) -> tuple[Row, list[Row]]:
    """Return the results of a replay, and those of each period. Losses are in seconds of one machine."""
    timeline = Timeline(useful(commits), REPLICAS)
    # A later restart may discard the steps from which the rate is measured.
    calm = Timeline(useful(commit for commit in commits if commit.monotonic <= edges[1]), REPLICAS)
    if not (rate := calm.usual_rate(edges[0], edges[0] + undisturbed_s) / REPLICAS):
        raise FtkitError("the job stood still before the first fault; use an idle machine")
    batches = timeline.batches_until(edges)
    each: list[Row] = []
    for number, period in enumerate(periods):
        replayed_s = len(period.slots) * (edges[number + 1] - edges[number])
        lost_s = replayed_s - (batches[number + 1] - batches[number]) / rate
        if period.has_notice:
            late = {c.replica for c in commits if 0 < edges[number] - c.monotonic < REPLAYED_NOTICE_S / 2}
            skipped_s = max(0.0, min(NOTICE_S, periods[number - 1].seconds) - REPLAYED_NOTICE_S)
            lost_s += len(period.lost - late) * skipped_s
        each.append(
            {
                "nodes": len(period.slots),
                "removed": len(period.lost),
                "notice": period.has_notice,
                "seconds": period.seconds,
                "lost_s": round(lost_s, 2),
            }
        )
    lost_s = sum(period["lost_s"] for period in each)
    samples = [sample for step in timeline.steps for sample in step.samples]
    wrong = miscounted(samples)
    row = {
        "step_ms": round(1e3 / rate),
        "lost_s": round(lost_s, 1),
        "share_percent": round(100 - 100 * lost_s / available_s(periods), 3),
        "samples": len(samples),
        "samples_lost_or_repeated": UNCOUNTED if wrong is None else wrong,
    }
    return row, each


def curve(each: Sequence[Row], points: int) -> list[float]:
    """Return the machine time that was lost so far, at even intervals over the trace."""
    starts = [0.0, *itertools.accumulate(period["seconds"] for period in each)]
    lost = [0.0, *itertools.accumulate(period["lost_s"] for period in each)]
    return [lost[bisect.bisect(starts, starts[-1] * n / points, hi=len(each))] for n in range(points + 1)]


def miscounted(samples: Sequence[int], size: int = SAMPLES) -> int | None:
    """Return how often samples were left out or repeated, compared with training each once per epoch.

    Return None instead of 0 if less than one epoch was logged, because a lost sample would not show yet.
    """
    epochs, counts = len(samples) // size, Counter(samples)
    wrong = sum(max(0, epochs - counts[sample], counts[sample] - epochs - 1) for sample in range(size))
    return wrong if wrong or epochs else None
