"""Complete programs that a user might write, for the tests of the features that the manual describes."""

CHECKPOINTS = """\
import torch

import ftkit

dataset = torch.linspace(-1, 1, 4096 * 32).reshape(4096, 32)
model = torch.nn.Linear(32, 2)
optimizer = torch.optim.AdamW(model.parameters())
loader = torch.utils.data.DataLoader(dataset, 4, shuffle=True)

with ftkit.Manager(checkpoint_dir="linear-run", checkpoint_every=250, planned_world_size=4) as manager:
    model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
    for epoch in manager.epochs(3):
        for batch in loader:
            optimizer.zero_grad()
            for part in ftkit.parts(batch):
                model(part).square().mean().backward()
            optimizer.step()
    print("finished at step", manager.current_step())
"""

SHARDED_WITHOUT_A_LOADER = """\
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import ftkit

dist.init_process_group("gloo")  # contains only the ranks of this replica group
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
model = torch.nn.Sequential(torch.nn.Linear(32, 256), torch.nn.GELU(), torch.nn.Linear(256, 2))

with ftkit.Manager(min_replicas=2) as manager:
    ftkit.fully_shard(manager, model, units=[model[0], model[2]], mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters())  # create it after sharding
    model, optimizer = ftkit.prepare(manager, model, optimizer)

    for step in manager.steps(1000):
        optimizer.zero_grad()
        model(torch.randn(16, 32)).square().mean().backward()
        ftkit.clip_grad_norm_(manager, model.parameters(), 1.0)
        optimizer.step()

dist.destroy_process_group()
"""

EXPLICIT_WRAPPERS = """\
import torch

import ftkit

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=2)
data = torch.utils.data.TensorDataset(torch.randn(64, 4), torch.randn(64, 1))

with ftkit.Manager(state={"model": model, "optimizer": optimizer}) as manager:
    steps = ftkit.Optimizer(manager, optimizer)
    steps.register_scheduler(schedule, every_step=False)  # ftkit replicates it, but does not step it
    manager.on_commit(lambda step: print("committed", step))
    manager.on_heal(lambda step: print("received the state of step", step))
    loader = ftkit.DataLoader(manager, data, batch_size=8, epochs=2)
    print(len(loader), "batches")
    for inputs, targets in loader:  # begins the step
        optimizer.zero_grad()
        (model(inputs) - targets).square().mean().backward()
        ftkit.average_gradients(manager, model.parameters())
        steps.step()  # votes, and updates if the step is committed
"""

TORCHFT_IMPORT = """\
import os

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from ftkit.torchft import DistributedDataParallel, DistributedSampler, Manager, Optimizer, ProcessGroupGloo

group, groups = int(os.environ["REPLICA_GROUP_ID"]), int(os.environ["NUM_REPLICA_GROUPS"])


def main():
    data = TensorDataset(torch.randn(2000, 8), torch.randint(3, (2000,)))
    sampler = DistributedSampler(data, group, groups, group_rank=0, num_replicas=1)
    batches = DataLoader(data, batch_size=10, sampler=sampler)

    def state_dict():
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    def load_state_dict(state):
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = Manager(ProcessGroupGloo(), load_state_dict, state_dict, 2, replica_id=f"train_{group}")
    model = DistributedDataParallel(manager, nn.Linear(8, 3))
    optimizer = Optimizer(manager, torch.optim.AdamW(model.parameters()))

    while True:
        for inputs, labels in batches:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            if manager.current_step() >= 1000:
                manager.shutdown()
                exit()


main()
"""
