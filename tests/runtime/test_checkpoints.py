"""Tests with real replica groups that lose all their state and resume from `checkpoint_dir`."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from ftkit.checkpoint.store import CheckpointStore
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.ports import free_ports
from tests.runtime.cluster import Cluster, Group

pytestmark = pytest.mark.slow

ENDLESS = ("--epochs", 10**6, "--period-ms", 10)
KINDS = ["plain", "hsdp", "diloco", pytest.param("localsgd", marks=pytest.mark.extended)]


class Job:
    """A job with a checkpoint directory, which the test starts and stops several times."""

    def __init__(self, cluster: Cluster, etcd_url: str) -> None:
        self.cluster = cluster
        self.etcd_url = etcd_url
        self.directory = cluster.folder / "checkpoints"
        self.store = CheckpointStore(self.directory)
        cluster.trainer = Path(__file__).with_name("checkpoint_trainer.py")
        cluster.env |= {"FTKIT_CHECKPOINT_DIR": str(self.directory), "FTKIT_LEASE_TTL": "20"}

    def start(self, num: int, *args: object, ranks: int = 0, **settings: object) -> list[Group]:
        """Start `num` groups, and return the processes of all their ranks."""
        groups, env = [], self.cluster.env
        if "hsdp" in args:
            self.cluster.loaded = ("torch.distributed.fsdp",)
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


@pytest.mark.parametrize("kind", KINDS)
def test_killing_everything_and_resuming_equals_an_undisturbed_run(run: Job, kind: str) -> None:
    """The job resumes with an empty etcd and other numbers of replicas and ranks."""
    plain = run.start(
        1,
        "--kind",
        kind,
        ranks=int(kind == "hsdp"),
        job=f"{run.cluster.env['FTKIT_JOB']}-plain",
        checkpoint_dir="",
    )
    expected = run.cluster.wait_end(plain)[0]

    first = run.start(2, "--kind", kind, "--slow-from", 8, "--period-ms", 200, checkpoint_every=3)
    run.cluster.wait(lambda: max(run.steps(), default=0) >= 9, "a checkpoint", first)
    run.stop(first)
    saved = run.steps()[0]
    run.empty_etcd()

    second = run.start(1 if kind == "hsdp" else 3, "--kind", kind, ranks=3 * (kind == "hsdp"))
    for end in run.cluster.wait_end(second):
        assert end == {**expected, "weights": pytest.approx(expected["weights"], rel=1e-5, abs=1e-6)}
    assert resumed_at(second) == {saved}
    assert saved % 3 == 0
    assert run.steps()[0] == expected["step"] == 32
    assert len(run.steps()) <= 3


@pytest.mark.parametrize("kind", KINDS)
def test_sigterm_to_all_replicas_loses_no_committed_step(run: Job, kind: str) -> None:
    groups = run.start(2, "--kind", kind, *ENDLESS)
    run.wait_step(groups, 3)
    assert set(run.stop(groups, signal.SIGTERM)) == {0}
    assert run.steps()[0] >= last_step(groups)
    assert run.steps()[0] == max(event["step"] for group in groups for event in group.events("left"))
