"""Train a classifier for some epochs, validate after each, and keep the best weights.

ddp.py uses torch's DistributedDataParallel. ddp_ported.py is the same script with ftkit:

torchrun --nproc-per-node 2 examples/ddp.py
ftkit launch --groups 2 --checkpoint-dir checkpoints -- examples/ddp_ported.py
"""

import math

import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import ftkit

EPOCHS = 6

torch.manual_seed(0)
points = torch.randn(1200, 2)
rings = points.norm(dim=1).mul(1.5).long().clamp(max=2)
training = TensorDataset(points[200:], rings[200:])
sampler = DistributedSampler(training, num_replicas=1, rank=0)
loader = DataLoader(training, batch_size=32, sampler=sampler)

model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 3))
optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.5)
best = {"loss": math.inf}
manager = ftkit.Manager(state={"best": best}, planned_world_size=2)
model, optimizer, loader, scheduler = ftkit.prepare(manager, model, optimizer, loader, scheduler)

for epoch in manager.epochs(EPOCHS):
    sampler.set_epoch(epoch)
    model.train()
    for batch in loader:
        optimizer.zero_grad()
        for x, y in ftkit.parts(batch):
            functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    scheduler.step()

    model.eval()
    with torch.no_grad():
        loss = functional.cross_entropy(model(points[:200]), rings[:200]).item()
    is_best = loss < best["loss"]
    best["loss"] = min(loss, best["loss"])
    if manager.writer:
        print(f"epoch {epoch}: loss {loss:.4f}, best {best['loss']:.4f}")
        if is_best:
            torch.save(model.module.state_dict(), "best.pt")
