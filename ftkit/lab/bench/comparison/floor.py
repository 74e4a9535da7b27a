"""Measure the machine time that every system loses on a trace, because a new node has to start its script."""

from __future__ import annotations

import itertools
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from ftkit.lab.bench.comparison.accounting import read_commits
from ftkit.lab.bench.comparison.job import Host
from ftkit.lab.bench.comparison.trace import Period
from ftkit.lab.bench.figures import Row, write_flags
from ftkit.lab.job import environment
from ftkit.launcher.guardian import Guardian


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
    folder = Path(tempfile.mkdtemp(prefix="ftkit-bench-"))
    journal = folder / "journal.jsonl"
    journal.touch()
    script = Path(__file__).with_name("with_nothing.py")
    argv = [sys.executable, str(script), write_flags(**workload, journal=journal, replica=0)]
    with Guardian(str(folder), environment({})), ExitStack() as stack:
        began = time.monotonic()
        hosts = []
        for index in range(number):
            hosts.append(Host(folder / f"floor-{index}", argv))
            stack.callback(hosts[-1].end)
        while len(commits := read_commits(journal)) < number:
            time.sleep(0.1)
            for host in hosts:
                host.check()
    return float(sum(commit.monotonic - began - workload["period_ms"] / 1e3 for commit in commits))
