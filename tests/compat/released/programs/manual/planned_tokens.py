import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import ftkit

torch.manual_seed(0)
ids = torch.randint(20, (512, 16))
labels = ((ids + 1) % 20).masked_fill(torch.rand(512, 16) < 0.3, -100)
model = nn.Sequential(nn.Embedding(20, 32), nn.Linear(32, 20))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader = DataLoader(TensorDataset(ids, labels), 4, shuffle=True)
manager = ftkit.Manager(planned_world_size=4)
model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)

for epoch in manager.epochs(2):
    for batch in loader:
        tokens = ftkit.PlannedSum(manager)
        for _, y in ftkit.parts(batch):
            tokens.add((y != -100).sum())
        num_tokens = tokens.total()

        optimizer.zero_grad()
        losses = ftkit.PlannedSum(manager)
        for x, y in ftkit.parts(batch):
            loss = nn.functional.cross_entropy(model(x).mT, y, reduction="sum") / num_tokens
            (loss * manager.planned_world_size).backward()  # The gradients are a mean over the ranks.
            losses.add(loss)
        loss_per_token = losses.total()
        optimizer.step()
        if optimizer.committed and manager.writer:
            print(f"step {manager.current_step()}: {loss_per_token:.4f}")
