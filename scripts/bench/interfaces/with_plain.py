"""A plain loop, under DDP or with `ftkit.prepare`."""

from __future__ import annotations

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import ftkit
from scripts.bench.interfaces.loop import Loop
from scripts.bench.interfaces.task import PLAN, WITH_FTKIT, Model, loaders, new_optimizer


class Plain(Loop):
    """A loop with one model and one optimizer."""

    def __init__(self) -> None:
        self.model = Model()
        self.optimizer = new_optimizer(self.model)
        self.state = {"model": self.model, "optimizer": self.optimizer}
        if WITH_FTKIT:
            self.manager = ftkit.Manager()
            loader, self.validation = loaders(num_replicas=1, rank=0)
            self.model, self.optimizer, self.loader = ftkit.prepare(
                self.manager, self.model, self.optimizer, loader
            )
        else:
            dist.init_process_group("gloo")
            self.loader, self.validation = loaders(num_replicas=PLAN.ranks, rank=dist.get_rank())
            self.model = DistributedDataParallel(self.model)


if __name__ == "__main__":
    Plain().run()
