"""Measure what must stay flat in a long run: descriptors, threads and memory of processes, etcd's data.

It reads /proc and judges nothing but growth; a process that is gone has no reading.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

import msgspec

_PAGE_KIB = 4


class Growth(msgspec.Struct, frozen=True, kw_only=True):
    """How much a process grew, from a first reading (after its start) to its last."""

    name: str
    pid: int
    seconds: float
    descriptors: int
    threads: int
    rss_kib: int


class Gauges:
    """How each process has grown so far."""

    def __init__(self, settle_s: float = 15.0) -> None:
        """Readings of a process's first `settle_s` seconds do not count: it still starts."""
        self._settle_s = settle_s
        self._since: dict[int, float] = {}
        self._first: dict[int, tuple[float, dict[str, int]]] = {}
        self._growth: dict[int, Growth] = {}

    def look(self, name: str, pid: int, now: float) -> None:
        """Take a reading of a process."""
        reading = read(pid)
        if reading and now - self._since.setdefault(pid, now) >= self._settle_s:
            since, first = self._first.setdefault(pid, (now, reading))
            grown = {what: reading[what] - first[what] for what in first}
            self._growth[pid] = Growth(name=name, pid=pid, seconds=round(now - since, 1), **grown)

    def growth(self, at_least_s: float = 30.0) -> list[Growth]:
        """Return the growth of all processes that were watched for so long."""
        return [growth for growth in self._growth.values() if growth.seconds >= at_least_s]


MOST = {"descriptors": 20, "threads": 10, "rss_kib": 64 * 1024}
"""How much a process may grow after its start; what is open for a recovery at the last reading counts too."""
MOST_ETCD_BYTES = 8_000_000
"""How much etcd's database may grow: quorums, statistics and their history until it is compacted."""


def leaks(growth: Sequence[Growth], etcd_bytes: Sequence[int]) -> list[str]:
    """Say what did not stay flat: a process, or etcd's database, whose sizes come in order of time."""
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
    """Look at a process; empty when it is gone or not ours."""
    folder = Path(f"/proc/{pid}")
    with contextlib.suppress(OSError, IndexError):  # of a dying one there is nothing in `statm`
        return {
            "descriptors": sum(1 for _ in (folder / "fd").iterdir()),
            "threads": sum(1 for _ in (folder / "task").iterdir()),
            "rss_kib": int((folder / "statm").read_text().split()[1]) * _PAGE_KIB,
        }
    return {}
