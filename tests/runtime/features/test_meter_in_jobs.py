"""Tests of step times, stragglers and goodput in real jobs, as `ftkit status` and the events report them."""

from __future__ import annotations

import signal
import time

import pytest

from ftkit.config import Settings
from ftkit.core.model import Policy
from ftkit.dashboard.job import read
from ftkit.dashboard.status import report
from ftkit.dashboard.text import render
from ftkit.etcd.client import Etcd
from ftkit.etcd.settings import etcd_settings
from tests.runtime.cluster import TRAINER

pytestmark = pytest.mark.slow


@pytest.fixture
def etcd(etcd_url):
    with Etcd(etcd_settings(Settings.resolve({}, etcd=etcd_url))) as client:
        yield client


@pytest.fixture
def paced(cluster, etcd_url, etcd, job):
    """Return a factory for clusters of the paced trainer, which have a method `status`."""

    def make(**settings):
        made = cluster(etcd_url, **{"lease_ttl": 30, "stats_interval": 0.5, "min_replicas": 2, **settings})
        made.trainer = TRAINER.with_name("paced_trainer.py")
        made.status = lambda: report(read(etcd, job), Policy(), now=time.monotonic(), wall=time.time())
        return made

    return make


def wait_for_status(c, condition, what):
    found = []
    c.wait(lambda: found.append(c.status()) or condition(found[-1]), what)
    return found[-1]


def straggler_is_shown(status):
    return any(m.straggler for m in status.members) and all(m.compute_s for m in status.members)


RARE = [
    pytest.param(loop, marks=pytest.mark.extended)
    for loop in ("trailing_zero_grad", "own_loader", "accumulation")
]


@pytest.mark.parametrize("loop", ["generator", "local", *RARE])
@pytest.mark.usefixtures("changed_command")
def test_a_slow_loader_shows_as_data_time_and_makes_its_peer_wait(paced, loop):
    """The loader must be slower than a step's collectives, which take tens of ms on a busy machine."""
    c = paced()
    batches = 2 if loop == "accumulation" else 1
    fast = c.start("fast", "--loop", loop, "--compute-ms", 5 / batches)
    c.start("slow", "--loop", loop, "--compute-ms", 5 / batches, "--data-ms", 100 / batches)
    status = wait_for_status(c, straggler_is_shown, "a straggler")
    quick, slow = status.members
    assert (quick.straggler, slow.straggler.cause) == (None, "data")
    assert slow.data_s >= 0.099
    assert slow.data_s > max(slow.compute_s, slow.wait_s)
    assert quick.wait_s > max(quick.compute_s, quick.data_s)
    assert min(quick.compute_s, slow.compute_s) >= 0.005
    assert slow.straggler.cost > 0.3
    assert "straggler: " in render(status)
    c.wait(lambda: fast.events("straggler"), "the event on the other replica")
    assert fast.events("straggler")[0]["detail"]["replica_id"] == "slow"


@pytest.mark.usefixtures("changed_command")
def test_a_group_is_as_slow_as_its_slowest_rank(paced):
    """The delay must exceed the time that a rank waits for a core on a busy machine."""
    c = paced()
    c.start_ranks("fast", "--compute-ms", 5)
    c.start_ranks("slow", "--compute-ms", 5, "--rank-1-ms", 150)
    quick, slow = wait_for_status(c, straggler_is_shown, "a straggler").members
    assert (quick.straggler, slow.straggler.cause) == (None, "compute")
    assert slow.compute_s >= 0.15
    assert quick.wait_s > quick.compute_s


@pytest.mark.usefixtures("changed_command")
def test_the_totals_survive_the_first_member_and_then_all_replicas(paced):
    c = paced()
    first, second = c.start("a", "--save-at", 5), c.start("b")
    before = wait_for_status(
        c, lambda s: s.goodput and s.goodput.lost_s["checkpoints"], "a checkpoint"
    ).goodput
    c.wait(lambda: len(second.commits()) > 12, "the replicas to agree on the totals again")
    first.signal(signal.SIGKILL)
    wait_for_status(c, lambda s: s.goodput.idle_s > 0.5, "the job to be idle")
    first = c.start("a")
    after = wait_for_status(c, lambda s: s.goodput.lost_s["joins"], "the join").goodput
    assert after.lost_s["checkpoints"] == pytest.approx(before.lost_s["checkpoints"], abs=0.01)
    assert after.lost_s["quorum"] > 0
    assert after.productive_s >= before.productive_s
    assert not after.lost_s["repeated"]

    c.wait(lambda: first.commits() and first.commits()[-1]["step"] > 60, "more steps")
    c.end()
    killed_at, reached = time.monotonic(), second.commits()[-1]["step"]
    wait_for_status(c, lambda s: s.state == "empty", "the end of all replicas")
    again = [c.start(name, "--resume-at", 10, "--steps", reached + 10) for name in "ab"]
    last = c.wait_end(again)[0]["goodput"]
    assert last["lost_s"]["repeated"] >= 20 * 0.01
    assert last["lost_s"]["failures"] >= again[0].started - killed_at
    assert last["lost_s"]["checkpoints"] == pytest.approx(before.lost_s["checkpoints"], abs=0.01)
    assert c.status().goodput.productive_s == pytest.approx(last["productive_s"], abs=0.01)


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_the_policy_drains_a_straggler_once_and_keeps_min_replicas(paced):
    c = paced(drain_stragglers=True, expected_replicas=3)
    fast, _, slow = (c.start(name, "--compute-ms", ms) for name, ms in (("a", 10), ("b", 10), ("c", 100)))
    c.wait(lambda: not slow.alive, "the straggler to leave")
    assert slow.process.returncode == 0
    assert [e["detail"]["replica_id"] for e in fast.events("straggler_drained")] == ["c"]
    back = c.start("c", "--compute-ms", 100)
    c.wait(lambda: len(back.commits()) > 150, "the straggler to stay", [back])
    assert len(fast.events("straggler_drained")) == 1
    assert not fast.events("failed_step")


@pytest.mark.extended
@pytest.mark.timing  # On a busy machine, the wait for a core hides a difference of 8 ms.
@pytest.mark.parametrize("seed", [0, 3, 5, 6])
@pytest.mark.parametrize("factor", [1.2, 1.0])
@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_is_a_fifth_slower_is_named_within_50_steps_and_no_other(paced, seed, factor):
    size, start = 2 + seed % 2, 0 if seed % 4 < 2 else 10 + seed
    c, slow = paced(min_replicas=size, stats_interval=1000), seed // 4 % size
    sleeps = ("--compute-ms", 20, "--data-ms", 20, "--jitter", 0.03, "--slow-from", start)
    steps = start + 50 if factor > 1 else 100
    groups = [
        c.start(
            f"t{i}",
            *sleeps,
            "--steps",
            steps,
            "--seed",
            10 * seed + i,
            "--factor",
            factor if i == slow else 1,
        )
        for i in range(size)
    ]
    c.wait_end(groups)
    for group in groups:
        named = [event["detail"]["replica_id"] for event in group.events("straggler")]
        assert named == ([f"t{slow}"] if factor > 1 else [])
