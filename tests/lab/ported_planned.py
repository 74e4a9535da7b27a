"""A script with `planned_batch`, dropout and augmentation, whose arguments plant mistakes."""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

import ftkit

has = set(sys.argv[1:]).__contains__
torch.manual_seed(0)
points = torch.randn(48, 5)


class Augmented(Dataset):
    def __len__(self):
        return len(points)

    def __getitem__(self, index):
        return points[index] + 0.1 * torch.randn(5)


model = nn.Sequential(nn.Linear(5, 12), nn.Dropout(0.3), nn.Linear(12, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
batch_size = 8 // int(os.getenv("WORLD_SIZE", "1")) if has("variable") else 4
mean = 1.0
if has("original"):
    torch.distributed.init_process_group("gloo")
    loader = DataLoader(Augmented(), batch_size, sampler=DistributedSampler(points))
    model, epochs = nn.parallel.DistributedDataParallel(model), range
else:
    loader = DataLoader(Augmented(), batch_size, sampler=DistributedSampler(points, 1, 0))
    manager = ftkit.Manager(**{"planned_world_size": 6} if has("large-plan") else {"planned_batch": True})
    model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
    epochs = manager.epochs

for _ in epochs(3):
    for item in loader:
        optimizer.zero_grad()
        for batch in [item] if has("no-parts") else ftkit.parts(item):
            loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
            if has("running-mean") and loss.isfinite():  # The job itself refuses an unconditional sum.
                mean = 0.9 * mean + 0.1 * loss.item()
                loss = loss / mean
            if has("mapped"):
                torch.vmap(model.module[0])(batch)
            (loss / manager.num_participants() if has("live-size") else loss).backward()
            if has("clips-in-part"):
                nn.utils.clip_grad_norm_(model.parameters(), 1e9)
        optimizer.step()
