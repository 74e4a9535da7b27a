"""A replica that `bench checkpoint` kills. It trains one epoch, and stores the weights."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

import torch
from safetensors.torch import save_file

from scripts.bench.trainers.base import Trainer, read_flags
from scripts.bench.trainers.with_ftkit import WithFtkit


class OneEpoch(WithFtkit):
    """A replica that accumulates a fixed global batch, so that the number of replicas does not matter."""

    def wrap(self) -> None:
        """Also create a schedule, whose state a resume must restore too."""
        self._schedule = torch.optim.lr_scheduler.CosineAnnealingLR(self.optimizer, self.flags.steps)
        self.work.more_state = {"schedule": self._schedule}
        super().wrap()

    def run(self) -> None:
        """Train until the data ends."""
        with self.manager, suppress(StopIteration):
            Trainer.run(self)
        save_file(self.work.model.state_dict(), self.flags.journal.with_name(f"weights-{self.flags.number}"))

    def train(self) -> None:
        """Train on this replica's share of the global batch."""
        batches = self.batch()
        self.optimizer.zero_grad()
        self._samples = []
        for numbers, batch in batches:
            (self.work.loss(self.model, batch) * self.loader.loss_scale).backward()
            self._samples += numbers.tolist()
        time.sleep(self.flags.period_ms / 1e3)
        self.optimizer.step()
        if self.optimizer.committed:
            self._schedule.step()

    def outcome(self) -> dict[str, Any]:
        """Also return the samples of the step."""
        return (outcome := super().outcome()) and outcome | {"samples": self._samples}


if __name__ == "__main__":
    OneEpoch(read_flags()).run()
