"""A script for one group with each kind of state that differs between its ranks.

With `original`, it uses torch's DDP. With `dies`, it stops for good in the last epoch.
"""

import copy
import json
import os
import sys
import threading

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftkit

has = set(sys.argv[1:]).__contains__
dist.init_process_group("gloo")
rank = dist.get_rank()
data = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
loader = DataLoader(data, 4, sampler=DistributedSampler(data))
torch.manual_seed(rank)
net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
net[0].scale = 1.0
optimizer = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
if has("original"):
    model, epochs = nn.parallel.DistributedDataParallel(net, broadcast_buffers=False), range
else:
    manager = ftkit.Manager()
    model, optimizer, loader, _ = ftkit.prepare(
        manager, net, optimizer, loader, None, broadcast_buffers=False
    )
    epochs = manager.epochs

own = {"sum": 0.0, "sums": [], "bank": torch.randn(3 + rank, 4), "order": torch.randperm(9)}
state = {
    "first_ema": copy.deepcopy(net) if rank == 0 else None,
    "idle_ema": copy.deepcopy(net).requires_grad_(False),  # Only the first rank updates it.
    "shadow": {"weight": net[0].weight.detach().clone()},
    "last_count": {"steps": 0} if rank else None,
    "head": nn.Linear(4, 2),
    "uneven_head": nn.Linear(4, 2 + rank),
    "own": own,
}
for name in ("head", "uneven_head"):
    state[f"{name}_optimizer"] = torch.optim.Adam(state[name].parameters())
optimizers = [optimizer, state["head_optimizer"], state["uneven_head_optimizer"]]
if not has("original"):
    manager.register_state(state)

for epoch in epochs(3):
    for index, batch in enumerate(loader):
        if has("dies") and (epoch, index) == (2, 2):
            threading.Event().wait()
        for one in optimizers:
            one.zero_grad()
        hidden = model(net[0].scale * batch + own["bank"].mean(0))
        loss = state["head"](hidden).square().mean() + state["uneven_head"](hidden).square().mean()
        loss.backward()
        for one in optimizers:
            one.step()
        own["sum"] += loss.item()
        net[0].scale += loss.item() / 100  # A layer's attribute is this rank's own too.
        own["bank"].lerp_(batch[0], 0.1)
        state["shadow"]["weight"].lerp_(net[0].weight.detach(), 0.1)
        if rank:
            state["last_count"]["steps"] += 1
        for name in () if rank else ("first_ema", "idle_ema"):
            for mean, weight in zip(state[name].parameters(), net.parameters(), strict=True):
                mean.data.lerp_(weight.data, 0.1)
    own["sums"].append(own["sum"])

found = {name: one.state_dict() if hasattr(one, "state_dict") else one for name, one in state.items()}
found["net"] = net.state_dict()
print(json.dumps({"done": True, "state": found}, default=torch.Tensor.tolist), flush=True)
if has("original"):  # gloo may hang at the exit.
    dist.barrier()
    os._exit(0)
