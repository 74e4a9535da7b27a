import torch
from torch.utils.data import DataLoader, DistributedSampler
import ftkit

torch.manual_seed(0)
data = torch.linspace(-1, 1, 1600).unsqueeze(1)
sampler = DistributedSampler(data, num_replicas=1, rank=0)
loader = DataLoader(data, 16, sampler=sampler)
model = torch.nn.Linear(1, 2)
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 10)
progress = {"samples": 0}
manager = ftkit.Manager(state={"progress": progress}, planned_world_size=6)
model, optimizer, loader, scheduler = ftkit.prepare(manager, model, optimizer, loader, scheduler)

for epoch in manager.epochs(100):
    sampler.set_epoch(epoch)
    for batch in loader:
        optimizer.zero_grad()
        for part in ftkit.parts(batch):
            model(part).square().mean().backward()
        optimizer.step()
    scheduler.step()
    progress["samples"] += len(data)
