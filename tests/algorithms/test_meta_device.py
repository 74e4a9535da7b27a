"""A model may be sharded on the meta device, and get its weights afterwards."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import distribute_tensor

import ftkit
from tests.algorithms.hsdp_cases import Net, batch, loss
from tests.algorithms.hsdp_world import World, manager

STEPS = 3


def weights():
    torch.manual_seed(0)
    return Net().state_dict()


def train(place, settings, assigns):
    with torch.device("meta"):
        net = Net()
    mesh = dist.device_mesh.init_device_mesh("cpu", (place.ranks,))
    with manager(settings) as m:
        ftkit.fully_shard(m, net, mesh=mesh)
        empty = net.state_dict()
        shards = {
            name: distribute_tensor(one, mesh, empty[name].placements) for name, one in weights().items()
        }
        if not assigns:
            net.to_empty(device="cpu")
        net.load_state_dict(shards, assign=assigns)
        model, optimizer = ftkit.prepare(m, net, torch.optim.SGD(net.parameters(), 0.1))
        for _ in m.steps(STEPS):
            optimizer.zero_grad()
            loss(model, batch(place.group * place.ranks + place.rank)).backward()
            optimizer.step()
        return {name: one.full_tensor().tolist() for name, one in net.state_dict().items()}


@pytest.mark.slow
def test_two_groups_train_the_model_of_plain_torch(tmp_path, etcd_url):
    net = Net()
    net.load_state_dict(weights())
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for _ in range(STEPS):
        optimizer.zero_grad()
        (sum(loss(net, batch(rank)) for rank in range(4)) / 4).backward()
        optimizer.step()
    world = World(tmp_path, etcd_url, groups=2, ranks=2)
    try:
        for found in (*world.run(train, True), *world.run(train, False)):
            torch.testing.assert_close({k: torch.tensor(v) for k, v in found.items()}, dict(net.state_dict()))
    finally:
        world.close()
