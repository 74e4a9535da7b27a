"""One rank that trains with torch's own DDP or HSDP, as the baseline of a job without faults."""

from __future__ import annotations

import time
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from scripts.bench.figures import bytes_sent
from scripts.bench.trainers.base import Trainer, read_flags


class WithTorch(Trainer):
    """A rank of a job in which the ranks of all replicas form one process group."""

    def __init__(self, flags: Any) -> None:
        super().__init__(flags)
        dist.init_process_group(flags.backend)
        if flags.shards == 1:
            self.model = torch.nn.parallel.DistributedDataParallel(self.model, **flags.ddp_options)
        else:
            shape = flags.ranks // flags.shards, flags.shards
            mesh = init_device_mesh(flags.device, shape, mesh_dim_names=("replicate", "shard"))
            for part in (*self.model, self.model):
                fully_shard(part, mesh=mesh)
            self.optimizer = self.work.new_optimizer()

    def cost_of_step(self, steps: int) -> dict[str, float]:
        """Return the mean milliseconds and the mean bytes sent. The first steps arrange the buckets."""
        before, after = self._counters_after(10), self._counters_after(steps)
        return {name: (after[name] - before[name]) / steps for name in before}

    def _counters_after(self, steps: int) -> dict[str, float]:
        self.block_ms(steps)
        torch.get_device_module(self.flags.device).synchronize()
        return {"ms": 1e3 * time.monotonic(), "bytes": bytes_sent()}


if __name__ == "__main__":
    WithTorch(read_flags()).run()
