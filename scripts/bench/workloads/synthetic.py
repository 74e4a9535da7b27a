"""Small models whose size and time per step a benchmark can choose."""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import nn

from scripts.bench.workloads.base import Workload

BALLAST_TENSORS = 64


class Layers(Workload):
    """Linear blocks with `model_mib` MiB of parameters, or a single layer if that is 0.

    `period_ms` adds a sleep that stands for further computation.
    """

    def __init__(self, flags: Any) -> None:
        count = flags.model_mib * 2**18 // flags.width**2 or 1
        linears = [nn.Linear(flags.width, flags.width, device=flags.device) for _ in range(count)]
        self.model = nn.Sequential(
            *(nn.Sequential(one, nn.ReLU()) if flags.model_mib else one for one in linears)
        )
        self.optimizer = self.new_optimizer()
        self._input = torch.rand(8 if flags.device == "cpu" else 1024, flags.width, device=flags.device)
        self._period_s = flags.period_ms / 1e3

    def new_optimizer(self) -> torch.optim.Optimizer:
        """Return an optimizer for the model. Sharding replaces the parameters, and so needs a new one."""
        return torch.optim.SGD(self.model.parameters(), lr=1e-3)

    def loss(self, model: nn.Module, batch: None) -> Any:
        """Run the forward pass, and sleep."""
        loss = model(self._input).mean()
        if self._period_s:
            time.sleep(self._period_s)
        return loss


class Ballast(Layers):
    """The same, with `ballast_mib` MiB of tensors in the optimizer's state."""

    def __init__(self, flags: Any) -> None:
        super().__init__(flags)
        size = (flags.ballast_mib << 18) // BALLAST_TENSORS
        self.tensors().update({f"tensor{i}": torch.full((size,), i + 0.5) for i in range(BALLAST_TENSORS)})

    def tensors(self) -> Any:
        """Return the ballast, as a dict."""
        return self.optimizer.state[next(self.model.parameters())]

    def after_commit(self) -> dict[str, Any]:
        """Modify one element in every MiB, so that no checkpoint can reuse the data of the previous one."""
        for tensor in self.tensors().values():
            tensor[:: 1 << 18].add_(1)
        return {}


class Counting(Workload):
    """Weights with a constant gradient, and a buffer that counts the optimizer's steps in local training.

    Each synchronization averages this counter over the replicas, without applying the outer optimizer to it.
    A count that is too low shows that a completed step was lost.
    """

    def __init__(self, flags: Any) -> None:
        self.model = nn.ParameterList([torch.ones(int(flags.state_mib * 2**17))])
        self.model[0].grad = torch.ones_like(self.model[0])
        self.model.register_buffer("learnt", torch.zeros(1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=1e-3)
        self._period_s = flags.period_ms / 1e3 / (flags.speeds[flags.number] if flags.speeds else 1.0)

    def train(self, model: nn.Module, optimizer: Any, batch: None) -> None:
        """Sleep instead of computing, and step the optimizer."""
        time.sleep(self._period_s)
        self.model.learnt.add_(1.0)
        optimizer.step()

    def after_commit(self) -> dict[str, Any]:
        """Report the counter."""
        return {"learnt": self.model.learnt.item()}


class Regression(Workload):
    """A small network and `samples` numbered samples, in float64 so that two runs can be compared closely."""

    def __init__(self, flags: Any) -> None:
        self.dataset = [*enumerate(torch.randn(flags.samples, 8, dtype=torch.float64))]
        self.model = nn.Sequential(
            nn.Linear(8, 256), nn.Tanh(), nn.Linear(256, 256), nn.Linear(256, 1)
        ).double()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)

    def loss(self, model: nn.Module, batch: torch.Tensor) -> Any:
        """Return the error in predicting the mean square of each sample."""
        return (model(batch) - batch.square().mean(1, keepdim=True)).square().mean()
