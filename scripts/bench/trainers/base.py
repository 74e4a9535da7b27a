"""The training loop of all benchmarks, and its journal.

This module imports almost nothing of ftkit, because those imports would slow down the restarts of torchft and
torchrun.
"""

from __future__ import annotations

import json
import os
import pkgutil
import resource
import signal
import statistics
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch

from ftkit.lab.journal import write
from scripts.bench.calls import RELEASED, answer

DEFAULTS = {
    "workload": "synthetic:Layers",  # A module in `workloads`, and its class.
    "on_call": False,  # Whether the trainer trains only when the benchmark calls it.
    "device": "cpu",
    "backend": "gloo",
    "groups": 1,
    "shards": 1,  # The number of ranks over which the trainer shards the model.
    "manager_options": {},
    "ddp_options": {},
    "loader_options": {},
    "checkpoint_every_steps": 0,
    "quantize": None,
    # The workloads explain the rest.
    "width": 8,
    "model_mib": 0,
    "state_mib": 0,
    "period_ms": 0,
    "speeds": (),
    "samples": 0,
}
LOOK_S = 0.05
"""How long an idle trainer sleeps between two looks for a call. Frequent looks would disturb other jobs."""


def read_flags() -> Any:
    """Return the flags on the command line as attributes, and this process's place in the job."""
    rank = int(os.environ.get("RANK", "0"))
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    number = int(os.environ.get("FTKIT_REPLICA_INDEX", "0")) * ranks + rank
    given = json.loads(sys.argv.pop(1))  # ftkit would take each replica's own flags for another experiment.
    flags = {**DEFAULTS, "rank": rank, "ranks": ranks, "number": number, **given}
    return SimpleNamespace(**flags | {"journal": Path(flags["journal"])})


def place(device: str, number: int, total: int) -> torch.device:
    """Choose the device for the global rank `number`, out of `total` ranks.

    GPUs are assigned round-robin, so ranks may have to share a GPU. NCCL rejects two ranks of one host on the
    same GPU. If GPUs are shared, each rank therefore gets its own `NCCL_HOSTID`, and appears to be on a
    separate host.
    """
    if device == "cpu":
        return torch.device("cpu")
    count = torch.cuda.device_count()
    if total > count:
        os.environ.update({"NCCL_HOSTID": f"ftkit-{number}"})
    # Since torch 2.15, process groups are bound to this GPU.
    os.environ.update({"LOCAL_RANK": str(number % count)})
    torch.cuda.set_device(number % count)
    return torch.device("cuda", number % count)


class Trainer:
    """One rank, which trains alone. A subclass wraps `model` and `optimizer` for its system."""

    def __init__(self, flags: Any) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(0)
        place(flags.device, flags.number, flags.groups * flags.ranks)
        self.flags = flags
        self.work = pkgutil.resolve_name(f"scripts.bench.workloads.{flags.workload}")(flags)
        self.model, self.optimizer = self.work.model, self.work.optimizer
        self.steps = self.position = 0
        """The job's steps and samples so far, for a system that does not count them."""
        self.identity = {"number": flags.number, "pid": os.getpid(), "built_at": time.monotonic()}
        """The fields that every line of this process has."""

    def run(self) -> None:
        """Train until the process is stopped, and answer the benchmark's calls between the steps."""
        if self.flags.on_call:  # A graceful exit would wait for the next step.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        while True:
            answer(self.flags.journal.parent, self.flags.number, self)
            if self.flags.on_call and not self.flags.journal.with_name(RELEASED).exists():
                time.sleep(LOOK_S)
            else:
                self.step()

    def step(self, is_logged: bool = True) -> float:
        """Train one step, and return its milliseconds without the time for logging it."""
        began = time.perf_counter()
        self.train()
        took_ms = 1e3 * (time.perf_counter() - began)
        if is_logged and (outcome := self.outcome()):
            fields = self.identity | outcome | self.work.after_commit()
            write(self.flags.journal, "step", committed=True, **fields)
            every = self.flags.checkpoint_every_steps
            if every and outcome["step"] % every == 0:
                self.save()
        return took_ms

    def block_ms(self, steps: int, is_logged: bool = False) -> float:
        """Train some steps, and return their median. Logging would disturb the timing of tiny steps."""
        return statistics.median(self.step(is_logged) for _ in range(steps))

    def pid(self) -> int:
        """Return the id of this process. An answer also shows that the trainer's setup is over."""
        return os.getpid()

    def memory(self) -> dict[str, int]:
        """Return the peak of the GPU's tensors and its memory outside torch, or else the process's peak."""
        if self.flags.device == "cpu":
            return {"peak_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10}
        free, total = torch.cuda.mem_get_info()
        outside = total - free - torch.cuda.memory_reserved()
        return {"peak_mib": torch.cuda.max_memory_allocated() >> 20, "outside_mib": outside >> 20}

    def train(self) -> None:
        """Train on the next batch."""
        self.work.train(self.model, self.optimizer, None if self.work.dataset is None else self.batch())

    def batch(self) -> Any:
        """Return this rank's next batch from the workload's dataset."""
        batch = self.work.batch(self.position, self.flags.rank, self.flags.ranks)
        self.position += self.flags.ranks * len(batch)
        return batch

    def outcome(self) -> dict[str, Any]:
        """Return the number of the step and of the batches that it has used, or nothing if it has failed."""
        self.steps += 1
        return {"step": self.steps, "batches": self.flags.ranks}

    def save(self) -> None:
        """Begin a checkpoint in the background."""
        raise NotImplementedError


if __name__ == "__main__":
    Trainer(read_flags()).run()
