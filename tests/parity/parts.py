"""The small models and data that the situations share."""

from __future__ import annotations

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor

STEPS = 8
BATCH = 8
"""The samples of all replicas in one step."""

_generator = torch.Generator().manual_seed(1)
X = torch.randn(128, 4, generator=_generator, dtype=torch.float64)
Y = X.roll(1, 1).tanh() + 0.1 * torch.randn(128, 4, generator=_generator, dtype=torch.float64)


def mlp(*middle: nn.Module) -> nn.Sequential:
    return nn.Sequential(nn.Linear(4, 6), *middle, nn.Tanh(), nn.Linear(6, 4))


def sgd(parameters) -> torch.optim.SGD:
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def mse(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return (output - target).square().mean()


def tokens(x: torch.Tensor) -> torch.Tensor:
    """Turn features into indices below 10."""
    return (x.abs() * 7).long() % 10


def tensors_of(model: nn.Module) -> dict[str, torch.Tensor]:
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.reshard()
    found = dict(model.named_parameters()) | dict(model.named_buffers())
    return {name: part.full_tensor() if isinstance(part, DTensor) else part for name, part in found.items()}


class Formula(nn.Module):
    """A module made of a function and of the parameters, modules and buffers that it uses."""

    def __init__(self, function, **parts) -> None:
        super().__init__()
        self.function = function
        for name, part in parts.items():
            if isinstance(part, nn.Parameter | nn.Module):
                setattr(self, name, part)
            else:
                self.register_buffer(name, part)

    def forward(self, *inputs):
        return self.function(self, *inputs)


class Tally(nn.Module):
    """Count in the weights how often each sample is trained on in each epoch, in whatever order.

    This needs SGD with a constant learning rate and no clipping.
    """

    def __init__(self) -> None:
        super().__init__()
        self.counts = nn.Parameter(torch.zeros(4, len(X)))

    def forward(self, rows: torch.Tensor, epoch: int = 0) -> torch.Tensor:
        return -self.counts[epoch, rows].mean()


class Stream(torch.utils.data.IterableDataset):
    """Yield samples without offering a length or indices."""

    def __init__(self, samples) -> None:
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


class EpochSampler(torch.utils.data.Sampler):
    """Shuffle by the epoch that the framework or the script announces."""

    def __init__(self, length: int) -> None:
        self.length, self.epoch = length, 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return self.length

    def __iter__(self):
        return iter(torch.randperm(self.length, generator=seeded(self.epoch)).tolist())


def seeded(seed: int = 3) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def decay(optimizer: torch.optim.Optimizer, total: int) -> torch.optim.lr_scheduler.LambdaLR:
    """Return a schedule whose rate is a complex number after more than `total` steps."""
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: (1 - step / total) ** 0.9)
