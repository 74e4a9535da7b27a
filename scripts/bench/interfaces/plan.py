"""What the scripts of `bench phases` train on, and when they evaluate and save."""

from __future__ import annotations

from typing import NamedTuple

EVALUATE_EVERY = 2
"""The epochs between two evaluations. The other changes of an epoch have nothing else to do."""
SLOW_MARK = "slow"
"""The loader is slow if the job's folder has this file. With a flag, ftkit would see another experiment."""


class Plan(NamedTuple):
    """The work of one run."""

    model: str
    """A pretrained encoder, or nothing for a small model with random weights."""
    batch_size: int
    epoch_steps: int
    """The steps of an epoch, which must be an even number."""
    epochs: int
    """In the first run, it is a multiple of five, so that the last step gets a checkpoint."""
    slow_batch_s: float
    """The time in which the slow loader loads a batch."""
    ranks: int = 2

    @property
    def save_every(self) -> int:
        """The steps between two checkpoints. Every other one is in the middle of an epoch."""
        return 5 * self.epoch_steps // 2
