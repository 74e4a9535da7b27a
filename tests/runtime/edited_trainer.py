"""A training script before and after an edit. The edited job ends once a third replica has joined it."""

from __future__ import annotations

import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from trainer import run, say

import ftkit


def main() -> None:
    is_sharded, is_edited = "hsdp" in sys.argv, "edited" in sys.argv
    torch.manual_seed(0)
    model, extra = nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 4)), nn.Linear(2, 2)
    model[0].requires_grad_(not is_edited)
    nn.init.constant_(extra.weight, int(os.environ["FTKIT_REPLICA_ID"][-1]))
    joins = os.environ["FTKIT_CHECKPOINT_DIR"] + ".join"
    while os.environ["FTKIT_REPLICA_ID"] == "trainer-2" and not os.path.exists(joins):
        time.sleep(0.05)
    with ftkit.Manager() as manager:
        manager.on_event(lambda event: say(event=event.kind, step=event.step))
        if is_sharded:
            dist.init_process_group("gloo")
            ftkit.fully_shard(manager, model, mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))
        else:
            ftkit.DistributedDataParallel(manager, model)
        inner = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad])
        optimizer = ftkit.Optimizer(manager, inner)
        manager.register_state({"model": model, "optimizer": inner} | ({"extra": extra} if is_edited else {}))
        sums = set()
        while (
            not optimizer.committed
            or (manager.num_participants() if is_edited else manager.current_step()) < 3
        ):
            optimizer.zero_grad()
            model(torch.ones(2, 4)).square().mean().backward()
            time.sleep(0.02)
            optimizer.step()
            step, replicas = manager.current_step(), manager.num_participants()
            say(ok=optimizer.committed, step=step, n=replicas, t=time.monotonic())
            sums |= {extra.weight.sum().item()} if optimizer.committed else set()
        frozen, trained = ((one.weight.full_tensor() if is_sharded else one.weight).tolist() for one in model)
        say(done=True, frozen=frozen, trained=trained, extra=sorted(sums))


if __name__ == "__main__":
    run(main)
