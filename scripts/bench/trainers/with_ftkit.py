"""One rank that trains with ftkit."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from ftkit.lab.journal import write
from ftkit.runtime.telemetry import TimelineEvent
from scripts.bench.trainers.base import Trainer, read_flags

EVENTS = ("healed", "checkpoint", "resumed")


def _created_at() -> float:
    """Return when this process was created, so that the time of a restart includes the import of torch."""
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    return time.monotonic() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


class WithFtkit(Trainer):
    """A rank of a replica group. It logs its start, its events and its failed steps beside the journal."""

    def __init__(self, flags: Any) -> None:
        super().__init__(flags)
        if flags.ranks > 1 and not dist.is_initialized():
            dist.init_process_group(flags.backend)
        self.wrap()
        self.identity |= {"replica": self.manager.replica_id, "rank": flags.rank}
        self.log("start", monotonic=_created_at())
        self.manager.on_event(self._log_event)

    def wrap(self) -> None:
        """Create the manager, and wrap the model, the optimizer and the dataset."""
        work = self.work
        self.manager = ftkit.Manager(planned_batch=False, **self.flags.manager_options)
        if work.mesh is not None:
            ftkit.replicate(self.manager, work.model)
        elif self.flags.shards > 1:
            mesh = init_device_mesh(self.flags.device, (self.flags.shards,))
            ftkit.fully_shard(self.manager, work.model, units=list(work.model), mesh=mesh)
            work.optimizer = work.new_optimizer()
        else:
            self.model = ftkit.DistributedDataParallel(self.manager, work.model, **self.flags.ddp_options)
        self.manager.register_state({"model": work.model, "optimizer": work.optimizer, **work.more_state})
        self.optimizer = ftkit.Optimizer(self.manager, work.optimizer)
        if work.dataset is not None:
            options = {"epochs": None, "mesh": work.mesh, **self.flags.loader_options}
            self.loader = ftkit.DataLoader(self.manager, work.dataset, self.flags.batch_size, **options)
            self._batches = iter(self.loader)

    def run(self) -> None:
        """Train, and leave the job in order."""
        with self.manager:
            super().run()

    def batch(self) -> Any:
        """Return the next batch of ftkit's loader."""
        return next(self._batches)

    def outcome(self) -> dict[str, Any]:
        """Also return the quorum of the step. An inner step of local training cannot fail."""
        if not getattr(self.optimizer, "committed", True):
            self.log("step", committed=False)
            return {}
        return {
            "step": self.manager.current_step(),
            "batches": self.manager.num_participants() * self.flags.ranks,
            "epoch": self.manager.quorum_id,
            "members": self.manager.members(),
        }

    def save(self) -> None:
        """Ask for a checkpoint."""
        self.manager.save_checkpoint(wait=False)

    def log(self, type: str, **fields: object) -> None:
        """Log something other than a committed step."""
        write(self.flags.journal.with_name("events.jsonl"), type, **self.identity, **fields)

    def _log_event(self, event: TimelineEvent) -> None:
        if event.kind in EVENTS:
            sizes = {name: event.detail.get(name, 0) for name in ("bytes", "bytes_over_group", "seconds")}
            self.log("event", kind=event.kind, **sizes)


if __name__ == "__main__":
    WithFtkit(read_flags()).run()
