"""The checkpoints of the benchmark's scripts for torchft and torchrun, which leave that to the script."""

from __future__ import annotations

import copy
import os
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch

from scripts.bench.trainers.base import Trainer


class SavingTrainer(Trainer):
    """A trainer with one checkpoint file, which a background thread replaces atomically and without fsync."""

    def __init__(self, flags: Any) -> None:
        super().__init__(flags)
        self._path = flags.journal.with_name("checkpoint.pt")
        self._writer = ThreadPoolExecutor(1)
        self._pending: Future[None] | None = None

    def resume(self) -> dict[str, int]:
        """Load the model and the optimizer, and return the counters that were saved with them, if any."""
        if not self._path.exists():
            return {}
        state = torch.load(self._path, weights_only=True)
        self.work.load_state_dict(state)
        return dict(state["counters"])

    def save_with(self, counters: dict[str, int]) -> None:
        """Begin a checkpoint of the model, the optimizer and these counters."""
        if self._pending is not None:
            self._pending.result()
        state = {**copy.deepcopy(self.work.state_dict()), "counters": counters}
        self._pending = self._writer.submit(self._write, state)

    def _write(self, state: dict[str, Any]) -> None:
        torch.save(state, draft := self._path.with_suffix(f".{os.getpid()}"))
        draft.replace(self._path)
