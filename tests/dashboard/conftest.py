"""Shared fixtures for the dashboard tests, which write a job's keys to a real etcd."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

import msgspec
import pytest

from ftkit.core.model import JobConfig, Quorum, QuorumMember, Record, Version
from ftkit.etcd.client import Etcd, EtcdSettings

DEADLINE_S = 30.0

Put = Callable[[str, object], None]


def eventually(condition: Callable[[], object], what: str, within_s: float = DEADLINE_S) -> None:
    """Wait until the condition is true, or fail with a message that includes `what`."""
    deadline = time.monotonic() + within_s
    while not condition():
        assert time.monotonic() < deadline, f"not within {within_s:g} s: {what}"
        time.sleep(0.02)


@pytest.fixture
def etcd(etcd_url: str) -> Iterator[Etcd]:
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as client:
        yield client


@pytest.fixture
def put(etcd: Etcd, job: str) -> Put:
    def write(key: str, value: object) -> None:
        etcd.put(f"/ftkit/{job}/{key}", msgspec.json.encode(value))

    return write


@pytest.fixture
def training(put: Put) -> None:
    """Write the keys of a job in which t0 and t1 train in quorum 3."""
    put("config", JobConfig(min_replicas=2, token_sha256="s3cret"))
    for name in ("t0", "t1"):
        put(f"members/{name}", Record(replica_id=name, incarnation="i", host="h", pid=7))
    for number in (1, 2, 3):
        quorum = Quorum(
            id=number,
            members=(QuorumMember("t0", "i", Version(2, 40)), QuorumMember("t1", "i", Version(2, 40))),
            time=time.time() - 60 + number,
            reason=f"reason {number}",
        )
        put(f"timeline/{number:010d}", quorum)
    put("epoch", quorum)
