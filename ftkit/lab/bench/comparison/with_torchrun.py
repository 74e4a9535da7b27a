"""One rank that trains the benchmark's model with torch's DDP, and resumes from the newest checkpoint."""

from __future__ import annotations

import itertools

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ftkit.lab.bench.comparison.saving import Saving
from ftkit.lab.bench.comparison.workload import Workload, order


def main() -> None:
    """Train, and log each step. A failed collective raises an error, and torchrun then restarts all ranks."""
    work = Workload()
    dist.init_process_group("gloo")
    saving, rank, ranks = Saving(work), dist.get_rank(), dist.get_world_size()
    counters = saving.resume() or {"step": 0, "position": 0}
    model = DistributedDataParallel(work.model, gradient_as_bucket_view=True)
    samples = order(len(work.dataset), counters["position"])
    while indices := [*itertools.islice(samples, ranks * work.flags["batch_size"])]:
        loss = work.train(model, work.optimizer, work.batch(indices[rank::ranks]))
        counters = {"step": counters["step"] + 1, "position": counters["position"] + len(indices)}
        work.log(counters["step"], ranks, loss)
        if rank == 0:
            saving.after_step(counters)


if __name__ == "__main__":
    main()
