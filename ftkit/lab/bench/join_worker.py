"""One replica of `ftkit bench join`, whose state is large and whose computation is mostly a sleep."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import ftkit
from ftkit.lab.bench.figures import read_flags
from ftkit.lab.bench.trainer import open_journal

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


class Dense(nn.Module):
    """A layer that computes almost nothing, although every element of its weight changes in every step."""

    def __init__(self, nbytes: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(max(1, nbytes // 4)))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Apply the layer."""
        return x + self.weight.mean()


class Model(nn.Module):
    """The layers, each of which sleeps for its share of the period: a third forward, and the rest backward.

    Each replica gives a gradient only to its own element of `marks`. The averaged gradient therefore shows
    which replicas have contributed to a step.
    """

    def __init__(self, args: Any, joiner: str) -> None:
        super().__init__()
        count = args.layers
        nbytes, rank = args.frozen_mib * 2**20 // count, max(1, TOTAL_RANK // count)
        adapted = count if args.frozen_mib or not args.trained_mib else 0
        self.adapted = nn.ModuleList(
            Adapted(nbytes, rank, is_loaded=joiner != "lacks") for _ in range(adapted)
        )
        # The weights are a quarter of the trained state. The rest is Adam's two moments and the EMA.
        self.dense = nn.ModuleList(
            Dense(args.trained_mib * 2**18 // count) for _ in range(count) if args.trained_mib
        )
        self.marks = nn.Parameter(torch.zeros(args.groups))
        self.third_s = args.period_ms / 3e3 / (len(self.adapted) + len(self.dense))
        self.compile_s = args.compile_s

    def forward(self, replica: int) -> torch.Tensor:
        """Return the loss of a random sample. The first call also sleeps, as if it were compiling."""
        time.sleep(self.compile_s)
        self.compile_s = 0.0
        x = torch.rand(1, WIDTH)
        for layer in (*self.adapted, *self.dense):
            time.sleep(self.third_s)
            x = layer(x)
            x.register_hook(lambda _: time.sleep(2 * self.third_s))
        return x.square().mean() + self.marks[replica]


def train(args: Any) -> None:
    """Train until the process is killed.

    A process that finds the file `joiner` in the job's folder is a joiner. If that file says "lacks", the
    frozen tensors start as zeros, so the replica must copy their real values from its peers.
    """
    torch.manual_seed(0)
    joiner = Path(args.journal).with_name("joiner")
    model = Model(args, joiner.read_text() if joiner.exists() else "")
    weights = [parameter for parameter in model.parameters() if parameter.requires_grad]
    adam = torch.optim.Adam(weights, lr=1e-4, fused=True)
    ema = AveragedModel(model.dense, multi_avg_fn=get_ema_multi_avg_fn())  # type: ignore[no-untyped-call]
    manager = ftkit.Manager(state={"model": model, "optimizer": adam, "ema": ema})
    net, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, adam)
    log = open_journal(args.journal, manager)
    kinds = ("copied_ahead", "rehearsed", "healed")
    manager.on_event(
        lambda e: log("event", kind=e.kind, bytes=e.detail.get("bytes", 0)) if e.kind in kinds else None
    )
    trained = sum(tensor.nbytes for tensor in (*3 * weights, *ema.parameters()))
    log("event", kind="trained", bytes=trained)
    log("event", kind="state", bytes=trained + args.frozen_mib * 2**20)
    prefix, _, index = manager.replica_id.rpartition("-")
    while True:
        optimizer.zero_grad()
        net(int(index)).backward()
        optimizer.step()
        if optimizer.committed and model.marks.grad is not None:
            if model.dense:
                ema.update_parameters(model.dense)
            members = [f"{prefix}-{n}" for n, mark in enumerate(model.marks.grad.tolist()) if mark]
            log("step", committed=True, epoch=manager.quorum_id, step=manager.current_step(), members=members)


if __name__ == "__main__":
    torch.set_num_threads(1)
    train(read_flags())
