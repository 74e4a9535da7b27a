"""Tests of replica processes that send their gradients over a fake NCCL with realistic timing."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.runtime.cluster import Cluster


@pytest.fixture
def nccl(cluster: Callable[..., Cluster], etcd_url: str, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return a cluster whose all-reduces take longer on the device than one polling interval."""
    monkeypatch.setenv("KERNEL_S", "0.03")
    made = cluster(etcd_url)
    made.trainer = Path(__file__).with_name("nccl_trainer.py")
    return made


@pytest.mark.slow
def test_replicas_commit_equal_steps(nccl: Cluster) -> None:
    """Waiting for an all-reduce must not disturb it before it has finished on the device."""
    groups = nccl.start_all(2)
    nccl.check_versions()
    assert all(row["ok"] for g in groups for row in g.steps())


@pytest.mark.parametrize("how", ["backward", pytest.param("anywhere", marks=pytest.mark.extended)])
@pytest.mark.slow
def test_a_killed_replica_costs_no_step_and_comes_back(nccl: Cluster, how: str) -> None:
    """NCCL does not report a dead peer, so the survivors' kernels are aborted and launched again."""
    groups = nccl.start_all(3)
    since = groups[-1].signal(signal.SIGUSR2 if how == "backward" else signal.SIGKILL)
    nccl.wait(lambda: all(len(g.commits(since, 2)) >= 3 for g in groups[:2]), "the survivors", groups[:2])
    groups[-1] = nccl.start(groups[-1].replica_id)
    nccl.wait_together(groups, commits=3, since=groups[-1].started)
    nccl.check_versions()
