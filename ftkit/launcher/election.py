"""Decide which node rank a host claims, in a group that may have spare hosts. This module performs no I/O."""

from __future__ import annotations

from typing import NamedTuple

from ftkit.launcher.messages import NodeExit

POLL_S = 0.5
"""The seconds between two readings of the group's keys in etcd."""


class NodeRoster(NamedTuple):
    """One reading of the group's keys."""

    time: float = 0.0
    """The monotonic time at which the reading began."""
    own: int | None = None
    """The node rank that this host holds."""
    first_host: str | None = None
    """The address of node 0."""
    vacant: tuple[int, ...] = ()
    has_spare: bool = False
    ended: NodeExit | None = None
    """How the group has ended without this host."""
    error: str = ""
    """Why the keys could not be read."""

    @property
    def is_spare(self) -> bool:
        """Whether other hosts hold all node ranks."""
        return self.own is None and self.first_host is not None and not self.vacant


class Election:
    """One host's part in filling the vacant node ranks. A transaction in etcd decides between two claims."""

    def __init__(self, preferred: int | None, lease_ttl: float, now: float) -> None:
        """Begin without a rank. `preferred` is the scheduler's number of this host, if it has one."""
        self.roster = NodeRoster()
        self.wanted: int | None = None
        """The rank that this host should hold. With None, it gives up the one that it holds."""
        self._preferred = preferred
        """The rank that this host claims at once."""
        self._patience_s = 2 * lease_ttl
        # The scheduler's order follows the network's topology, so its first tasks get time to start.
        self._others_after = now if preferred is None else now + self._patience_s
        self._vacant_since: dict[int, float] = {}
        self._left: int | None = None
        """The rank from which this host has last stepped aside."""

    def see(self, roster: NodeRoster, *, is_busy: bool) -> None:
        """Take a new reading. A host that `is_busy` with its ranks claims only the rank that it had."""
        self.roster = roster
        self._vacant_since = {node: self._vacant_since.get(node, roster.time) for node in roster.vacant}
        if roster.error:  # The nodes' leases may expire in an outage, and they then claim their ranks again.
            self._others_after = roster.time + self._patience_s
        elif roster.own is not None:
            self._preferred = self.wanted
        elif self._preferred in roster.vacant or is_busy:
            self.wanted = self._preferred
        else:
            free = [n for n, since in self._vacant_since.items() if roster.time >= since + self._wait_s(n)]
            self.wanted = min(free) if free and roster.time >= self._others_after else None

    def _wait_s(self, node: int) -> float:
        """Return how long a rank must be vacant. A suspect host comes last, most of all for its own rank."""
        if self._left is None:
            return POLL_S / 2
        return self._patience_s * (2 if node == self._left else 1)

    def step_aside(self) -> None:
        """Give up this host's rank, and take one again only if no other spare does."""
        self._left = self.wanted
        self.wanted = self._preferred = None

    @property
    def place(self) -> tuple[int, str] | None:
        """This host's node rank and the address of node 0, if both are known."""
        roster = self.roster
        if roster.own is None or roster.own != self.wanted or roster.first_host is None or roster.ended:
            return None
        return roster.own, roster.first_host
