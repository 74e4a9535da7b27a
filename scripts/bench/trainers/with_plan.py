"""One rank that trains with the loop that the README recommends: a plan, `prepare` and `ftkit.parts`."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader

import ftkit
from scripts.bench.trainers.base import read_flags
from scripts.bench.trainers.with_ftkit import WithFtkit

NUMBERS: Any = range(1 << 24)
"""The samples of a workload that has no dataset. No benchmark reads them to their end."""


class WithPlan(WithFtkit):
    """A rank of a job whose steps have `plan` batches, however many replicas are present."""

    def wrap(self) -> None:
        """Create the manager, and prepare the model, the optimizer and a loader."""
        flags = self.flags
        self.manager = ftkit.Manager(planned_world_size=flags.plan, **flags.manager_options)
        dataset = self.work.dataset
        loader = DataLoader(dataset, flags.batch_size, shuffle=True) if dataset else DataLoader(NUMBERS)
        self.model, self.optimizer, self.loader = ftkit.prepare(
            self.manager, self.model, self.optimizer, loader, **flags.ddp_options
        )
        self._batches = (batch for _ in self.manager.epochs(sys.maxsize) for batch in self.loader)

    def train(self) -> None:
        """Train on this rank's parts of the next step."""
        batch = self.batch()
        self.optimizer.zero_grad()
        self.run_passes(ftkit.parts(batch))
        self.optimizer.step()

    def run_passes(self, parts: Iterator[Any]) -> None:
        """Run the forward and the backward pass of each part."""
        for part in parts:
            self.work.loss(self.model, part).backward()

    def outcome(self) -> dict[str, Any]:
        """Also return the plan of a committed step."""
        outcome = super().outcome()
        return outcome and outcome | {"plan": self.flags.plan}


if __name__ == "__main__":
    WithPlan(read_flags()).run()
