"""What a fixed global batch keeps equal when the number of replicas changes, and what it does not."""

import pytest
import torch

from tests.runtime.cluster import Cluster

SCRIPT = """
import json
import torch
from torch import nn
import ftkit

torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
points = torch.randn(96, 4)


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return len(points)

    def __getitem__(self, index):
        own = torch.Generator().manual_seed(index)
        noise = {"augmentation": torch.randn(4), "seeded augmentation": torch.randn(4, generator=own)}
        return points[index], noise


class Branches(nn.Module):
    '''Each kind of layer or input has its own weights, so one job tries them all.'''

    def __init__(self):
        super().__init__()
        layers = {"dropout": nn.Dropout(), "BatchNorm": nn.BatchNorm1d(8), "LayerNorm": nn.LayerNorm(8)}
        layers |= {name: nn.Tanh() for name in ("augmentation", "seeded augmentation")}
        self.nets = nn.ModuleDict(
            {name: nn.Sequential(nn.Linear(4, 8), layer, nn.Linear(8, 1)) for name, layer in layers.items()}
        )

    def forward(self, x, noise):
        outputs = [net(x + noise.get(name, 0)) for name, net in self.nets.items()]
        return sum((output - x[:, :1].sin()).square().mean() for output in outputs)


branches = Branches()
with ftkit.Manager() as manager:
    model, optimizer = ftkit.prepare(manager, branches, torch.optim.SGD(branches.parameters(), lr=0.05))
    manager.seed(1)
    loader = ftkit.DataLoader(manager, Samples(), 4, global_batch_size=12, epochs=1)
    for batches in loader:
        optimizer.zero_grad()
        for x, noise in batches:
            (model(x, noise) * loader.loss_scale).backward()
        optimizer.step()
    weights = {name: net[0].weight.tolist() for name, net in branches.nets.items()}
    print(json.dumps({"weights": weights, "steps": manager.current_step()}), flush=True)
"""


def train(folder, etcd_url, job, replicas):
    folder.mkdir()
    cluster = Cluster(folder, etcd_url, f"{job}-{replicas}", min_replicas=replicas)
    try:
        cluster.train_with(SCRIPT)
        groups = [cluster.start(f"r{index}") for index in range(replicas)]
        for group in groups:
            assert group.process.wait(100) == 0, group.stderr()
    finally:
        cluster.end()
    (row,) = groups[0].rows()
    assert row["steps"] == 8
    return {name: torch.tensor(weight, dtype=torch.float64) for name, weight in row["weights"].items()}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(240)
def test_the_number_of_replicas_changes_only_what_is_random_or_depends_on_the_batch(tmp_path, etcd_url, job):
    """docs/without-a-plan.md promises equal weights only without these."""
    one, two = (train(tmp_path / str(replicas), etcd_url, job, replicas) for replicas in (1, 2))
    gaps = {name: (one[name] - two[name]).abs().max().item() for name in one}
    assert {name for name, gap in gaps.items() if gap < 1e-12} == {"LayerNorm", "seeded augmentation"}
    assert {name for name, gap in gaps.items() if gap > 1e-4} == {"dropout", "augmentation", "BatchNorm"}
