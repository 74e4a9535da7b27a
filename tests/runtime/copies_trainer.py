"""Train an unsharded model on every rank of a group. The arguments name variations."""

from __future__ import annotations

import os
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from trainer import digest, flip, hold, run, say

import ftkit

SAMPLES = 1003


def make(flags, seed):
    torch.manual_seed(0)
    data = torch.utils.data.TensorDataset(torch.arange(SAMPLES), torch.randn(SAMPLES, 8).double())
    torch.manual_seed(seed)
    middle = (
        [torch.nn.SyncBatchNorm(16)] if "sync" in flags else [torch.nn.BatchNorm1d(16)] * ("norm" in flags)
    )
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), *middle, torch.nn.Linear(16, 1)).double()
    if "large" in flags:
        model.ballast = torch.nn.Parameter(torch.randn(2**22) + int(os.environ["FTKIT_REPLICA_ID"][-1]))
    return data, model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)


def loss_of(y, x):
    return (y - x.sum(1, keepdim=True)).square().mean()


def main():
    flags, rank = set(sys.argv), int(os.environ["RANK"])
    until = sys.argv[sys.argv.index("--until") + 1]
    if "connected" in flags:
        dist.init_process_group("gloo")
    data, model, inner = make(flags, rank * ("unseeded" in flags))
    noise = torch.Generator().manual_seed(rank + 2 * int(os.environ["FTKIT_REPLICA_ID"][-1]))
    state = {"model": model, "optimizer": inner, "noise": noise}
    with ftkit.Manager(state=state) as manager:
        manager.on_event(lambda event: say(event=event.kind, **event.detail))
        is_local = "local" in flags
        local = ftkit.LocalSGD(manager, model, inner, sync_every=2) if is_local else nullcontext()
        net = model if is_local else ftkit.DistributedDataParallel(manager, model)
        optimizer = inner if is_local else ftkit.Optimizer(manager, inner)
        size = {"global_batch_size": 32} if "global" in flags else {}
        loader = ftkit.DataLoader(manager, data, 8, epochs=None if "endless" in flags else 1, **size)
        say(length=len(loader))
        with local:
            for batches in loader:
                step = manager.current_step()
                hold(until, step)
                if Path(until).exists():
                    break
                if step == 3 and rank and "drops" in flags:
                    flags.remove("drops")
                    continue
                if step == 3 and rank and "skips" in flags:  # until the rank has no samples left
                    continue
                if step == 3 and not rank and "flips" in flags:
                    flags.remove("flips")
                    flip(model[0].weight)
                if step > 8 and rank and "hangs" in flags:
                    time.sleep(1e6)
                optimizer.zero_grad()
                for _, x in batches if size else [batches]:
                    y = net(x)
                    if "gather" in flags:
                        y, x = (ftkit.all_gather(manager, rows).rows for rows in (y, x))
                    loss = loss_of(y, x) * (loader.loss_scale if size else 1)
                    way = local.local_step % 3 if "mixes" in flags else 1
                    if way > 0:
                        loss.backward(retain_graph=way == 2)
                    for p in model.parameters() if way != 1 else ():
                        (grad,) = torch.autograd.grad(loss, p, retain_graph=True)
                        p.grad = grad if p.grad is None else p.grad.add_(grad)
                if step == 3 and rank and "omits" in flags:
                    continue
                if not is_local:
                    ftkit.clip_grad_norm_(manager, model.parameters(), 1.0)
                optimizer.step()
                if is_local or optimizer.committed:
                    drawn = torch.rand(1, generator=noise).item()
                    say(at=step, samples=loader.indices, weights=digest(*model.parameters()), drawn=drawn)
                time.sleep(0.02 * ("endless" in flags or "large" in flags))
        place = {"rank": manager.data_parallel_rank(), "size": manager.data_parallel_size()}
        mean = None if is_local or "endless" in flags else manager.average_metrics(place)["rank"]
    values = {name: value.tolist() for name, value in model.state_dict().items() if name != "ballast"}
    say(done=True, state=values, mean=mean, **place)


if __name__ == "__main__":
    run(main)
