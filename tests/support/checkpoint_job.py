"""A job with a checkpoint directory, which a test starts and stops several times."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from ftkit.checkpoint.store import CheckpointStore
from ftkit.core.model import Policy
from ftkit.dashboard.job import read
from ftkit.dashboard.status import Report, report
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.ports import free_ports
from tests.runtime.cluster import Cluster, Group

ENDLESS = ("--epochs", 10**6, "--period-ms", 10)
SHARDED = ("hsdp", "sharded-diloco")


class Job:
    """A job with a checkpoint directory, which the test starts and stops several times."""

    def __init__(self, cluster: Cluster, etcd_url: str) -> None:
        self.cluster = cluster
        self.etcd_url = etcd_url
        self.directory = cluster.folder / "checkpoints"
        self.store = CheckpointStore(self.directory)
        cluster.trainer = Path(__file__).parents[1] / "runtime/checkpoint_trainer.py"
        cluster.env |= {"FTKIT_CHECKPOINT_DIR": str(self.directory), "FTKIT_LEASE_TTL": "20"}

    def start(self, num: int, *args: object, ranks: int = 0, **settings: object) -> list[Group]:
        """Start `num` groups, and return the processes of all their ranks."""
        groups, env = [], self.cluster.env
        if any(kind in args for kind in SHARDED):
            ranks = ranks or 2
        for index in range(num):
            port = str(free_ports(1)[0])
            for rank in range(ranks or 1):
                if ranks:
                    env |= {"RANK": str(rank), "WORLD_SIZE": str(ranks)}
                    env |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
                groups.append(
                    self.cluster.start(f"trainer-{index}", *args, expected_replicas=num, **settings)
                )
        return groups

    def steps(self) -> list[int]:
        """Return the steps of the stored checkpoints, newest first."""
        return [one.step for one in self.store.checkpoints()]

    def wait_step(self, groups: list[Group], step: int) -> None:
        self.cluster.wait(lambda: all(last_step([g]) >= step for g in groups), f"step {step}", groups)

    def wait_exit(self, groups: list[Group]) -> list[int]:
        self.cluster.wait(lambda: not any(g.alive for g in groups), "the processes to exit")
        return [g.process.returncode for g in groups]

    def stop(self, groups: list[Group], number: signal.Signals = signal.SIGKILL) -> list[int]:
        for group in groups:
            with contextlib.suppress(ProcessLookupError):
                group.signal(number)
        return self.wait_exit(groups)

    def empty_etcd(self) -> None:
        prefix = f"/ftkit/{self.cluster.env['FTKIT_JOB']}/"
        with Etcd(EtcdSettings(endpoints=(self.etcd_url,))) as etcd:
            self.cluster.wait(lambda: not etcd.list(prefix + "members/")[0], "the keepers to exit")
            etcd.delete_prefix(prefix)


def last_step(groups: list[Group]) -> int:
    return max((row["step"] for group in groups for row in group.commits()), default=0)


def resumed_at(groups: list[Group]) -> set[int]:
    return {event["step"] for group in groups for event in group.events("resumed")}


def errors(groups: list[Group]) -> list[str]:
    return [row["error"] for group in groups for row in group.rows() if "error" in row]


@pytest.fixture
def run(cluster: Callable[..., Cluster], etcd_url: str) -> Job:
    return Job(cluster(etcd_url), etcd_url)


def status(run: Job) -> Report:
    with Etcd(EtcdSettings(endpoints=(run.etcd_url,))) as etcd:
        found = read(etcd, run.cluster.env["FTKIT_JOB"])
    return report(found, Policy(), now=time.monotonic(), wall=time.time())
