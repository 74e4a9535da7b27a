"""The checkpoints of the benchmark's scripts for torchft and torchrun, which leave that to the script."""

from __future__ import annotations

import copy
import os
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch

from ftkit.lab.bench.comparison.workload import Workload


class Saving:
    """One checkpoint file, which a background thread replaces atomically and without an fsync."""

    def __init__(self, work: Workload) -> None:
        self._work = work
        self._path = Path(work.flags["journal"]).with_name("checkpoint.pt")
        self._writer = ThreadPoolExecutor(1)
        self._pending: Future[None] | None = None

    def resume(self) -> dict[str, int]:
        """Load the model and the optimizer, and return the counters that were saved with them, if any."""
        if not self._path.exists():
            return {}
        state = torch.load(self._path, weights_only=True)
        self._work.load_state_dict(state)
        return dict(state["counters"])

    def after_step(self, counters: dict[str, int]) -> None:
        """Begin a checkpoint if one is due after the step `counters["step"]`."""
        if (every := self._work.flags["checkpoint_every_steps"]) and counters["step"] % every == 0:
            if self._pending is not None:
                self._pending.result()
            state = {**copy.deepcopy(self._work.state_dict()), "counters": counters}
            self._pending = self._writer.submit(self._write, state)

    def _write(self, state: dict[str, Any]) -> None:
        torch.save(state, draft := self._path.with_suffix(f".{os.getpid()}"))
        draft.replace(self._path)
