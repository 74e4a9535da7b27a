"""An unsharded trainer on a GPU that prints the same JSON lines as trainer.py."""

from __future__ import annotations

import os
import time
from contextlib import suppress

import torch
from trainer import digest, say

import ftkit

os.environ["NCCL_HOSTID"] = os.environ["FTKIT_REPLICA_ID"]  # NCCL refuses two ranks on one GPU of one host
torch.set_num_threads(1)
model = torch.nn.Sequential(torch.nn.Linear(8, 80), torch.nn.Linear(80, 4)).cuda()
inner = torch.optim.SGD(model.parameters(), lr=1e-3)
with suppress(ftkit.Left), ftkit.Manager(state={"model": model, "optimizer": inner}) as manager:
    manager.on_event(lambda event: say(event=event.kind, at=event.monotonic))
    net, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
    while True:
        optimizer.zero_grad()
        time.sleep(0.05)
        net(torch.rand(4, 8).cuda()).square().mean().backward()
        optimizer.step()
        say(
            t=time.monotonic(),
            ok=optimizer.committed,
            version=str(manager.version),
            n=manager.num_participants(),
            hash=digest(*(parameter.cpu() for parameter in model.parameters())),
        )
