"""Count a replica's hardware faults on one host, for a scheduler that would always restart it there."""

from __future__ import annotations

import uuid

from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys, read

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
