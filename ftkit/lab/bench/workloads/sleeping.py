"""The workload of `ftkit bench join`, whose state is large and whose computation is mostly a sleep."""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from ftkit.lab.bench.workloads.base import Workload

WIDTH = 288
TOTAL_RANK = 256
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
        self.down = nn.Linear(WIDTH, rank, bias=False)
        self.up = nn.Linear(rank, WIDTH, bias=False)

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


class SleepingModel(nn.Module):
    """The layers, each of which sleeps for its share of the period: a third forward, and the rest backward.

    Each replica gives a gradient only to its own element of `marks`. The averaged gradient therefore shows
    which replicas have contributed to a step.
    """

    def __init__(self, flags: Any, *, is_loaded: bool) -> None:
        super().__init__()
        count = flags.layers
        nbytes = flags.frozen_mib * 2**20 // count
        rank = max(1, TOTAL_RANK // count)
        adapted = count if flags.frozen_mib or not flags.trained_mib else 0
        self.adapted = nn.ModuleList(Adapted(nbytes, rank, is_loaded=is_loaded) for _ in range(adapted))
        # The weights are a quarter of the trained state. The rest is Adam's two moments and the EMA.
        self.dense = nn.ModuleList(
            Dense(flags.trained_mib * 2**18 // count) for _ in range(count) if flags.trained_mib
        )
        self.marks = nn.Parameter(torch.zeros(flags.groups))
        self.third_s = flags.period_ms / 3e3 / (len(self.adapted) + len(self.dense))
        self.compile_s = flags.compile_s
        self.replica: int = flags.number

    def forward(self, _batch: None) -> torch.Tensor:
        """Return the loss of a random sample. The first call also sleeps, as if it were compiling."""
        time.sleep(self.compile_s)
        self.compile_s = 0.0
        x = torch.rand(1, WIDTH)
        for layer in (*self.adapted, *self.dense):
            time.sleep(self.third_s)
            x = layer(x)
            x.register_hook(lambda _: time.sleep(2 * self.third_s))
        return x.square().mean() + self.marks[self.replica]


class Sleeping(Workload):
    """The model with Adam and an EMA.

    If the file `lacks` lies beside the journal, the frozen tensors start as zeros. A joiner must then copy
    their real values from its peers.
    """

    def __init__(self, flags: Any) -> None:
        self.model = SleepingModel(flags, is_loaded=not flags.journal.with_name("lacks").exists())
        weights = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        self.optimizer = torch.optim.Adam(weights, lr=1e-4, fused=True)
        ema = AveragedModel(self.model.dense, multi_avg_fn=get_ema_multi_avg_fn())  # type: ignore[no-untyped-call]
        self.more_state = {"ema": ema}
        self._trained_bytes = sum(tensor.nbytes for tensor in (*3 * weights, *ema.parameters()))

    def after_commit(self) -> dict[str, Any]:
        """Update the EMA. Report the replicas that have contributed, and the size of the trained state."""
        if self.model.dense:
            self.more_state["ema"].update_parameters(self.model.dense)
        members = [f"trainer-{n}" for n, mark in enumerate(self.model.marks.grad.tolist()) if mark]
        return {"members": members, "bytes": self._trained_bytes}
