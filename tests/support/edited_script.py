"""A training script whose model is edited between two runs."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn

import ftkit


def nothing(*_: object) -> None:
    pass


class Net(nn.Sequential):
    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4), nn.BatchNorm1d(4))
        self.register_buffer("scale", torch.ones(4), persistent=False)
        self.register_buffer("spare", torch.zeros(2))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) * self.scale


class Script:
    """A training script. `edit` changes the model at the start, and `during` runs after each step."""

    def __init__(self, edit: Callable[[Any], Any] = nothing, during: Any = nothing, **options: Any) -> None:
        self.net, self.during = Net(), during
        edited = edit(self.net)
        self.model = edited if hasattr(edited, "_orig_mod") else self.net
        trained = [parameter for parameter in self.net.parameters() if parameter.requires_grad]
        self.optimizer = torch.optim.AdamW(trained, **{"lr": 0.1, **options})
        self.state: dict[str, Any] = {"model": self.model, "optimizer": self.optimizer}
        self.rates: list[float] = []

    def backward(self, step: int) -> None:
        batch = torch.randn(4, 4, generator=torch.Generator().manual_seed(step))
        (self.net(batch) - batch).square().mean().backward()

    def train(self, folder: Path, steps: int, prepare: Any = nothing, **settings: Any) -> Script:
        with ftkit.Manager(state=self.state, alone=True, checkpoint_dir=folder, **settings) as manager:
            ftkit.DistributedDataParallel(manager, self.model)
            optimizer = ftkit.Optimizer(manager, self.optimizer)
            prepare(manager)
            while manager.current_step() < steps:
                self.backward(optimizer.zero_grad())
                optimizer.step()
                if optimizer.committed:
                    self.rates.append(self.optimizer.param_groups[0]["lr"])
                    self.during(self, manager.current_step())
        return self

    def train_plainly(self, steps: range) -> Script:
        for step in steps:
            self.optimizer.zero_grad()
            self.backward(step)
            self.optimizer.step()
            self.during(self, step + 1)
        return self
