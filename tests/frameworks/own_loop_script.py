"""Training loops for Fabric and Accelerate, whose replicas test_own_loop kills.

With `--plain`, each runs without ftkit in one process, on the batches of all replicas together.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 3


def say(**row: object) -> None:
    print(json.dumps(row), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until")
    parser.add_argument("--framework")
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--die-at", type=int, default=-1)
    parser.add_argument("--die-in-last-evaluation", action="store_true")
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--shard", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(1)
    inputs = torch.randn(80, 4)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
    model = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    if args.plain:
        loader = DataLoader(data, batch_size=8)
    else:
        loader = DataLoader(data, batch_size=2 if args.shard else 4)
    found = []

    def evaluate(net: nn.Module, batches: Iterable[Any]) -> None:
        net.eval()
        with torch.no_grad():
            losses = [(net(x) - y).square().mean() for x, y in batches]
        assert len(losses) == 2, "each replica evaluates on all data"
        found.append(float(sum(losses)))
        if args.die_in_last_evaluation and len(found) == EPOCHS:
            os.kill(os.getpid(), signal.SIGKILL)
        net.train()

    run = {"fabric": with_fabric, "accelerate": with_accelerate}[args.framework]
    result = run(args, model, optimizer, loader, DataLoader(data, 40), evaluate)
    whole = [getattr(p, "full_tensor", lambda p=p: p)() for p in model.parameters()]
    weights = torch.cat([p.detach().flatten() for p in whole]).tolist()
    say(done=True, weights=weights, rate=optimizer.param_groups[0]["lr"], evaluated=found, **result)


def die_if(args: argparse.Namespace, manager: Any) -> None:
    if manager is not None:
        say(step=manager.current_step())
        if manager.current_step() == args.die_at:
            os.kill(os.getpid(), signal.SIGKILL)


def with_fabric(
    args: argparse.Namespace,
    model: Any,
    optimizer: Any,
    loader: Any,
    everything: Any,
    evaluate: Callable[..., None],
) -> dict[str, Any]:
    from lightning import Fabric

    from ftkit.lightning.fabric import FtkitStrategy

    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.9)
    strategy = "auto" if args.plain else FtkitStrategy(shard=args.shard)
    fabric = Fabric(strategy=strategy, accelerator="cpu", devices=1)
    fabric.launch()
    manager = None if args.plain else fabric.strategy.manager
    model, optimizer, schedule = fabric.setup(model, optimizer, scheduler=schedule)
    loader, everything = fabric.setup_dataloaders(loader, everything)
    epochs = []
    for epoch in range(EPOCHS) if args.plain else fabric.strategy.epochs(EPOCHS):
        epochs.append(epoch)
        for i, (x, y) in enumerate(loader):
            follows = i % 2 == 0
            with fabric.no_backward_sync(model, enabled=follows):
                fabric.backward((model(x) - y).square().mean() / 2)
            die_if(args, manager)
            if not follows:
                fabric.clip_gradients(model, optimizer, max_norm=0.5)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
        evaluate(model, everything)
        mean = fabric.all_reduce(torch.tensor(float(fabric.global_rank)))
        assert fabric.broadcast(61 if fabric.global_rank == 0 else None) == 61, "the value of rank 0"
        fabric.save(args.folder / f"{epoch}.ckpt", {"model": model, "optimizer": optimizer})
    return {"epochs": epochs, "writes": fabric.is_global_zero, "mean": float(mean)}


def with_accelerate(
    args: argparse.Namespace,
    model: Any,
    optimizer: Any,
    loader: Any,
    everything: Any,
    evaluate: Callable[..., None],
) -> dict[str, Any]:
    import accelerate

    from ftkit.accelerate import Accelerator

    # Accelerate steps a schedule once for each process.
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda i: 0.9 ** (i if args.plain else i / 2))
    kind = accelerate.Accelerator if args.plain else Accelerator
    accelerator = kind(gradient_accumulation_steps=2, cpu=True)
    model, optimizer, loader, everything, schedule = accelerator.prepare(
        model, optimizer, loader, everything, schedule
    )
    manager = None if args.plain else accelerator.manager
    epochs = []
    for epoch in range(EPOCHS) if args.plain else accelerator.epochs(EPOCHS):
        epochs.append(epoch)
        for x, y in loader:
            with accelerator.accumulate(model):
                accelerator.backward((model(x) - y).square().mean())
                die_if(args, manager)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
        evaluate(model, everything)
        place = torch.tensor(float(accelerator.process_index))
        mean = accelerator.gather(place).sum() / accelerator.reduce(torch.ones(1))
        accelerator.save_state(args.folder / str(epoch))
    writes = accelerator.is_main_process
    accelerator.end_training()
    return {"epochs": epochs, "writes": writes, "mean": float(mean)}


if __name__ == "__main__":
    main()
