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
