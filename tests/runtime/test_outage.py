"""Tests in which etcd goes down, freezes or loses its data while real replica groups train."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from ftkit.etcd.embedded import EtcdServer
from tests.runtime.cluster import Cluster, Group

MakeCluster = Callable[..., Cluster]


def train_for(c: Cluster, groups: list[Group], seconds: float) -> None:
    """Let the job train for a while, and check that no group exits."""
    until = time.monotonic() + seconds
    c.wait(lambda: time.monotonic() > until, "time to pass", groups)


def failed_steps(groups: list[Group]) -> list[dict]:
    return [r for g in groups for r in g.steps() if not r["ok"]]


@pytest.mark.slow
def test_an_outage_costs_no_step_and_no_pause(cluster: MakeCluster, own_etcd: EtcdServer) -> None:
    """I7: replicas watch membership instead of polling it, so a running quorum does not need etcd."""
    c = cluster(own_etcd.url, lease_ttl=2)
    groups = c.start_all(2)
    quorum = groups[0].commits()[-1]["epoch"]
    own_etcd.kill()
    begun = time.monotonic()
    train_for(c, groups, 4)  # twice the lease
    c.wait(lambda: all(len(g.commits(begun)) > 100 for g in groups), "100 steps without etcd", groups)
    own_etcd.start()
    train_for(c, groups, 5)
    assert {g.commits()[-1]["epoch"] for g in groups} == {quorum}
    assert not failed_steps(groups)
    late = c.start("trainer-2")  # new replicas can still join
    c.wait_together([*groups, late], since=late.started)
    c.check_versions()


@pytest.mark.slow
def test_a_frozen_etcd_that_loses_every_lease_costs_at_most_one_quorum(
    cluster: MakeCluster, own_etcd: EtcdServer
) -> None:
    """I7: all keys vanish at once without proof of death, and the keepers write them again."""
    c = cluster(own_etcd.url, lease_ttl=2)
    groups = c.start_all(3)
    quorum = groups[0].commits()[-1]["epoch"]
    own_etcd.freeze()
    train_for(c, groups, 5)
    own_etcd.thaw()
    train_for(c, groups, 6)
    last = {g.commits()[-1]["epoch"] for g in groups}
    assert max(last) - quorum <= 1
    c.wait_together(groups, since=time.monotonic())
    c.check_versions()


@pytest.mark.slow
def test_the_quorum_is_restored_in_a_wiped_etcd(cluster: MakeCluster, own_etcd: EtcdServer) -> None:
    """I8: the running replicas take precedence over an empty etcd, and a joiner recovers from them."""
    c = cluster(own_etcd.url, lease_ttl=2)
    groups = c.start_all(2)
    own_etcd.wipe()
    own_etcd.start()
    late = c.start("trainer-2")
    c.wait_together([*groups, late], since=late.started)
    assert late.commits(n=3)[0]["step"] > groups[0].commits()[0]["step"] + 5
    assert late.commits()[-1]["epoch"] > 1
    c.check_versions()


@pytest.mark.slow
def test_no_replica_commits_after_a_long_etcd_outage(cluster: MakeCluster, own_etcd: EtcdServer) -> None:
    """I3: after `outage_grace` the replicas may have been replaced. They continue when etcd is back."""
    c = cluster(own_etcd.url, lease_ttl=2, outage_grace=4, takeover_after=8)
    groups = c.start_all(2)
    own_etcd.kill()
    since = time.monotonic()
    # A replica that is fenced between two steps has no step to fail.
    c.wait(lambda: all(g.events("failed_step") + g.events("abort") for g in groups), "the fence", groups, 20)
    fenced = max(g.commits()[-1]["t"] for g in groups)
    assert fenced - since < 4 + 2
    own_etcd.start()
    c.wait_together(groups, since=time.monotonic())
    c.check_versions()
