"""The workload of a trace, whose step is a sleep, and whose gradient shows who has trained on which sample.

The sleep has a fixed length, so it hides no pause. It costs no CPU, so dozens of nodes fit on a few cores.
"""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import nn

from ftkit.lab.bench.comparison.losses import SPANS
from ftkit.lab.bench.workloads.base import Workload
from ftkit.lab.journal import write


def log_span(flags: Any, kind: str, began_at: float) -> None:
    """Log a `Span` that ends now."""
    write(flags.journal.with_name(SPANS), kind, node=flags.node, began_at=began_at)


class Model(nn.Module):
    """A model with two weights for each node, whose gradients are 1 and the number of the node's sample."""

    def __init__(self, flags: Any) -> None:
        super().__init__()
        self.flags = flags
        self.marks = nn.Parameter(torch.zeros(2, flags.num_nodes, dtype=torch.float64))
        # With AMSGrad's three moments, the weights are a quarter of the state.
        self.extra = nn.Parameter(torch.zeros(max(1, (flags.state_mib << 20) // 32), dtype=torch.float64))

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        """Sleep for the time of both passes, and return the loss."""
        began_at = time.monotonic()
        time.sleep(self.flags.period_ms / 1e3)
        log_span(self.flags, "computing", began_at)
        used, sample = self.marks[:, self.flags.node]
        loss: torch.Tensor = used + sample * batch.item() + self.extra.sum()
        return loss


class Counted(Workload):
    """The model with AdamW. Each batch is one number, and no replay reaches the end of the dataset."""

    dataset = range(1 << 24)

    def __init__(self, flags: Any) -> None:
        self.model = Model(flags)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), amsgrad=True, fused=True)

    def batch(self, position: int, rank: int, _ranks: int) -> torch.Tensor:
        """Return a rank's share of the step that begins with the job's sample number `position`."""
        return torch.tensor([position + rank])

    def after_commit(self) -> dict[str, Any]:
        """Read the step's nodes and samples from the averaged gradient, which no system can misreport."""
        used, samples = self.model.marks.grad.tolist()
        nodes = [node for node, weight in enumerate(used) if weight]
        return {"nodes": nodes, "samples": [round(samples[node] / used[node]) for node in nodes]}
