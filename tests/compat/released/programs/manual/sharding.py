import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import ftkit

dist.init_process_group("gloo")  # contains only the ranks of this replica group
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
model = torch.nn.Sequential(torch.nn.Linear(32, 256), torch.nn.GELU(), torch.nn.Linear(256, 2))

with ftkit.Manager(min_replicas=2) as manager:
    ftkit.fully_shard(manager, model, units=[model[0], model[2]], mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters())  # create it after sharding
    model, optimizer = ftkit.prepare(manager, model, optimizer)

    for step in manager.steps(1000):
        optimizer.zero_grad()
        model(torch.randn(16, 32)).square().mean().backward()
        ftkit.clip_grad_norm_(manager, model.parameters(), 1.0)
        optimizer.step()

dist.destroy_process_group()
