"""The salvager ends the waits of a failed quorum, wherever the training thread is."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

import ftkit
from ftkit.errors import GroupError
from ftkit.groups.gloo import ProcessGroupGloo
from tests.conftest import wait_until


class AbsentGroup(ProcessGroupGloo):
    """A group that never comes to the rendezvous, as if its member had already left the quorum."""

    def _build(self, attempt):
        attempt.decided.wait()
        raise GroupError("it has not come")


@pytest.mark.slow
def test_a_failure_ends_a_launch_that_waits_for_the_process_group(etcd_url, job):
    """The launch holds the queue's lock. A salvager that first took that lock would stall the whole job."""
    settings = {"etcd": etcd_url, "job": job, "expected_replicas": 2, "lease_ttl": 20}
    settings |= {"timeout": 60, "rendezvous_timeout": 60}
    with (
        ThreadPoolExecutor(2) as threads,
        ftkit.Manager(replica_id="a", state={"counts": {}}, **settings) as waiting,
        ftkit.Manager(AbsentGroup(), replica_id="b", state={"counts": {}}, **settings) as absent,
    ):
        list(threads.map(ftkit.Manager.start_step, (waiting, absent)))
        step = waiting._engine.step
        reduced = threads.submit(lambda: waiting.allreduce(torch.ones(4)).wait())
        wait_until(lambda: step.collectives.num_started, 30, "the launch")
        step.fail(GroupError("a peer has closed its connection for votes"))
        assert not reduced.result(timeout=20)
