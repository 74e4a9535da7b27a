"""Give the hosts of a replica group their node ranks through etcd, so that a spare can replace any node.

Each node holds a leased key with its address. A host without one is a spare, and claims a key that has
vanished. The keys only tell the nodes where to meet: a group that trains never depends on them, and node 0
admits one host per rank.
"""

from __future__ import annotations

import hashlib
import math
import threading
import time
from contextlib import suppress
from typing import NamedTuple

import msgspec

from ftkit.config import Settings
from ftkit.errors import FtkitError
from ftkit.etcd.keys import JobKeys, encode
from ftkit.etcd.settings import etcd_settings
from ftkit.keeper.sealing import seal, unseal
from ftkit.launcher.restarts import Exit
from transport.closing import Closing
from transport.threads import start_daemon

_POLL_S = 0.5
_END_TTL_S = 600


class Place(NamedTuple):
    """The node rank that this host holds, and the address of node 0."""

    node: int
    first_host: str


class _Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a key: the address of a node, sealed with the token, or under `end` the group's exit."""

    host: str = ""
    code: int = 0
    why: str = ""


class Places(Closing):
    """This host's claim to a node rank, which a thread obtains and renews."""

    def __init__(self, settings: Settings, run_id: str, nodes: int, preferred: int | None) -> None:
        """Start the thread. `preferred` is the scheduler's number of this host, if it has one."""
        from ftkit.etcd.client import Etcd  # This import loads grpc, so it is deferred.

        self._settings = settings
        self._etcd = Etcd(etcd_settings(settings, timeout_s=2.0))
        run = hashlib.sha256(run_id.encode()).hexdigest()[:16]
        self._prefix = f"{JobKeys(settings.job).nodes}{settings.replica_id}/{run}/"
        self._nodes = nodes
        self._preferred = preferred
        """The rank that this host claims at once. It claims another one only after `_others_after`."""
        # The scheduler's order follows the network's topology, so its first tasks get time to start.
        self._others_after = 0.0 if preferred is None else time.monotonic() + 2 * settings.lease_ttl
        self._lease = 0
        self._vacant: set[int] = set()
        self._began_at = math.inf
        """The revision of etcd when this host first read it. An earlier end belongs to another start."""
        self.is_needed = True
        """Whether `current` must be kept up to date. While the ranks run, only the lease is renewed."""
        self.current: Place | None = None
        self.ended: Exit | None = None
        """How the group has ended without this host."""
        self.is_spare = False
        """Whether other hosts hold all ranks."""
        self.why = ""
        """What this host waits for, if it has no place."""
        self._closed = threading.Event()
        self._thread = start_daemon("ftkit-places", self._run)

    def end(self, end: Exit) -> None:
        """Tell the spares that the group has ended."""
        with suppress(FtkitError):  # A spare then claims a rank, and waits `quorum_timeout` for the others.
            value = encode(_Entry(code=end.code, why=end.why))
            self._etcd.put(f"{self._prefix}end", value, self._etcd.grant(_END_TTL_S))

    def close(self) -> None:
        """Give up this host's rank, so that a spare need not wait for the lease to expire."""
        self._closed.set()
        self._thread.join()
        with self._etcd, suppress(FtkitError):
            self._etcd.revoke(self._lease)

    def _run(self) -> None:
        while True:
            try:
                if not (self._lease and self._etcd.keep_alive(self._lease)):
                    self._lease = self._etcd.grant(self._settings.lease_ttl)
                    # `ftkit status` counts the hosts by these keys.
                    self._etcd.put(f"{self._prefix}host-{self._lease}", encode(self._nodes), self._lease)
                    self._look()
                elif self.is_needed:
                    self._look()
            except (FtkitError, ValueError) as error:
                self.why = f"waiting for a node rank from etcd: {error}"
            if self._closed.wait(_POLL_S):
                return

    def _address_in(self, key: str, value: bytes) -> str:
        """Return a node's address. Raise ValueError unless a holder of the job's token has written it."""
        host, token = msgspec.json.decode(value, type=_Entry).host, self._settings.token
        return unseal(token, host, key.encode()).decode() if token else host

    def _look(self) -> None:
        """Read the keys, and claim a vacant rank if this host has none."""
        from ftkit.etcd.client import Put, Unchanged

        entries, revision = self._etcd.list(self._prefix)
        found = {entry.key.removeprefix(self._prefix): entry for entry in entries}
        self._began_at = min(self._began_at, revision)
        if (end := found.get("end")) and end.mod_revision > self._began_at:
            last = msgspec.json.decode(end.value, type=_Entry)
            self.ended = Exit(last.code, f"{last.why}, while this host was a spare", is_replaced=True)
            return
        own = next(
            (n for n in range(self._nodes) if (e := found.get(str(n))) and e.lease == self._lease), None
        )
        before, self._vacant = self._vacant, {n for n in range(self._nodes) if str(n) not in found}
        self.is_spare = own is None and not self._vacant
        if own is not None:
            self._preferred = own
            first = found.get("0")
            self.current = first and Place(own, self._address_in(first.key, first.value))
            self.why = f"waiting for a host to become node 0 of {self._settings.replica_id}"
            return
        self.current = None
        # A node whose lease has expired during an outage of etcd gets a moment to claim its rank again.
        free = self._vacant & before if time.monotonic() >= self._others_after else set()
        node = self._preferred if self._preferred in self._vacant else min(free, default=None)
        if node is not None:
            key, host, token = f"{self._prefix}{node}", self._settings.advertise, self._settings.token
            host = seal(token, host.encode(), key.encode()) if token else host
            self._etcd.txn([Unchanged(key, 0)], [Put(key, encode(_Entry(host)), self._lease)])
            self._look()
        elif self.is_spare:
            self.why = f"{self._settings.replica_id} has all its nodes, so this host waits as a spare"
