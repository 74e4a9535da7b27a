import torch
from torch.utils.data import DataLoader
from torch.utils.tensorboard import SummaryWriter

import ftkit

EPOCHS, MICRO_BATCHES = 3, 4
loader = DataLoader(torch.linspace(-1, 1, 480).unsqueeze(1), 8, shuffle=True)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
sums = {"loss": 0.0}
manager = ftkit.Manager(state={"sums": sums}, planned_world_size=2)
model, optimizer, loader = ftkit.prepare(manager, model, optimizer, loader)
board = manager.writer.only(SummaryWriter, "runs/first")

for epoch in manager.epochs(EPOCHS):
    sums["loss"] = 0.0
    for index, batch in ftkit.enumerate(loader, 1):
        is_last = index % MICRO_BATCHES == 0 or index == len(loader)
        model.require_backward_grad_sync = is_last
        losses = ftkit.PlannedSum(manager)
        for x in ftkit.parts(batch):
            loss = (model(x) - x).square().mean()
            (loss / MICRO_BATCHES).backward()
            losses.add(loss)
        sums["loss"] += losses.total() / manager.planned_world_size  # before the step
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
    board.add_scalar("loss", sums["loss"] / len(loader), epoch)
    board.flush()
