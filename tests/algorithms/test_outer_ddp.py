"""A script may forget to remove torch's DDP, so that it surrounds the prepared model."""

import pytest
import torch
import torch.distributed as dist

import ftkit
from ftkit.algorithms import replica


@pytest.fixture
def own_group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.slow
@pytest.mark.usefixtures("own_group")
@pytest.mark.parametrize("is_noticed", [True, False], ids=["real", "planted bug"])
def test_torchs_ddp_does_not_overwrite_the_average_of_the_replicas(replicas, monkeypatch, is_noticed):
    def run(manager, rank):
        net = torch.nn.Linear(1, 1)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.0))
        if rank == 0:  # The test's threads share the process group.
            model = torch.nn.parallel.DistributedDataParallel(model)
        gradients = []
        for _ in manager.steps(3):
            optimizer.zero_grad()
            model(torch.ones(1, 1) + rank).sum().backward()
            optimizer.step()
            gradients.append(net.weight.grad.item())
        return gradients

    if not is_noticed:
        monkeypatch.setattr(replica, "is_inside_torch_ddp", lambda: False)
    assert (replicas(2, run) == [[1.5] * 3] * 2) == is_noticed
