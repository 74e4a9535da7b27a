"""Train a classifier on three workers of Ray Train. If you kill one, the others run its batches.

python examples/ray_train.py results                                # on one machine
python examples/ray_train.py /shared/results --etcd etcd-1:2379     # on a Ray cluster
"""

import argparse
import os

import torch
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer, get_device
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import ftkit
from ftkit.ray import WORKER_ENV, FtkitConfig


def train(config):
    torch.manual_seed(0)
    device = get_device()
    points = torch.randn(1200, 2)
    rings = points.norm(dim=1).mul(1.5).long().clamp(max=2)
    data = TensorDataset(points, rings)
    sampler = DistributedSampler(data, num_replicas=1, rank=0)
    loader = DataLoader(data, batch_size=20, sampler=sampler)
    model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 3)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)

    with ftkit.Manager(planned_world_size=3) as manager:
        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
        for epoch in manager.epochs(config["epochs"]):
            sampler.set_epoch(epoch)
            for batch in loader:
                optimizer.zero_grad()
                for x, y in ftkit.parts(batch):
                    functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
                optimizer.step()
            if manager.writer:
                print(f"epoch {epoch} has ended at step {manager.current_step()}")
        if manager.writer:
            torch.save(model.module.state_dict(), f"{config['folder']}/model.pt")


parser = argparse.ArgumentParser()
parser.add_argument("folder", type=os.path.abspath, help="a folder that all workers share")
parser.add_argument("--etcd", default="embedded")
parser.add_argument("--epochs", type=int, default=500)
parser.add_argument("--gpu", action="store_true")
args = parser.parse_args()

TorchTrainer(
    train,
    train_loop_config={"epochs": args.epochs, "folder": args.folder},
    torch_config=FtkitConfig(etcd=args.etcd, job="rings", checkpoint_dir=f"{args.folder}/checkpoints"),
    scaling_config=ScalingConfig(num_workers=3, use_gpu=args.gpu, resources_per_worker={"CPU": 0.5}),
    run_config=RunConfig(
        storage_path=args.folder,
        failure_config=FailureConfig(max_failures=100),  # By default, the first failure ends the run.
        worker_runtime_env=WORKER_ENV,
    ),
).fit()
