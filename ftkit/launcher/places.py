"""Read and write the keys in etcd through which a spare host can replace any node of a replica group.

Each node holds a leased key with its address. A host without one is a spare, and claims a key that has
vanished. The keys only tell the nodes where to meet: a group that trains never depends on them, and node 0
admits one host per rank. `election.py` decides what to claim.
"""

from __future__ import annotations

import hashlib
import math
import threading
import time
from contextlib import suppress

import msgspec

from ftkit.config import Settings
from ftkit.config.token import host_token
from ftkit.errors import FtkitError
from ftkit.etcd.keys import JobKeys, encode
from ftkit.etcd.settings import etcd_settings
from ftkit.keeper.sealing import seal, unseal
from ftkit.launcher.election import POLL_S, NodeRoster
from ftkit.launcher.messages import NodeExit
from ftkit.launcher.node import NodeMachine, NodePhase
from transport.threads import start_daemon

_END_TTL_S = 600


class _Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a key: the address of a node, sealed with the token, or under `end` the group's exit."""

    host: str = ""
    code: int = 0
    why: str = ""


class Places:
    """This host's claim to a node rank, which a thread obtains and renews."""

    def __init__(self, settings: Settings, run_id: str, nodes: int) -> None:
        """Start the thread."""
        from ftkit.etcd.client import Etcd  # This import loads grpc, so it is deferred.

        self._settings = settings
        self._token = settings.token or host_token()
        self._etcd = Etcd(etcd_settings(settings, timeout_s=2.0))
        run = hashlib.sha256(run_id.encode()).hexdigest()[:16]
        self._prefix = f"{JobKeys(settings.job).nodes}{settings.replica_id}/{run}/"
        self._nodes = nodes
        self._lease = 0
        self._roster = NodeRoster()
        self._began_at = math.inf
        """The revision of etcd when this host first read it. An earlier end belongs to another start."""
        self._wanted: int | None = None
        self._phase = NodePhase.WAITING
        self._followed_at = time.monotonic()
        self._is_closed = False
        self._wake = threading.Event()
        self._thread = start_daemon("ftkit-places", self._run)

    def follow(self, machine: NodeMachine) -> None:
        """Show the machine the latest reading, and take its wish."""
        assert machine.election is not None, "the replica may have spares"
        machine.election.see(self._roster, is_busy=machine.phase is NodePhase.RUNNING)
        is_urgent = machine.election.wanted != self._wanted or machine.phase is not self._phase
        self._wanted = machine.election.wanted
        self._phase = machine.phase
        self._followed_at = time.monotonic()
        if is_urgent:
            self._wake.set()

    def end(self, end: NodeExit) -> None:
        """Tell the spares that the group has ended."""
        with suppress(FtkitError):  # A spare then claims a rank, and waits `quorum_timeout` for the others.
            value = encode(_Entry(code=end.code, why=end.why))
            self._etcd.put(f"{self._prefix}end", value, self._etcd.grant(_END_TTL_S))

    def close(self) -> None:
        """Give up this host's rank, so that a spare need not wait for the lease to expire."""
        self._is_closed = True
        self._wake.set()
        self._thread.join()
        with self._etcd, suppress(FtkitError):
            self._etcd.revoke(self._lease)

    def _run(self) -> None:
        while not self._is_closed:
            self._wake.clear()
            try:
                if time.monotonic() > self._followed_at + self._settings.timeout:
                    pass  # The launcher is blocked, as by a hung mount, so its place must go to a spare.
                elif not (self._lease and self._etcd.keep_alive(self._lease)):
                    self._roster = NodeRoster(
                        time.monotonic(), error="its lease has expired" if self._lease else ""
                    )
                    lease = self._etcd.grant(self._settings.lease_ttl)
                    # The hosts are counted by these keys.
                    self._etcd.put(f"{self._prefix}host-{lease}", encode(self._nodes), lease)
                    self._lease = lease
                # While the ranks run, only node 0 needs the keys, to count the spares.
                elif self._phase is not NodePhase.RUNNING or self._roster.own in (None, 0):
                    self._roster = self._claim(self._read(), self._wanted)
            except (FtkitError, ValueError) as error:
                self._roster = NodeRoster(time.monotonic(), error=str(error))
            self._wake.wait(POLL_S)

    def _address_in(self, key: str, value: bytes) -> str:
        """Return a node's address. Raise ValueError unless a holder of the job's token has written it."""
        host = msgspec.json.decode(value, type=_Entry).host
        return unseal(self._token, host, key.encode()).decode()

    def _read(self) -> NodeRoster:
        now = time.monotonic()
        entries, revision = self._etcd.list(self._prefix)
        found = {entry.key.removeprefix(self._prefix): entry for entry in entries}
        self._began_at = min(self._began_at, revision)
        if (end := found.get("end")) and end.mod_revision > self._began_at:
            last = msgspec.json.decode(end.value, type=_Entry)
            return NodeRoster(now, ended=NodeExit(last.code, last.why))
        held = {node: found[str(node)] for node in range(self._nodes) if str(node) in found}
        return NodeRoster(
            now,
            own=next((node for node, entry in held.items() if entry.lease == self._lease), None),
            first_host=self._address_in(held[0].key, held[0].value) if 0 in held else None,
            vacant=tuple(node for node in range(self._nodes) if node not in held),
            has_spare=sum(name.startswith("host-") for name in found) > self._nodes,
        )

    def _claim(self, roster: NodeRoster, wanted: int | None) -> NodeRoster:
        """Give up or claim a rank if `roster` differs from this host's wish, and return the result."""
        from ftkit.etcd.client import Put, Unchanged

        if roster.own not in (None, wanted):
            self._etcd.revoke(self._lease)  # Unlike a deletion, this cannot hit another host's key.
        elif wanted in roster.vacant:
            key = f"{self._prefix}{wanted}"
            host = seal(self._token, self._settings.advertise.encode(), key.encode())
            self._etcd.txn([Unchanged(key, 0)], [Put(key, encode(_Entry(host)), self._lease)])
            return self._read()
        return roster
