"""Run the etcd of a chaos job, with one server or three, and inject faults into it.

This module injects and undoes faults; the caller decides when and for how long.
"""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import time
from pathlib import Path

import tenacity

from ftkit.errors import ConfigError, EtcdError, EtcdNoSpace, EtcdUnavailable
from ftkit.etcd.channel import Compacted
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer, find_etcd
from ftkit.etcd.keys import JobKeys
from ftkit.lab.faults.kinds import OF_THREE, OUTAGE, TABLE
from ftkit.lab.faults.servers import Servers, revive, revoke
from ftkit.lab.faults.strikes import NoEffect, Undo

PASSWORD = "chaos"
QUOTA = 16_000_000
"""The size limit of etcd's database, in bytes.

The limit is small so that the "etcd-full" fault can fill the database.
"""
_FILLER = "/filler/"
_PIECE = 250_000
_PIECES = 4 * QUOTA // _PIECE

HARM = {"etcd-restart": EtcdServer.stop, "etcd-wipe": EtcdServer.wipe, "etcd-freeze": EtcdServer.freeze}
"""Maps a kind of fault to the `EtcdServer` method that takes the server down.

Faults that simply send SIGKILL are not listed.
"""


class ChaosServers(Servers):
    """One etcd server, or three that form a cluster, into which a chaos run injects faults."""

    def __init__(self, folder: Path, job: str, *, num: int = 1, auth: bool = False) -> None:
        """Prepare the servers. With `auth`, clients need a password and their tokens expire."""
        if num not in (1, 3):
            raise ConfigError(f"the number of etcd servers must be 1 or 3, not {num}")
        if auth and not etcdctl_path().is_file():
            raise ConfigError(f"enabling authentication needs etcdctl, but {etcdctl_path()} is missing")
        self._keys = JobKeys(job)
        self._auth = auth
        self.user = ""
        """The value that clients need in FTKIT_ETCD_USER, or an empty string without authentication."""
        super().__init__(folder, num, extra=(f"--quota-backend-bytes={QUOTA}", "--auth-token-ttl=2"))

    def start(self) -> None:
        """Start all servers and wait until they answer."""
        super().start()
        if self._auth:
            self._ctl("user", "add", "root", "--interactive=false", text=PASSWORD)
            self._ctl("user", "grant-role", "root", "root")
            self._ctl("auth", "enable")
            self.user = f"root:{PASSWORD}"

    def client(self) -> Etcd:
        """Return a client that is connected to all servers."""
        user, _, password = self.user.partition(":")
        return Etcd(EtcdSettings(endpoints=self.urls, user=user, password=password, timeout_s=3.0))

    def db_bytes(self) -> int:
        """Return the largest database size that any server reports, or 0 if no server responds."""
        with self.client() as client:
            return max((s.db_size for s in client.status()), default=0)

    # -- faults ----------------------------------------------------------------------------------------

    def strike(self, kind: str, chance: float, replica_id: str = "") -> Undo | None:
        """Inject a fault into etcd, such as killing a server or revoking a lease.

        Return a function that repairs the fault, or None if the fault needs no repair. Raise
        NoEffect if the fault finds nothing to hit, or if etcd does not carry it out.
        """
        if TABLE[kind].lasts == OUTAGE or kind == "etcd-freeze":
            victims = self._victims(kind, chance)
            if not victims or any(server.process is None for server in victims):
                raise NoEffect(f"{kind} found no running server to hit")
            for server in victims:
                HARM.get(kind, EtcdServer.kill)(server)
            return lambda: revive(victims)
        if kind == "etcd-full":
            self._fill()
            return self._make_room
        try:
            with self.client() as client:
                if kind == "etcd-compact":
                    client.compact(client.list(self._keys.prefix)[1])
                elif kind == "etcd-expire-token":
                    self._ctl("user", "passwd", "root", "--interactive=false", text=PASSWORD)
                elif kind == "revoke-all":
                    revoke(client, *(member.key for member in client.list(self._keys.members)[0]))
                elif kind == "revoke-lease":
                    revoke(client, self._keys.member_of(replica_id))
        except EtcdError as error:  # An earlier fault may have made etcd unavailable.
            raise NoEffect(f"etcd did not carry out {kind}: {error}") from error
        return None

    def _victims(self, kind: str, chance: float) -> list[EtcdServer]:
        if kind not in OF_THREE:
            return self.servers
        if kind == "etcd-lose-leader":
            with self.client() as client:
                status = client.status()
            return [server for server, state in zip(self.servers, status, strict=True) if state.is_leader]
        return random.Random(chance).sample(self.servers, 1 if kind == "etcd-lose-one" else 2)

    def _fill(self) -> None:
        """Write random data to etcd until its database is full.

        etcd enforces its size limit only after its next commit to disk, and accepts all writes until then. If
        a write times out on a busy server, it is not retried.
        """
        with contextlib.suppress(EtcdNoSpace), self.client() as client:
            for number in range(_PIECES):
                with contextlib.suppress(EtcdUnavailable):
                    client.put(f"{_FILLER}{number}", os.urandom(_PIECE))
                time.sleep(0.01)
            self._make_room()
            raise NoEffect("etcd did not report that its database is full")

    @tenacity.retry(
        retry=tenacity.retry_if_exception_type(EtcdError),
        stop=tenacity.stop_after_delay(60.0),
        wait=tenacity.wait_fixed(0.2),
        reraise=True,
    )
    def _make_room(self) -> None:
        """Free space in a full etcd database, and retry if etcd returns an error.

        The steps are those that ftkit's error message recommends: compact, defragment, and disarm the NOSPACE
        alarm.
        """
        with self.client() as client:
            client.delete_prefix(_FILLER)
            # A full etcd gets no new revision, so a retry asks for the one that has already been compacted.
            with contextlib.suppress(Compacted):
                client.compact(client.list(_FILLER)[1])
        self._ctl("defrag")
        self._ctl("alarm", "disarm")

    def _ctl(self, *words: str, text: str = "") -> None:
        """Run etcdctl. Passwords are passed through its environment and stdin, never as arguments."""
        env = {"ETCDCTL_API": "3"} | ({"ETCDCTL_USER": self.user} if self.user else {})
        command = [str(etcdctl_path()), f"--endpoints={','.join(self.urls)}", "--command-timeout=10s", *words]
        done = subprocess.run(command, input=text.encode(), env=env, capture_output=True, check=False)
        if done.returncode != 0:
            raise EtcdError(f"etcdctl {' '.join(words)}: {done.stderr.decode(errors='replace').strip()}")


def impossible(kind: str, *, num: int, auth: bool) -> str:
    """Return why the fault `kind` is impossible with this etcd setup, or "" if it is possible.

    `num` is the number of servers, and `auth` says whether authentication is on. For example,
    "etcd-lose-leader" needs three servers.
    """
    if kind in OF_THREE and num < 3:
        return f"{kind} needs three etcd servers (--etcd-servers 3)"
    if kind == "etcd-expire-token" and not auth:
        return f"{kind} needs an etcd with authentication (--etcd-auth)"
    if kind in ("etcd-wipe", "lose-all-and-etcd") and auth:
        return f"{kind} cannot be used with authentication (--etcd-auth), because it deletes etcd's users"
    if kind == "etcd-full" and not etcdctl_path().is_file():
        return f"{kind} needs etcdctl to undo the fault, but {etcdctl_path()} is missing"
    return ""


def etcdctl_path() -> Path:
    """Return the expected path of etcdctl, which is in the same folder as etcd."""
    return find_etcd().with_name("etcdctl")
