"""The workload of a trace, whose step is a sleep, and whose gradient shows who has trained on which sample.

The sleep has a fixed length, so it hides no pause. It costs no CPU, so dozens of nodes fit on a few cores.
The gradient has very few elements, because gloo's ring sends each element of a small tensor separately. The
nodes therefore write their samples to a shared table, and the gradient confirms the table's entries.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from ftkit.lab.journal import write
from scripts.bench.comparison.losses import SPANS
from scripts.bench.workloads.base import Workload

SLOTS_PER_WEIGHT = 32
"""How many bits of a float64 stand for a slot each. The other bits absorb the rounding of the average."""


def log_span(flags: Any, kind: str, began_at: float, ended_at: float | None = None) -> None:
    """Log a `Span`, which ends now by default."""
    ended_at = time.monotonic() if ended_at is None else ended_at
    write(flags.journal.with_name(SPANS), kind, node=flags.node, began_at=began_at, monotonic=ended_at)


def marks(slot: int, sample: int, num_slots: int) -> list[int]:
    """Return a node's gradient, which consists of its sample and a bit for its slot."""
    weight, bit = divmod(slot, SLOTS_PER_WEIGHT)
    return [sample, *((at == weight) << bit for at in range(math.ceil(num_slots / SLOTS_PER_WEIGHT)))]


def used_slots(average: Sequence[float], samples: Sequence[int]) -> list[int]:
    """Return the slots whose `marks` have this average, or none if their `samples` do not explain it."""
    for count in range(len(samples), 0, -1):
        sums = [value * count for value in average]
        if all(abs(value - round(value)) < 1e-3 for value in sums):
            bits = sum(round(value) << at * SLOTS_PER_WEIGHT for at, value in enumerate(sums[1:]))
            slots = [slot for slot in range(len(samples)) if bits >> slot & 1]
            if len(slots) == count == bits.bit_count() and sum(samples[s] for s in slots) == round(sums[0]):
                return slots
    return []


class CountingModel(nn.Module):
    """A model whose gradient begins with the node's `marks`. Further weights only enlarge the state."""

    def __init__(self, flags: Any) -> None:
        super().__init__()
        self.flags = flags
        self.num_marks = len(marks(0, 0, flags.groups))
        # With AMSGrad's three moments, the weights are a quarter of the state.
        size = self.num_marks + (flags.state_mib << 20) // 32
        self.weights = nn.Parameter(torch.zeros(size, dtype=torch.float64))

    def forward(self, sample: int) -> torch.Tensor:
        """Sleep for the time of both passes, and return the loss."""
        began_at = time.monotonic()
        time.sleep(self.flags.period_ms / 1e3)
        log_span(self.flags, "computing", began_at)
        gradient = torch.ones_like(self.weights)
        gradient[: self.num_marks] = torch.tensor(marks(self.flags.number, sample, self.flags.groups))
        return self.weights @ gradient


class Counted(Workload):
    """The model with AdamW. Each batch is one number, and no replay reaches the end of the dataset."""

    dataset = range(1 << 24)

    def __init__(self, flags: Any) -> None:
        self.flags = flags
        self.model = CountingModel(flags)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), amsgrad=True, fused=True)
        with flags.journal.with_name("samples").open("a+b") as file:
            file.truncate(2 * flags.groups * np.int64().nbytes)
            self._table = np.memmap(file, np.int64, shape=(2, flags.groups))
        self._nodes: list[int] = []
        self._samples: list[int] = []

    def batch(self, position: int, rank: int, _ranks: int) -> torch.Tensor:
        """Return a rank's share of the step that begins with the job's sample number `position`."""
        return torch.tensor([position + rank])

    def train(self, model: nn.Module, optimizer: Any, batch: Any) -> None:
        """Run one step. The table is read after the all-reduce, a whole sleep before any node changes it."""
        optimizer.zero_grad()
        loss = model(batch.item())
        self._table[:, self.flags.number] = self.flags.node, batch.item()
        loss.backward()
        self._nodes, self._samples = self._table.tolist()
        optimizer.step()

    def after_commit(self) -> dict[str, Any]:
        """Read the step's nodes and samples from the averaged gradient, which no system can misreport."""
        slots = used_slots(self.model.weights.grad[: self.model.num_marks].tolist(), self._samples)
        return {"nodes": [self._nodes[s] for s in slots], "samples": [self._samples[s] for s in slots]}
