"""Decide when a replica group takes a snapshot, which host keeps a copy, and which snapshot it resumes from.

A snapshot is a checkpoint whose files stay on the group's hosts. Each rank writes one *piece*, except that a
host's ranks write one together if they hold copies of the model. The names in the code call a piece a `part`.
The module has no clock, I/O or threads.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from ftkit.core.model import BROKEN, Version

MOST_STARTS = 2
"""How many starts may load one snapshot. The state may be what makes them crash (invariant S5).

A lost host is no sign of that. Its counts vanish with it, so the count of the snapshot starts over.
"""
RETRY_INTERVALS = 10
"""How many intervals pass after a failure, because an attempt stalls training even if it fails."""


class NewestSnapshot(msgspec.Struct, frozen=True, kw_only=True, tag="snapshot"):
    """A replica group's newest snapshot. The ranks report it to the keeper, which adds it to `Stats`."""

    step: int | None = None
    time: float = 0.0
    error: str = ""
    """Why the last attempt has failed, or an empty string."""


class SnapshotStage(Enum):
    """Where a group is in taking a snapshot. A vote ends each stage, so all its ranks are in the same one."""

    IDLE = auto()
    DUE = auto()
    WRITING = auto()
    """Each rank writes its part on its own host."""
    COPYING = auto()
    """Each rank downloads the parts of which it keeps a copy."""


class Cycle:
    """The stage of one rank's snapshots."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._next_at = -math.inf
        self.stage = SnapshotStage.IDLE
        self.current = BROKEN
        """The version of the snapshot that was begun last."""
        self.complete = BROKEN
        """The version of the newest snapshot that is complete or was loaded. It must not be deleted (S2)."""

    def ballot(self, now: float, *, busy: bool) -> list[int]:
        """Return whether this rank wants a snapshot, and whether it is still at work on its stage."""
        return [
            int(self.stage in (SnapshotStage.IDLE, SnapshotStage.DUE) and now >= self._next_at),
            int(busy),
        ]

    def count(self, reduced: Sequence[int], now: float, *, failed: bool) -> SnapshotStage | None:
        """Take the all-reduced ballots, and return the stage that they have ended with success, if any."""
        wanted, busy = reduced
        stage = self.stage
        if stage in (SnapshotStage.IDLE, SnapshotStage.DUE):
            self.stage = SnapshotStage.DUE if wanted and not busy else SnapshotStage.IDLE
            return None
        if busy:
            return None
        self.stage = (
            SnapshotStage.COPYING if stage is SnapshotStage.WRITING and not failed else SnapshotStage.IDLE
        )
        if failed:
            self._next_at = now + RETRY_INTERVALS * self._interval_s
            return None
        if stage is SnapshotStage.COPYING:
            self.complete = self.current
        return stage

    def begin(self, version: Version, now: float) -> None:
        """Record that the snapshot of `version` has begun."""
        self.stage = SnapshotStage.WRITING
        self.current = version
        self._next_at = now + self._interval_s


def writers_of(hosts: Sequence[str], rank: int, *, are_copies: bool) -> list[int]:
    """Return the ranks that write the part of `rank`. The part has the number of the first one."""
    return [one for one, host in enumerate(hosts) if host == hosts[rank]] if are_copies else [rank]


def copied_parts(hosts: Sequence[str], rank: int, *, are_copies: bool = False) -> list[int]:
    """Return the parts of which `rank` keeps a copy. `hosts` names each rank's host.

    The ranks of each host share the parts of the previous host among themselves.
    """
    order = list(dict.fromkeys(hosts))
    previous = order[order.index(hosts[rank]) - 1]
    parts = [part for part, host in enumerate(hosts) if host == previous != hosts[rank]]
    return own_turns(parts[:1] if are_copies else parts, hosts, rank)


def own_turns(parts: Sequence[int], hosts: Sequence[str], rank: int) -> list[int]:
    """Deal out parts to the ranks on the host of `rank`, and return those that it gets."""
    return list(parts[hosts[:rank].count(hosts[rank]) :: hosts.count(hosts[rank])])


class Found(NamedTuple):
    """A part that lies on a host."""

    version: Version
    part: int
    problem: str
    """Why the part must not be used, or an empty string."""
    starts: int
    """How many starts of the group have loaded this copy of the part."""
    ranks: Sequence[int]
    """The ranks whose state the part holds."""


def parts_by_rank(found: Sequence[Found], version: Version) -> dict[int, int]:
    """Return the part of a snapshot that each rank loads. A rank without a usable part is left out."""
    return {r: one.part for one in found if one.version == version and not one.problem for r in one.ranks}


def objections(found: Sequence[Found], ranks: int, stored: Version) -> dict[Version, str]:
    """Return the snapshots that are newer than the `stored` checkpoint, newest first.

    `found` lists the parts on all hosts. The value says why a snapshot must not be loaded, or is empty.
    """
    result = {}
    for version in sorted({one.version for one in found if one.version > stored}, reverse=True):
        parts = [one for one in found if one.version == version]
        missing = set(range(ranks)) - parts_by_rank(parts, version).keys()
        if missing:
            problems = (one.problem for one in parts if one.part in missing)
            result[version] = next(problems, f"no host has the piece of rank {min(missing)}")
        elif {r for one in parts if one.starts >= MOST_STARTS for r in one.ranks} >= set(range(ranks)):
            result[version] = f"{MOST_STARTS} starts have loaded it, and none has reached the next snapshot"
        else:
            result[version] = ""
    return result
