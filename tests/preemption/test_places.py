"""Replicas that leave at the same step, but at different places of their loops, do not mix their states."""

import pytest

from tests.runtime.cluster import Cluster
from tests.support.preemptions import Case, Hosts

SCRIPT = """
import signal, sys, time, torch, ftkit

def stop(replica):
    if manager.replica_id == replica and "stop" in sys.argv:
        signal.raise_signal(signal.SIGTERM)
        time.sleep(3)

net = torch.nn.Sequential(*(torch.nn.Linear(64, 64) for _ in range(4)))
for weight in net.parameters():
    weight.data.zero_()
with ftkit.Manager() as manager:
    parts = net, torch.optim.SGD(net.parameters(), lr=0), torch.utils.data.DataLoader(torch.ones(4, 64))
    model, optimizer, loader = ftkit.prepare(manager, *parts)
    for epoch in manager.epochs(2):
        for weight in net.parameters():
            weight.data += 1
        if epoch:
            stop("trainer-1")
        for batch in loader:
            optimizer.zero_grad()
            model(batch).sum().backward()
            optimizer.step()
        stop("trainer-0")
assert all(weight.eq(2).all() for weight in net.parameters()), "each head has had one effect"
"""


@pytest.mark.slow
@pytest.mark.usefixtures("changed_command")
def test_a_head_that_only_one_replica_has_run_has_one_effect(tmp_path, etcd_url, job):
    hosts = Hosts(Cluster(tmp_path, etcd_url, job), etcd_url, Case())
    hosts.cluster.train_with(SCRIPT)
    try:
        hosts.expect_exit(hosts.boot(0, "stop") + hosts.boot(1, "stop"))
        assert hosts.steps()
        hosts.expect_exit(hosts.boot(0) + hosts.boot(1))
    finally:
        hosts.kill(hosts.cluster.groups)
