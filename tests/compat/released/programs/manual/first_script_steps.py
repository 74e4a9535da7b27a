import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import ftkit

STEPS, PLAN = 300, 4
torch.manual_seed(0)
data = torch.randn(5000, 8)
model = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 1))
optimizer = torch.optim.AdamW(model.parameters())
scaler = torch.amp.GradScaler("cpu")
best = {"loss": float("inf")}


def get_batch():
    return data[torch.randint(500, len(data), (32,))]  # The first 500 rows are for validation.


def loss_of(x):
    return (model(x) - x.square().mean(1, keepdim=True)).square().mean()


class RandomBatches(Dataset):
    def __len__(self):
        return STEPS * PLAN

    def __getitem__(self, index):
        return get_batch()


loader = DataLoader(RandomBatches(), batch_size=None)
manager = ftkit.Manager(state={"best": best}, planned_world_size=PLAN, checkpoint_dir="checkpoints-steps")
model, optimizer, scaler, loader = ftkit.prepare(manager, model, optimizer, scaler, loader)
batches = iter(loader)

for step in manager.steps(STEPS):
    for group in optimizer.param_groups:
        group["lr"] = 0.02 * (1 - step / STEPS)

    if step % 50 == 0:
        with torch.no_grad():
            loss = manager.average_metrics({"loss": loss_of(data[:500])})["loss"]
        best["loss"] = min(loss, best["loss"])
        if manager.writer:
            print(f"step {step}: best loss {best['loss']:.4f}")

    for x in ftkit.parts(next(batches)):
        scaler.scale(loss_of(x)).backward()
    scaler.unscale_(optimizer)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
