"""One rank that trains with torch's DDP under torchrun, and resumes from the newest checkpoint."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from scripts.bench.trainers.base import read_flags
from scripts.bench.trainers.saving import SavingTrainer


class WithTorchrun(SavingTrainer):
    """A rank whose failed collective raises an error, after which torchrun restarts all ranks."""

    def __init__(self, flags: Any) -> None:
        super().__init__(flags)
        dist.init_process_group("gloo")
        self.steps, self.position = self.resume().values() or (0, 0)
        self.model = DistributedDataParallel(self.model, gradient_as_bucket_view=True)
        if hasattr(flags, "gloo_timeout_s"):  # The setup keeps the default, because the ranks start apart.
            self.model.process_group.set_timeout(timedelta(seconds=flags.gloo_timeout_s))

    def save(self) -> None:
        """Save on the first rank."""
        if self.flags.rank == 0:
            self.save_with({"step": self.steps, "position": self.position})


if __name__ == "__main__":
    WithTorchrun(read_flags()).run()
