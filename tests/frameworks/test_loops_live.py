"""Replicas of a plain script share each epoch's samples and its closing code, despite faults."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.frameworks.loops_script import NUM_SAMPLES
from tests.runtime.cluster import Cluster, Group

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def begin(cluster: Callable[..., Cluster], etcd_url: str, **settings: object) -> Cluster:
    job = cluster(etcd_url, expected_replicas=2, **settings)
    job.trainer, job.loaded = Path(__file__).with_name("loops_script.py"), ()
    return job


def epochs_of(group: Group, num_replicas: int) -> set[int]:
    return {row["epoch"] for row in group.rows() if row.get("n") == num_replicas}


def finish(job: Cluster, groups: list[Group]) -> int:
    """End the job, check that all ranks have run each epoch's end once, and return the number of epochs."""
    first, *others = job.finish(groups)
    assert all(other == first for other in others)
    assert first["ended"] == list(range(first["schedule"]))
    assert not any("first batches differ" in group.stderr() for group in groups)
    return first["schedule"]


@pytest.mark.parametrize(
    ("data", "ranks"),
    [
        ("shuffled", 2),
        pytest.param("stream", 1, marks=pytest.mark.extended),
        pytest.param("distributed", 2, marks=pytest.mark.extended),
    ],
)
@pytest.mark.usefixtures("changed_command")
def test_a_replica_dies_in_a_validation_and_rejoins(cluster, etcd_url: str, data: str, ranks: int) -> None:
    """Every process has its own seed, so the replicas must agree on the order of a shuffled loader."""
    job = begin(cluster, etcd_url)

    def start(name: str, *args: object) -> list[Group]:
        args = ("--data", data, *args)
        return job.start_ranks(name, *args) if ranks == 2 else [job.start(name, *args)]

    first = start("trainer-0", "--die-in-validation", 1)
    second = start("trainer-1", "--outlive-in-validation", 1)
    job.wait(lambda: len(epochs_of(second[0], 1)) > 0, "the survivor to continue", second, 120)
    assert [rank.events("survived")[0]["writes"] for rank in second] == [True, False][:ranks]
    assert {rank.events("survived")[0]["group"] for rank in second} == {True}
    first = start("trainer-0")
    job.wait(lambda: len(epochs_of(first[0], 2)) > 2, "the replica to rejoin", first + second, 120)
    num_epochs = finish(job, first + second)
    rows = [row for group in job.groups for row in group.rows()]
    uses = Counter(dict.fromkeys(range(NUM_SAMPLES), 0))
    for epoch in range(num_epochs):  # An epoch that lacks a replica leaves its last samples to the next.
        own = [row for row in rows if row.get("epoch") == epoch]
        before = uses.total()
        uses.update(sample for row in own for sample in row["samples"])
        assert max(uses.values()) - min(uses.values()) <= 1, epoch
        if epoch == 0 or data == "stream":  # That stream has no length, so its epochs end with the data.
            assert min(uses.values()) == max(uses.values()) == epoch + 1
        assert uses.total() - before >= NUM_SAMPLES // 2, epoch


@pytest.mark.extended
def test_a_suspended_replica_continues_in_a_later_epoch(cluster, etcd_url: str) -> None:
    job = begin(cluster, etcd_url, timeout=5)
    groups = first, second = [job.start(f"trainer-{i}", "--data", "distributed") for i in range(2)]
    job.wait(lambda: len(epochs_of(first, 2)) > 1, "both to train", groups, 120)
    first.signal(signal.SIGSTOP)
    job.wait(lambda: len(epochs_of(second, 1)) > 2, "the peer to continue", groups, 120)
    later = max(epochs_of(second, 1))
    first.signal(signal.SIGCONT)
    job.wait(lambda: max(epochs_of(first, 2)) > later + 1, "the replica to return", groups, 120)
    finish(job, groups)
    assert epochs_of(first, 2) == epochs_of(second, 2)
