"""Measure the machine time that every system loses on a trace, because a new node has to start its script."""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Sequence

from ftkit.lab.bench.comparison.job import Job, started
from ftkit.lab.bench.comparison.systems import System
from ftkit.lab.bench.comparison.trace import Period
from ftkit.lab.bench.figures import Row
from ftkit.lab.bench.harness import script


def arrivals(periods: Sequence[Period]) -> list[int]:
    """Return how many nodes start together, for each change that brings new ones."""
    new = (period.slots - (before.slots - period.lost) for before, period in itertools.pairwise(periods))
    return [len(slots) for slots in new if slots]


def floor_s(periods: Sequence[Period], workload: Row) -> float:
    """Return the seconds of one machine that the trace's new nodes need to reach a first step alone."""
    numbers = arrivals(periods)
    return sum(numbers.count(number) * _start_s(number, workload) for number in set(numbers))


def _start_s(number: int, workload: Row) -> float:
    """Start processes together, and return the sum of their times until their first steps begin."""
    bare = System(
        label="the floor",
        settings={},
        coordinator=["sleep", "infinity"],
        replica=lambda _, flags: [sys.executable, *script("base", **flags, on_call=True)],
        cycle_s=0.0,
    )
    with started(bare, 0, number, workload, Job) as job:
        began = time.monotonic()
        job.call("step")
        return float(sum(commit.monotonic - began - workload["period_ms"] / 1e3 for commit in job.commits()))
