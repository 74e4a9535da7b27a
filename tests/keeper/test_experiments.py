"""A keeper compares its replica with the job through a real etcd."""

from types import SimpleNamespace

import pytest

from ftkit.core.experiment import Experiment
from ftkit.core.model import Finished
from ftkit.errors import JobMismatch
from ftkit.etcd.client import Etcd
from ftkit.etcd.keys import JobKeys, Stats, encode
from ftkit.etcd.settings import EtcdSettings
from ftkit.keeper.experiments import Experiments


class Job:
    """The keys of a job, and the writes that its keepers would make."""

    def __init__(self, etcd, name):
        self.etcd, self.keys, self.leases = etcd, JobKeys(name), []

    def start(self, name, rate, *, registers=True, **more):
        self.leases.append(lease := self.etcd.grant(60))
        own = Experiment(replica_id=name, options={"lr": rate}, **more)
        experiments = Experiments(self.etcd, self.keys, own, SimpleNamespace(id=lease))
        if reason := experiments.compare():
            return reason
        if registers:
            self.etcd.txn([], [experiments.write])
            self.etcd.put(self.keys.member_of(name), b"{}", lease)
        return experiments

    def finish(self, by):
        self.end = Finished(version=(1, len(self.leases)), by=by)
        self.etcd.put(self.keys.finished, encode(self.end))
        self.leave()

    def leave(self):
        while self.leases:
            self.etcd.revoke(self.leases.pop())

    def is_late(self, name, rate, **more):
        seen = SimpleNamespace(finished=self.end, departed={}, quorum=None, entry=lambda name: None)
        refusal = self.start(name, rate, **more).refusal_to_exit(seen)
        self.leave()
        return refusal is None


@pytest.fixture
def keys(etcd_url, job):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        yield Job(etcd, job)


@pytest.mark.parametrize("registers", [False, True])
def test_a_second_experiment_is_refused_even_if_both_start_at_once(keys, registers):
    keys.start("a", "0.1", registers=registers)
    for _ in range(2):  # The refused start must not count as a member's earlier start.
        with pytest.raises(JobMismatch, match=r"lr is 0\.2 here, and 0\.1 in a"):
            keys.start("b", "0.2")
    keys.leave()
    keys.start("b", "0.2")


def test_a_member_that_returns_with_another_rate_needs_the_flag_unless_its_launcher_has_restarted_it(keys):
    keys.start("a", "0.1")
    keys.start("b", "0.1", launch="1")
    keys.etcd.revoke(keys.leases.pop())
    with pytest.raises(JobMismatch, match=r"lr is 0\.2 here.* --accept-changes"):
        keys.start("b", "0.2", launch="2")
    keys.start("b", "0.2", launch="1")
    keys.start("c", "0.3", accepts_changes=True, tuning="t")


def test_a_second_array_cannot_take_the_name_of_a_queued_task(keys):
    first = {"run_id": "slurm-1", "is_named": True, "facts": {"the argument --data": "books"}}
    other = {"run_id": "slurm-2", "is_named": True, "facts": {"the argument --data": "code"}}
    keys.start("a", "0.1", **first)
    keys.start("b", "0.1", **first)
    keys.etcd.revoke(keys.leases.pop())
    for run in ({}, {"run_id": "slurm-1", "has_given_run": True}):
        with pytest.raises(JobMismatch, match=r"the argument --data.* --accept-changes.*config="):
            keys.start("b", "0.1", **other | run)
    keys.start("b", "0.1", **first)


def test_another_run_waits_only_if_all_members_are_leaving(keys):
    other = {"run_id": "slurm-2", "is_named": True}
    for name in "ab":
        keys.start(name, "0.1", run_id="slurm-1", is_named=True)
    for name in "ab":
        with pytest.raises(JobMismatch):
            keys.start("a", "0.2", **other)
        keys.etcd.put(keys.keys.stats_of(name), encode(Stats(replica_id=name, is_leaving=True)))
    assert "which are leaving" in keys.start("a", "0.2", **other)
    keys.leave()
    assert keys.start("a", "0.2", **other).write


def test_a_new_run_is_refused_each_time_and_a_crashed_member_still_exits(keys):
    keys.start("a", "0.1", is_named=True)
    keys.start("b", "0.1", is_named=True)
    keys.finish(by="a")
    assert [keys.is_late(name, "0.2", is_named=True) for name in "aacc"] == [False] * 4
    assert [keys.is_late(name, "0.1", is_named=True, has_named_job=True) for name in "abc"] == [True] * 3
    assert [keys.is_late(name, "0.1") for name in "abc"] == [False, True, False]


def test_an_earlier_end_does_not_count_against_a_replica_of_the_next_run(keys):
    keys.start("a", "0.1")
    keys.finish(by="a")
    experiments = keys.start("a", "0.2")
    later = Finished(version=(2, 9), by="b")
    assert experiments.refusal_to_exit(SimpleNamespace(finished=later)) is None
