"""The ranks of a replica group never train separate copies of an unsharded model without a message."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import os, sys
import torch, torch.distributed as dist
import ftkit

flags, rank = set(sys.argv), int(os.environ["RANK"])
if "connected" in flags:
    dist.init_process_group("gloo")
torch.manual_seed(rank if "unseeded" in flags else 0)
model = torch.nn.Linear(4, 2 + rank * ("stages" in flags))
inner = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(1 + rank)
net = torch.nn.parallel.DistributedDataParallel(model) if "ddp-inside" in flags else model

def backward(step):
    (net(torch.randn(8, 4)).square().mean() * (step >= 5 or "warm-up" not in flags)).backward()

with ftkit.Manager(state={"model": model, "optimizer": inner}) as manager:
    if "local" in flags:
        with ftkit.LocalSGD(manager, model, inner, sync_every=2):
            for step in range(40):
                inner.zero_grad()
                backward(step)
                inner.step()
    else:
        if "replicate" in flags:
            ftkit.replicate(manager, model)
        elif "ddp-inside" not in flags:
            net = ftkit.DistributedDataParallel(manager, model)
        optimizer = ftkit.Optimizer(manager, inner)
        while manager.current_step() < 20:
            optimizer.zero_grad()
            backward(manager.current_step())
            if "ddp-inside" in flags:
                ftkit.average_gradients(manager, model.parameters())
            optimizer.step()
"""
MESSAGE = "EACH RANK TRAINS ITS OWN MODEL"


@pytest.fixture
def train(cluster, etcd_url):
    def run(*flags):
        c = cluster(etcd_url)
        c.train_with(SCRIPT)
        ranks = c.start_ranks("trainer-0", *flags)
        return [rank.process.wait(60) for rank in ranks], ranks[0].stderr()

    return run


@pytest.mark.parametrize("flags", ["connected unseeded", "connected replicate warm-up"])
def test_a_script_that_may_shard_by_hand_keeps_its_weights_and_gets_one_warning(train, flags):
    codes, log = train(*flags.split())
    assert codes == [0, 0], log
    assert log.count(MESSAGE) == 1


@pytest.mark.parametrize("flags", ["connected ddp-inside", "connected ddp-inside local", "stages"])
def test_ranks_that_stay_equal_or_hold_different_parts_get_no_warning(train, flags):
    codes, log = train(*flags.split())
    assert codes == [0, 0], log
    assert MESSAGE not in log


NESTED = """
import sys
import torch, torch.distributed as dist
import ftkit

dist.init_process_group("gloo")
torch.manual_seed(0)
model, rows = torch.nn.Linear(4, 2), torch.randn(4, 4)
expected = torch.autograd.grad(model(rows).square().mean(), model.weight)[0]
inner = torch.optim.SGD(model.parameters(), lr=0.0)
declared = {"replicated_ranks": False} if "declared" in sys.argv else {}
with ftkit.Manager(state={"model": model, "optimizer": inner}, **declared) as manager:
    net = ftkit.DistributedDataParallel(manager, torch.nn.parallel.DistributedDataParallel(model))
    optimizer = ftkit.Optimizer(manager, inner)
    for _ in ftkit.DataLoader(manager, range(6), 1, epochs=1):
        optimizer.zero_grad()
        net(rows[2 * manager.participating_rank() + dist.get_rank()]).square().mean().backward()
        torch.testing.assert_close(model.weight.grad, expected)
        optimizer.step()
"""


@pytest.mark.parametrize(("flag", "code"), [("declared", 0), ("undeclared", 2)])
def test_torchs_ddp_inside_the_wrapper_averages_first_and_equal_samples_must_be_declared(
    cluster, etcd_url, flag, code
):
    c = cluster(etcd_url, min_replicas=2)
    c.train_with(NESTED)
    ranks = [rank for name in ("trainer-0", "trainer-1") for rank in c.start_ranks(name, flag)]
    assert [rank.process.wait(90) for rank in ranks] == [code] * 4, ranks[0].stderr()
    assert ("ALL TRAIN ON THE SAME SAMPLES" in ranks[0].stderr()) == bool(code)


def test_ranks_that_train_apart_stop_a_job_of_several_replicas(cluster, etcd_url):
    c = cluster(etcd_url, min_replicas=2)
    c.train_with(SCRIPT.replace("1 + rank", "1 + rank + 2 * int(os.environ['FTKIT_REPLICA_ID'][-1])"))
    ranks = [
        one for name in ("trainer-0", "trainer-1") for one in c.start_ranks(name, "connected", "unseeded")
    ]
    assert [rank.process.wait(90) for rank in ranks] == [2] * 4, ranks[0].stderr()
    assert all(MESSAGE in rank.stderr() for rank in ranks)
