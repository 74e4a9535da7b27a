"""Train until a restarted group, whose last rank averages a larger tensor, has come and gone."""

import os
import sys
import time
from pathlib import Path

import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ftkit
from ftkit.errors import StateDiffers

is_joiner = Path("killed").exists()
torch.distributed.init_process_group("gloo")
own_ranks = torch.distributed.new_group()
# With a plan, the healthy replica would wait for the other, because this loop has no batches to take over.
manager = ftkit.Manager(planned_batch=False, min_replicas=1, max_retries=2)
model = torch.nn.Linear(4, 4)
if sys.argv[1] == "sharded":
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    ftkit.replicate(manager, model)
model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))
is_last = manager.settings.group_rank == 1
try:
    for step in manager.steps(3000):
        if step == 3 and is_last and not is_joiner and manager.settings.replica_id == "trainer-0":
            Path("killed").touch()
            os._exit(1)
        optimizer.zero_grad()
        manager.allreduce(torch.ones(3000 if is_joiner and is_last else 5)).wait()
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        has_left = torch.tensor(int(Path("left").exists()))
        torch.distributed.all_reduce(has_left, group=own_ranks)
        if has_left and optimizer.committed:
            print("has trained on")
            break
        time.sleep(0.03)
except StateDiffers:
    Path("left").touch()
    raise
manager.shutdown()
