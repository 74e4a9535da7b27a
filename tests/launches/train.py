"""Train one weight with DDP or with its port. The arguments are the launcher and the rate."""

import os
import sys
import time

import torch
import torch.distributed as dist

launcher, rate = sys.argv[1:]
os.environ["GLOO_SOCKET_IFNAME"] = "eth0"  # NCCL would find the network by itself. ftkit is told nothing.
dist.init_process_group("gloo")
del os.environ["GLOO_SOCKET_IFNAME"]
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), float(rate))
if launcher == "torchrun":
    model, steps = torch.nn.parallel.DistributedDataParallel(model), range(4)
else:
    import ftkit

    manager = ftkit.Manager()
    model, optimizer = ftkit.prepare(manager, model, optimizer)
    steps = manager.steps(4)
for step in steps:
    optimizer.zero_grad()
    model(torch.tensor([2.0 * dist.get_rank()])).backward()
    optimizer.step()
    print("trains", flush=True)
    while step == 1 and os.path.exists(f"hold-{rate}"):
        time.sleep(0.05)
print(f"weight {model.module.weight.item():g} in a group of {dist.get_world_size()}", flush=True)
dist.destroy_process_group()
