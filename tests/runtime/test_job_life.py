"""The start and the end of a job, and replicas that come back, with real managers over a real etcd."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import ftkit
from ftkit.config import Settings
from ftkit.dashboard.job import read
from ftkit.dashboard.status import report
from ftkit.etcd.client import Etcd, EtcdSettings

pytestmark = pytest.mark.usefixtures("fork_server")

WAIT_S = 60


@pytest.fixture
def make(etcd_url, job):
    def new(name, **settings):
        options = {"etcd": etcd_url, "job": job, "handle_sigterm": False, "lease_ttl": 30, **settings}
        return ftkit.Manager(replica_id=name, rehearse=True, **options)

    return new


@pytest.fixture
def pool():
    with ThreadPoolExecutor(3) as threads:
        yield threads


@pytest.fixture
def look(etcd_url, job):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        yield lambda: read(etcd, job)


class Loop:
    def __init__(self, manager):
        self.model = nn.Sequential(nn.Linear(3, 3))
        self.ddp = ftkit.DistributedDataParallel(manager, self.model)
        self.optimizer = ftkit.Optimizer(manager, torch.optim.SGD(self.model.parameters(), lr=0.01))
        manager.register_state({"model": self.model, "optimizer": self.optimizer})

    def step(self):
        self.optimizer.zero_grad()
        self.ddp(torch.ones(2, 3)).square().mean().backward()
        self.optimizer.step()


def test_the_first_quorum_waits_for_the_expected_replicas_and_status_says_so(make, pool, look):
    def first_members(name):
        with make(name, expected_replicas=2) as manager:
            manager.join()
            return manager.members(), manager.quorum_id

    early, policy = pool.submit(first_members, "a"), Settings.resolve({}).policy()
    while "1 of 2 expected replicas are ready" not in report(look(), policy, now=0, wall=0).reason:
        assert not early.done(), early.result()
        time.sleep(0.02)
    assert first_members("b") == early.result(WAIT_S) == (("a", "b"), 1)


def test_training_starts_without_an_expected_replica_that_never_comes(make, look):
    with make("a", expected_replicas=2, join_timeout=0.5) as manager:
        Loop(manager).step()
        assert (manager.members(), manager.current_step(), manager.planned_replicas()) == (("a",), 1, 2)
        assert "only 1 of 2 expected" in look().quorum.reason


def test_replicas_with_different_settings_size_their_epochs_alike(make, pool, caplog):
    with make("a", expected_replicas=3) as a, make("b", expected_replicas=2) as b, make("by-hand") as c:
        sizes = set(pool.map(ftkit.Manager.planned_replicas, (a, b)))
        assert sizes in ({2}, {3})
        assert {c.planned_replicas()} == sizes
    assert caplog.text.count("set expected_replicas to the same value") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("joiner", "endless"),
    [("z", False), ("a", False), ("z", True)],
    ids=["another replica writes checkpoints", "it writes checkpoints", "its loop never ends"],
)
def test_a_rejoined_replica_commits_no_step_after_the_job_has_finished(
    make, pool, look, caplog, joiner, endless
):
    """The joiner enters an inner loop at its top, so that it is still in that loop when the job ends."""
    trains, last = threading.Event(), []

    def survivor():
        with make("m") as manager:
            loop = Loop(manager)
            while not last or manager.current_step() < last[0]:
                loop.step()
                trains.set()
                if manager.num_participants() == 2 and not last:
                    last.append(manager.current_step() + 2)
        return manager.current_step(), loop.model[0].weight.tolist()

    other = pool.submit(survivor)
    assert trains.wait(WAIT_S)
    with make(joiner, max_retries=2) as manager:
        loop = Loop(manager)
        for _ in range(1000 if endless else 5):
            loop.step()
    assert (manager.current_step(), loop.model[0].weight.tolist()) == other.result(WAIT_S)
    assert look().finished.version.step == last[0]
    assert caplog.text.count("another replica has finished the job") == 1


@pytest.mark.slow
def test_a_replica_with_more_data_trains_on_after_the_others_have_finished(replicas):
    def run(manager, i):
        loop = Loop(manager)
        while manager.current_step() < 3 + 2 * i:
            loop.step()
        return manager.current_step()

    assert replicas(2, run, min_replicas=1, expected_replicas=2, lease_ttl=30) == [3, 5]


@pytest.mark.slow
def test_a_checkpoint_of_the_current_version_does_not_replace_the_heal(make, pool):
    """The survivor waits for a second replica, so its version stays that of the checkpoint."""
    checkpoint, has_left = {}, threading.Event()

    def survivor():
        with make("a", min_replicas=2) as manager:
            loop = Loop(manager)
            loop.step()
            prune.l1_unstructured(loop.model[0], "weight", 0.5)  # the checkpoint lacks this
            assert has_left.wait(WAIT_S)
            while manager.current_step() < 3:
                loop.step()
        return loop.model.state_dict()

    other = pool.submit(survivor)
    with make("b", min_replicas=2) as manager:
        loop = Loop(manager)
        loop.step()
        checkpoint.update(manager=manager.state_dict(), model=loop.model.state_dict())
    has_left.set()
    with make("c", min_replicas=2) as manager:
        loop, healed = Loop(manager), []
        manager.load_state_dict(checkpoint["manager"])
        loop.model.load_state_dict(checkpoint["model"])
        manager.on_heal(lambda: healed.append(manager.current_step()))
        while manager.current_step() < 3:
            loop.step()
    assert healed[0] == 1
    torch.testing.assert_close(loop.model.state_dict(), other.result(WAIT_S), rtol=0, atol=0)
