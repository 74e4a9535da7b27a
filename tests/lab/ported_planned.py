"""A script with `planned_batch`, dropout and augmentation, whose arguments plant mistakes."""

import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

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
loader = DataLoader(Augmented(), 4, shuffle=True)
manager = ftkit.Manager(planned_batch=True)
model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)

for _ in manager.epochs(3):
    for item in loader:
        optimizer.zero_grad()
        for batch in [item] if has("no-parts") else ftkit.parts(item):
            loss = (model(batch) - batch.sum(1, keepdim=True)).square().mean()
            (loss / manager.num_participants() if has("live-size") else loss).backward()
            if has("clips-in-part"):
                nn.utils.clip_grad_norm_(model.parameters(), 1e9)
        optimizer.step()
