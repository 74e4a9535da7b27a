"""One rank that trains the benchmark's model with torch's DDP, and resumes from the newest checkpoint."""

from __future__ import annotations

import copy
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DistributedSampler

from ftkit.lab.bench.comparison.workload import Workload


def save(state: dict[str, Any], path: Path) -> None:
    """Replace the checkpoint file atomically, without an fsync."""
    torch.save(state, path.with_suffix(".new"))
    path.with_suffix(".new").replace(path)


def main() -> None:
    """Train, and log each step. A failed collective raises an error, and torchrun then restarts all ranks."""
    work = Workload()
    dist.init_process_group("gloo")
    path, step = Path(work.flags["journal"]).with_name("checkpoint.pt"), 0
    if path.exists():
        state = torch.load(path, weights_only=True)
        work.load_state_dict(state)
        step = state["step"]
    model = DistributedDataParallel(work.model, gradient_as_bucket_view=True)
    saving: Future[None] | None = None
    with ThreadPoolExecutor(1) as writer:
        for batch in work.batches(DistributedSampler(work.dataset), first_epoch=step):
            loss = work.train(model, work.optimizer, batch)
            step += 1
            work.log(step, dist.get_world_size(), loss)
            if dist.get_rank() == 0 and step % work.flags["checkpoint_every_steps"] == 0:
                if saving is not None:
                    saving.result()
                saving = writer.submit(save, {**copy.deepcopy(work.state_dict()), "step": step}, path)


if __name__ == "__main__":
    main()
