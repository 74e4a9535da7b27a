"""Measure what a chaos run costs: the pause after each fault, and leaks in its processes and in etcd.

For leaks, only the growth of the readings is checked. A process that has exited has no reading.
"""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from collections.abc import Sequence

import msgspec
import psutil

from ftkit.lab.oracle.survivors import Pause


class Growth(msgspec.Struct, frozen=True, kw_only=True):
    """How many file descriptors, threads and KiB of memory one process has gained.

    The values compare the latest measurement with the first measurement after startup.
    """

    name: str
    pid: int
    seconds: float
    descriptors: int
    threads: int
    rss_kib: int


class Gauges:
    """Watches processes for leaks of file descriptors, threads and memory.

    Call `look` periodically for each process. `growth` then reports how much each process has gained.
    """

    def __init__(self, settle_s: float = 15.0) -> None:
        """Start with no measurements.

        A process naturally allocates resources while it starts up. Its first `settle_s` seconds are therefore
        ignored.
        """
        self._settle_s = settle_s
        self._since: dict[int, float] = {}
        self._first: dict[int, tuple[float, dict[str, int]]] = {}
        self._growth: dict[int, Growth] = {}

    def look(self, name: str, pid: int, now: float) -> None:
        """Record the current resource usage of a process."""
        reading = read(pid)
        if reading and now - self._since.setdefault(pid, now) >= self._settle_s:
            since, first = self._first.setdefault(pid, (now, reading))
            grown = {what: reading[what] - first[what] for what in first}
            self._growth[pid] = Growth(name=name, pid=pid, seconds=round(now - since, 1), **grown)

    def growth(self, at_least_s: float = 30.0) -> list[Growth]:
        """Return the growth of every process that was observed for at least `at_least_s` seconds."""
        return [growth for growth in self._growth.values() if growth.seconds >= at_least_s]


MOST = {"descriptors": 20, "threads": 10, "rss_kib": 64 * 1024}
"""How much each resource of a process may grow after startup before that is reported as a leak.

The limits leave room for the resources that a recovery holds temporarily.
"""
MOST_ETCD_BYTES = 8_000_000
"""How many bytes etcd's database may grow before the growth is reported as a leak.

Some growth is normal. etcd keeps old versions of the quorums and statistics until it is compacted.
"""


def leaks(growth: Sequence[Growth], etcd_bytes: Sequence[int]) -> list[str]:
    """Return one message for each suspected resource leak.

    `growth` has the measurements of the processes. `etcd_bytes` has the sizes of etcd's database, oldest
    first.
    """
    found = [
        f"{g.name} (pid {g.pid}) has grown by {getattr(g, what)} {what} in {g.seconds:.0f} s"
        for g in growth
        for what, most in MOST.items()
        if getattr(g, what) > most
    ]
    if etcd_bytes and etcd_bytes[-1] - etcd_bytes[0] > MOST_ETCD_BYTES:
        found.append(f"etcd's database has grown from {etcd_bytes[0]} to {etcd_bytes[-1]} bytes")
    return found


def read(pid: int) -> dict[str, int]:
    """Return the resource usage of a process, or an empty dict if it has exited or is inaccessible."""
    with contextlib.suppress(psutil.Error):
        process = psutil.Process(pid)
        return {
            "descriptors": process.num_fds(),
            "threads": process.num_threads(),
            "rss_kib": process.memory_info().rss >> 10,
        }
    return {}


def longest_pauses(pauses: Sequence[Pause], strikes: Sequence[tuple[float, str]]) -> list[float]:
    """Return how long each fault stalled the replicas that it did not target.

    `strikes` lists the faults as (time, targeted replica), sorted by time. The result holds the longest pause
    that each fault caused.

    A pause is attributed to the first fault that occurred during it. If no fault occurred during a pause, the
    pause is attributed to the most recent fault before it.
    """
    longest = [0.0] * len(strikes)
    times = [at for at, _ in strikes]
    for pause in pauses:
        cause = bisect_left(times, pause.since)
        if cause == len(times) or times[cause] > pause.until:
            cause -= 1
        if cause >= 0 and pause.replica != strikes[cause][1]:
            longest[cause] = max(longest[cause], pause.seconds)
    return longest
