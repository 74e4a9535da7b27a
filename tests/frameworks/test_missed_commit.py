"""A replica misses the last commit of an epoch or of the job, with real etcd and keepers (I21)."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(400)


def start(cluster, etcd_url, *args, replicas=3, ranks=1, **settings):
    job = cluster(etcd_url, lease_ttl=30, expected_replicas=replicas, digest_every=1, **settings)
    job.trainer = Path(__file__).with_name("missed_commit_script.py")
    for number in range(replicas):
        if ranks == 1:
            job.start(f"trainer-{number}", *args)
        else:
            job.start_ranks(f"trainer-{number}", *args, ranks=ranks)
    return job


def check(job, tails, *, saves=(2, 4, 6), replicas=3):
    """`tails` has the numbers of the replicas that must run each epoch's tail together."""
    results = job.wait_end(job.groups, timeout=300)
    means = [sum(numbers) / len(numbers) for numbers in tails]
    for group, result in zip(job.groups, results, strict=True):
        log, own = group.stderr(), int(group.replica_id[-1])
        votes = [(row["step"], row["replicas"]) for row in group.events("vote")]
        assert votes == [(step, replicas) for step in range(1, 7)], log
        expected = [
            (epoch, means[epoch], numbers[0]) for epoch, numbers in enumerate(tails) if own in numbers
        ]
        assert [(row["epoch"], row["mean"], row["first"]) for row in group.events("tail")] == expected, log
        assert result["rate"] == pytest.approx(0.1 / math.prod(2 + mean for mean in means))
        assert result == results[0]
        assert not any(word in log for word in ("hangs: ", "diverged", "is replaced")), log
    assert sorted(row["step"] for group in job.groups for row in group.events("save")) == list(saves)


@pytest.mark.slow
@pytest.mark.parametrize("front", ["lightning", "hugging_face"])
def test_the_peers_of_a_trainer_that_misses_a_commit_share_their_tail_and_stop_together(
    cluster, etcd_url, front
):
    job = start(cluster, etcd_url, front, "--stop", "--miss", 2, 6, min_replicas=3)
    check(job, [(1, 2), (0, 1, 2), (1, 2)])


@pytest.mark.slow
@pytest.mark.parametrize("front", ["own_loop", "logging_loop"])
def test_an_own_loop_that_misses_a_commit_runs_the_tail_with_its_peers(cluster, etcd_url, front):
    check(start(cluster, etcd_url, front, "--miss", 2, 6), [(0, 1, 2)] * 3, saves=())


@pytest.mark.extended
@pytest.mark.parametrize(("front", "first"), [("lightning", (1, 2)), ("own_loop", (0, 1, 2))])
def test_a_tail_may_outlast_the_timeouts(cluster, etcd_url, front, first):
    is_trainer = front == "lightning"
    args = front, "--miss", 2, "--before", 25, "--after", 25 * is_trainer
    job = start(cluster, etcd_url, *args, timeout=15, heal_timeout=15, hang_grace=1)
    check(job, [first, (0, 1, 2), (0, 1, 2)], saves=(2, 4, 6) * is_trainer)


@pytest.mark.extended
@pytest.mark.parametrize(("front", "tail"), [("lightning", (1,)), ("logging_loop", (0, 1))])
def test_one_of_two_ranks_may_miss_the_commit(cluster, etcd_url, front, tail):
    job = start(cluster, etcd_url, front, "--miss", 2, 6, replicas=2, ranks=2)
    check(job, [tail, (0, 1), tail], saves=(2, 4, 6) * (front == "lightning"), replicas=2)


@pytest.mark.slow
def test_a_deferred_replica_repeats_the_step_if_its_only_source_dies(cluster, etcd_url):
    job = start(cluster, etcd_url, "hugging_face", "--die", "--miss", 2, replicas=2)
    survivor = job.groups[0]
    job.wait_end([survivor], timeout=300)
    assert [row["step"] for row in survivor.events("vote")] == [1, 2, 2, 3, 4, 5, 6]
    assert [row["epoch"] for row in survivor.events("tail")] == [0, 1, 2]
