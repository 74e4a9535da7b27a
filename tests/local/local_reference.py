"""A reference implementation of local training that applies the formulas to all replicas in one process."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import nn

Tensors = list[torch.Tensor]


class Parts(nn.Module):
    """One parameter per fragment."""

    def __init__(self, values: Tensors) -> None:
        super().__init__()
        self.parts = nn.ModuleList()
        for value in values:
            part = nn.Module()
            part.weight = nn.Parameter(value.clone())
            self.parts.append(part)


def train(
    start: Tensors,
    inner_step: Callable[[int, int, Tensors], None],
    outer_step: Callable[[int, torch.Tensor, torch.Tensor], torch.Tensor],
    *,
    members: int,
    steps: int,
    sync_every: int,
    delay: int = 0,
    alpha: float = 0.0,
    keep_overlap: bool = True,
) -> tuple[list[Tensors], list[tuple[int, torch.Tensor]]]:
    """Train a model of one tensor per fragment; return the members' models, and G after each round.

    `inner_step(member, step, model)` writes into the model; `outer_step(fragment, G, D)` returns the new G.
    """
    models = [[p.clone() for p in start] for _ in range(members)]
    lost = [[torch.zeros(p.shape) for p in start] for _ in range(members)]  # the rounding error of bfloat16
    globals_ = [p.float() for p in start]
    rounds: list[tuple[int, torch.Tensor]] = []
    snapshots: Tensors = []
    since = 0
    for step in range(steps):
        for member, model in enumerate(models):
            inner_step(member, step, model)
        since += 1
        p = len(rounds) % len(start)
        interval = (p + 1) * sync_every // len(start) - p * sync_every // len(start)
        if since == interval - delay:
            snapshots = [model[p].clone() for model in models]
        if since == interval:
            old = globals_[p]
            learnt = [old - (s.float() + rest[p]) for s, rest in zip(snapshots, lost, strict=True)]
            total = learnt[0].clone()
            for d in learnt[1:]:
                total += d
            new = globals_[p] = outer_step(p, old, total / members)
            for model, d, rest in zip(models, learnt, lost, strict=True):
                if not keep_overlap:
                    exact = new * (1 - alpha) + rest[p] * alpha + model[p] * alpha
                elif delay == 0 and alpha == 0:
                    exact = new
                else:
                    exact = ((d - old) + new) * (1 - alpha) + rest[p] + model[p]
                model[p].copy_(exact)
                rest[p] = exact - model[p]
            rounds.append((p, new))
            since = 0
    return models, rounds
