import torch
from ftkit import DataLoader, DiLoCo, Manager

dataset = torch.randn(4096, 32)
model = torch.nn.Linear(32, 2)
optimizer = torch.optim.AdamW(model.parameters())

with Manager() as manager, DiLoCo(manager, model, optimizer, sync_every=100) as local:
    for batch in DataLoader(manager, dataset, 16, epochs=3):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()  # no communication, except for a round after every 100th step
    with local.global_parameters():
        torch.save(model.state_dict(), "model.pt")
