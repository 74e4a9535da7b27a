"""A replica with AdamW, clipping, a schedule and a moving average, which trains as one process does."""

from __future__ import annotations

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
import xxhash
from torch import nn

import ftkit
from ftkit.manager import adapter_interface, state_of, wrapper_interface
from ftkit.runtime.joining import copy_ahead, sweep
from ftkit.runtime.state import live

WIDTH, DEPTH, ROWS = 192, 6, 12
LAYER_BYTES = 8 * WIDTH * WIDTH


def say(**row):
    print(json.dumps(row), flush=True)


def build(seed=0):
    torch.manual_seed(seed)
    layers = (layer for _ in range(DEPTH) for layer in (nn.Linear(WIDTH, WIDTH), nn.Tanh()))
    return nn.Sequential(*layers).double()


def optimize(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)


def batch(step):
    return torch.randn(ROWS, WIDTH, dtype=torch.float64, generator=torch.Generator().manual_seed(step))


def losses_of_plain_torch(steps):
    model, found = build(), []
    optimizer, schedule = optimize(model)
    for step in range(steps):
        optimizer.zero_grad()
        loss = (model(batch(step)) - 1).square().mean()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        schedule.step()
        found.append(loss.item())
    return found


def local(tensor):
    return getattr(tensor, "to_local", lambda: tensor)().detach()


def digest(*models):
    tensors = (local(parameter) for model in models for parameter in model.parameters())
    return xxhash.xxh3_64_hexdigest(b"".join(tensor.cpu().numpy().tobytes() for tensor in tensors))


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", type=Path)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--sharded", action="store_true")
    parser.add_argument("--weighted", action="store_true")
    parser.add_argument("--swaps", action="store_true", help="swap two weights in each step before the heal")
    parser.add_argument("--frees", action="store_true", help="the members replace a tensor before evaluating")
    parser.add_argument("--device", default="cpu")
    args = parser.parse_args()
    folder, ranks, rank = args.until.parent, int(os.getenv("WORLD_SIZE", "1")), int(os.getenv("RANK", "0"))
    live.SMALL_STATE = copy_ahead.SMALL_STATE = 0
    start = sweep.Sweep.start  # The sweep makes no progress while the file `stall` exists.
    sweep.Sweep.start = lambda *a, **k: None if (folder / "stall").exists() else start(*a, **k)

    def after_download(*_):
        """Make the step's tensors arrive within the forward pass."""
        found = manager._engine.catch_up._sweep
        if found is not None and found._task is not None:
            found._task.wait()
        if found is not None and (folder / "die").exists():
            time.sleep(0.01)  # The members have received the total weight by then.
            os._exit(1)

    def asked(name):
        path = folder / name
        return path.exists() and manager.current_step() == int(path.read_text() or -1)

    os.environ["NCCL_HOSTID"] = os.environ["FTKIT_REPLICA_ID"]  # The replicas share one GPU.
    model = net = build(args.seed).to(args.device)
    model[-1].register_forward_hook(after_download)
    manager = ftkit.Manager()
    manager.on_event(lambda event: say(event=event.kind, step=event.step, **event.detail))
    if args.sharded:
        dist.init_process_group("gloo")
        ftkit.fully_shard(manager, model, units=list(model[::2]))
    else:
        net = ftkit.DistributedDataParallel(manager, model)
    average = nn.ParameterList(
        nn.Parameter(local(p).clone(), requires_grad=False) for p in model.parameters()
    )
    inner, schedule = optimize(model)
    manager.register_state({"model": model, "optimizer": inner})
    manager.register_state_dict_fn("average", average.load_state_dict, average.state_dict)
    optimizer = ftkit.Optimizer(manager, inner, [schedule])
    while not asked("last"):
        step = optimizer.zero_grad()
        index, count = wrapper_interface(manager).place()
        if args.weighted:
            manager.set_weight(1.0)
        rows = batch(step)[index::count][rank::ranks] if args.sharded else batch(step)[index::count]
        loss = (net(rows.to(args.device)) - 1).square().mean()
        time.sleep(0.5 if (folder / "slow").exists() and not manager.is_participating() else 0.02)
        loss.backward()
        ftkit.clip_grad_norm_(manager, model.parameters(), 0.1)
        optimizer.step()
        if not optimizer.committed:
            say(
                t=time.monotonic(),
                ok=False,
                rehearsed=not manager._engine.step.rank.plan,
                quorum=manager.quorum_id,
            )
            continue
        if asked("evaluate") and args.frees and manager.is_participating():
            average[0].data = average[0].data.clone()
        for mean, parameter in zip(average, model.parameters(), strict=True):
            mean.data.lerp_(local(parameter), 0.1)
        if args.swaps and not manager.is_participating():
            first = model[0].weight.data.view(-1)
            first[:3] = first[:3].roll(1)
        metrics = manager.average_metrics({"loss": loss}, by_all_ranks=True)
        if asked("evaluate"):
            with torch.no_grad():
                say(event="evaluated", value=model(batch(0).to(args.device)).sum().item())
        row = {"version": f"{manager.version}/{rank}", "step": step, "hash": digest(model, average)}
        row |= {
            "writes": manager.is_checkpoint_writer(),
            "exempt": len(state_of(manager).divergence.exempt),
            "rank": adapter_interface(manager).participating_rank(),
            **metrics,
        }
        row["quorum"] = manager.quorum_id
        say(t=time.monotonic(), ok=True, n=manager.num_participants(), adds=manager.is_participating(), **row)
    manager.shutdown()
    say(done=True, hash=digest(model, average))


if __name__ == "__main__":
    main()
