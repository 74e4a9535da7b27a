"""Unsharded replicas keep training while NCCL initializes the communicator of a planned quorum."""

from __future__ import annotations

import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.emulator.control import emulated, inject
from tests.runtime.cluster import Cluster, Group, longest_gap

pytestmark = [pytest.mark.gpu, pytest.mark.slow, emulated, pytest.mark.timeout(240)]

INIT_S = 3.0


@pytest.fixture
def job_of_two(cluster: Callable[..., Cluster], etcd_url: str) -> Cluster:
    made = cluster(etcd_url, expected_replicas=2)
    made.trainer = Path(__file__).parents[1] / "gpu_trainer.py"
    made.env["EMULATED_NCCL_INIT_MS"] = str(int(INIT_S * 1000))
    made.start_all(2)
    return made


def check_no_wait_for_init(job: Cluster, members: list[Group], since: float, size: int) -> None:
    """Wait until `members` train in a quorum of `size`, and check their steps from `since` on."""
    job.wait(lambda: all(len(g.commits(since, size)) >= 5 for g in members), "the next quorum", members)
    for member in members:
        assert all(row["ok"] for row in member.steps(since))
        assert not [event for event in member.events("abort") if event["at"] > since]
        gap = longest_gap(member.commits(), since, member.commits()[-1]["t"])
        print(f"{member.replica_id}: the longest step took {gap:.2f} s")
        assert gap < INIT_S


def test_the_members_do_not_wait_for_nccl_when_a_replica_joins_or_leaves(job_of_two: Cluster) -> None:
    job, members = job_of_two, job_of_two.groups[:2]
    joiner = job.start("trainer-2")
    check_no_wait_for_init(job, members, joiner.started, 3)
    check_no_wait_for_init(job, [members[1], joiner], members[0].signal(signal.SIGTERM), 2)
    assert members[0].process.wait(30) == 0
    job.check_versions()


@pytest.mark.parametrize("fault", ["die-while-forming", "die-while-initializing"])
def test_a_joiner_that_dies_during_the_initialization_does_not_disturb_the_members(
    job_of_two: Cluster, fault: str
) -> None:
    """Torch cannot cancel the members' initialization, which therefore remains while they train."""
    job, members = job_of_two, job_of_two.groups[:2]
    doomed = job.start("trainer-2")
    inject(fault, doomed.process.pid)
    job.wait(lambda: not doomed.alive, "the joiner to die", members)
    assert doomed.process.returncode == 9
    job.start("trainer-2")
    check_no_wait_for_init(job, members, doomed.started, 3)
    job.check_versions()


def test_a_replica_with_a_deadline_does_not_wait_for_its_peers_nccl(cluster, etcd_url: str) -> None:
    """Its machine would vanish first, and the peers would suffer an unannounced death."""
    job = cluster(etcd_url, expected_replicas=3, sigterm_notice=8)
    job.trainer = Path(__file__).parents[1] / "gpu_trainer.py"
    job.env["EMULATED_NCCL_INIT_MS"] = "9000"
    leaver, *others = job.start_all(3)
    noticed_at = leaver.signal(signal.SIGTERM)
    assert leaver.process.wait(60) == 0
    assert leaver.commits()[-1]["t"] < noticed_at + 8
    job.wait_together(others, since=noticed_at)
