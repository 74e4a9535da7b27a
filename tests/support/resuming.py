"""Train and resume a small model in one process, with plain torch as the reference."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import torch

import ftkit
from ftkit.checkpoint.store import CheckpointStore

Hook = Callable[[ftkit.Manager, torch.nn.Module], object]


def nothing(*_: object) -> None:
    pass


def build(width: int = 4) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(width, width), torch.nn.BatchNorm1d(width))
    return model, torch.optim.AdamW(model.parameters(), lr=0.1)


def backward(model: torch.nn.Module, step: int, width: int = 4) -> None:
    batch = torch.randn(4, width, generator=torch.Generator().manual_seed(step))
    (model(batch) - batch).square().mean().backward()


def plain_torch(steps: int) -> dict[str, torch.Tensor]:
    model, optimizer = build()
    for step in range(steps):
        optimizer.zero_grad()
        backward(model, step)
        optimizer.step()
    return model.state_dict()


def train(
    folder: Path | str | None,
    steps: int,
    *,
    width: int = 4,
    within: Hook = nothing,
    after: Hook = nothing,
    **settings: object,
) -> dict[str, torch.Tensor]:
    model, inner = build(width)
    state = {"model": model, "optimizer": inner}
    with ftkit.Manager(state=state, alone=True, checkpoint_dir=folder, **settings) as manager:
        net, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
        while manager.current_step() < steps:
            step = optimizer.zero_grad()
            within(manager, model)
            backward(net, step, width)
            optimizer.step()
            after(manager, model)
    return model.state_dict()


def stored(folder: Path) -> list[int]:
    return [one.step for one in CheckpointStore(folder).checkpoints()]
