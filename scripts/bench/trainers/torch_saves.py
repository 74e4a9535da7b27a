"""The process of `bench checkpoint` that saves and loads a state with torch's methods."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp

from scripts.bench.figures import Row, median
from scripts.bench.trainers.base import Trainer, read_flags
from scripts.bench.transfer_side import Stopwatch


class TorchSaves(Trainer):
    """A process that holds the workload `Ballast`, and does not train."""

    def time_saves(self, reps: int, parent: str) -> Row:
        """Measure saving and loading with `torch.save`, `dcp.save` and `dcp.async_save`.

        The methods take turns, `reps` times each. Only one runs at a time, so it can use all CPU cores.
        """
        torch.set_num_threads(len(os.sched_getaffinity(0)))
        state = self.work.tensors()
        folder = Path(parent, "torch")
        api: Any = dcp
        methods: dict[str, Callable[[], Any]] = {
            "torch.save": lambda: torch.save(state, folder / "state.pt"),
            "dcp.save": lambda: api.save(state, checkpoint_id=folder),
            "dcp.async_save": lambda: api.async_save(state, checkpoint_id=folder),
        }
        trials: dict[str, list[Row]] = {name: [] for name in methods}
        for name, save in [*methods.items()] * reps:
            folder.mkdir()
            watch = Stopwatch()
            pending = save()
            stall_s = watch.read().seconds
            if name == "dcp.async_save":
                pending.result()
            for path in folder.iterdir():
                with path.open("rb") as file:
                    os.fsync(file.fileno())
            saved = watch.read()
            began = time.perf_counter()
            del pending
            if name == "torch.save":
                torch.load(folder / "state.pt")
            else:
                api.load(state, checkpoint_id=folder)
            resume_s = time.perf_counter() - began
            trials[name].append(
                {
                    "stall_s": stall_s,
                    "durable_s": saved.seconds,
                    "extra_mib": saved.extra_mib,
                    "resume_s": resume_s,
                }
            )
            shutil.rmtree(folder)
        return {
            name: {
                key: None if rows[0][key] is None else median([row[key] for row in rows]) for key in rows[0]
            }
            for name, rows in trials.items()
        }


if __name__ == "__main__":
    TorchSaves(read_flags()).run()
