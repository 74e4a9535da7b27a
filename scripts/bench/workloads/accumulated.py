"""The workload of a trace for a job that keeps its batch, whatever the number of nodes.

A step consists of `plan` batches. Each is a sleep, and all together take as much machine time as a step of
`Counted` with all nodes. The nodes note in a shared table who has taken each batch, and the gradient confirms
the table's entries.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch import nn

from scripts.bench.workloads.base import Workload
from scripts.bench.workloads.counted import log_span


class Accumulated(Workload):
    """A model whose gradient begins with the batch's number and the node's, and AdamW."""

    def __init__(self, flags: Any) -> None:
        self.flags = flags
        # With AMSGrad's three moments, the weights are a quarter of the state.
        self.model = nn.Linear(2 + (flags.state_mib << 20) // 32, 1, bias=False, dtype=torch.float64)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), amsgrad=True, fused=True)
        # Consecutive steps have a row each, because a rank of DDP may begin the next before its peers read.
        with flags.journal.with_name("takers").open("a+b") as file:
            file.truncate(2 * flags.plan * np.int64().nbytes)
            self._takers = np.memmap(file, np.int64, shape=(2, flags.plan))
        self._step = 0

    def accumulate(self, model: nn.Module, batches: Iterable[int], weight: float = 1.0) -> None:
        """Run the passes of this node's batches, each of which is its number in the whole job."""
        flags = self.flags
        marks = torch.ones(self.model.in_features, dtype=torch.float64)
        marks[1] = flags.node
        began_at = ended_at = time.monotonic()
        for batch in batches:
            time.sleep(flags.period_ms / 1e3 * flags.groups / flags.plan)
            ended_at = time.monotonic()
            self._step, slot = divmod(batch, flags.plan)
            self._takers[self._step % 2, slot] = flags.node
            marks[0] = batch
            model(marks * weight).backward()
        log_span(flags, "computing", began_at, ended_at)

    def after_commit(self) -> dict[str, Any]:
        """Return the nodes, and the step's batches as one sample, if the gradient is their mean."""
        takers = self._takers[self._step % 2]
        expected = [(self._step + 0.5) * len(takers) - 0.5, takers.mean()]
        if not np.allclose(self.model.weight.grad[0, :2].tolist(), expected, rtol=0, atol=1e-6):
            return {}
        return {"nodes": np.unique(takers).tolist(), "samples": [self._step]}
