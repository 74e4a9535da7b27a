"""One replica of `ftkit bench join`, which trains small adapters on a large frozen model."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import nn

import ftkit
from ftkit.lab.bench.figures import read_flags
from ftkit.lab.bench.trainer import logged_stepper, open_journal

WIDTH, TOTAL_RANK = 288, 256
"""The model's hidden size, and the sum of the LoRA ranks of all layers.

With these values, the trainable weights and their Adam state together take 1.8 MB.
"""


class Adapted(nn.Module):
    """A layer with a frozen weight matrix and a trainable low-rank adapter, as in LoRA.

    The forward pass uses only the first `WIDTH` rows of the matrix. The matrix can therefore be made larger
    without slowing down the step.
    """

    def __init__(self, nbytes: int, rank: int, *, is_loaded: bool) -> None:
        super().__init__()
        base = torch.empty(max(WIDTH, nbytes // (4 * WIDTH)), WIDTH)
        base[:] = torch.rand(WIDTH) / WIDTH * is_loaded
        self.base = nn.Parameter(base, requires_grad=False)
        self.down, self.up = nn.Linear(WIDTH, rank, bias=False), nn.Linear(rank, WIDTH, bias=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Apply the layer."""
        y: torch.Tensor = x + (x @ self.base[:WIDTH] + self.up(self.down(x))) / 10
        return y


def train(args: Any) -> None:
    """Train until the process is killed.

    If the job's folder has a file `lacks`, the frozen tensors start as zeros. The replica must then copy
    their real values from its peers.
    """
    torch.manual_seed(0)
    is_loaded = not Path(args.journal).with_name("lacks").exists()
    nbytes, rank = args.frozen_mib * 2**20 // args.layers, max(1, TOTAL_RANK // args.layers)
    model = nn.Sequential(*(Adapted(nbytes, rank, is_loaded=is_loaded) for _ in range(args.layers)))
    adapters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    adam = torch.optim.Adam(adapters, lr=1e-4, fused=True)
    manager = ftkit.Manager(state={"model": model, "optimizer": adam})
    net, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, adam)
    log = open_journal(args.journal, manager)
    log("event", kind="trained", bytes=3 * sum(parameter.nbytes for parameter in adapters))
    step = logged_stepper(manager, optimizer, lambda: net(torch.rand(1, WIDTH)).square().mean(), log, args)
    while True:
        step()


if __name__ == "__main__":
    torch.set_num_threads(1)
    train(read_flags())
