"""Count a replica's hardware faults on one host, for a scheduler that would always restart it there.

A trainer does not talk to etcd, so it runs this module as a program. `python -m ftkit.etcd.strikes LIMIT`
records a fault of the replica that the variables name, and exits with 0 if that replica should retire.
"""

from __future__ import annotations

import socket
import sys
import uuid

from ftkit.config import Settings
from ftkit.etcd.client import Etcd
from ftkit.etcd.embedded import reachable
from ftkit.etcd.keys import JobKeys, read
from ftkit.etcd.settings import etcd_settings

_KEPT_S = 3600


def add_strike(etcd: Etcd, keys: JobKeys, place: str) -> int:
    """Record a fault of `place`, and return the number of its faults in the last hour."""
    prefix = f"{keys.prefix}strikes/{place}/"
    etcd.put(prefix + uuid.uuid4().hex, b"", etcd.grant(_KEPT_S))
    return len(etcd.list(prefix)[0])


def can_spare(etcd: Etcd, keys: JobKeys, replica_id: str) -> bool:
    """Return whether this replica has left the job, and `min_replicas` others are live.

    Of several replicas that fail together, the last ones therefore get False.
    """
    live = {found.key for found in etcd.list(keys.members)[0]}
    config = read(etcd, "config", keys.config)
    return config is not None and keys.member_of(replica_id) not in live and len(live) >= config.min_replicas


if __name__ == "__main__":
    with reachable(Settings.resolve()) as own, Etcd(etcd_settings(own)) as client:
        job = JobKeys(own.job)
        strikes = add_strike(client, job, f"{own.run_id}/{own.replica_id}/{socket.gethostname()}")
        sys.exit(not (strikes >= int(sys.argv[1]) and can_spare(client, job, own.replica_id)))
