"""Run the etcd of a test job on this machine, and revoke the leases of its replicas."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from ftkit.etcd.client import Etcd
from ftkit.etcd.embedded import EtcdCluster, EtcdServer
from ftkit.lab.faults.strikes import NoEffect
from ftkit.launcher.guardian import die_with_parent


class Servers(EtcdCluster):
    """One etcd server, or several that form a cluster.

    The servers die with the thread that has started them, so a run that is killed leaves none behind.
    """

    def __init__(self, folder: Path, num: int = 1, extra: Sequence[str] = ()) -> None:
        super().__init__(folder, num, extra=extra)
        for server in self.servers:
            server.before_exec = die_with_parent()

    urls = EtcdCluster.endpoints

    def start(self) -> None:
        """Start all servers and wait until they answer."""
        revive(self.servers)

    def wipe(self) -> None:
        """Kill all servers and delete their data. `start` brings them back empty."""
        for server in self.servers:
            server.wipe()


def revive(servers: Sequence[EtcdServer]) -> None:
    """Restart or resume servers, and wait until they respond."""
    for server in servers:
        if server.process is None:
            server.start(wait=False)
        else:
            server.thaw()
    for server in servers:
        server.wait_ready()


def revoke(etcd: Etcd, *members: str) -> None:
    """Revoke the etcd leases of running replicas, as if the leases had expired.

    `members` are the etcd keys of the replicas' membership records. etcd deletes all keys that are attached
    to a lease. Raise NoEffect if none of the replicas has a lease.
    """
    leases = [record.lease for record in map(etcd.get, members) if record is not None and record.lease]
    if not leases:
        raise NoEffect(f"there is no lease to revoke at {', '.join(members) or 'any member'}")
    for lease in leases:
        etcd.revoke(lease)
