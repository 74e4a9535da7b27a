"""One rank that trains the benchmark's model with torch's DDP, and resumes from the newest checkpoint."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from ftkit.lab.bench.comparison.saving import Saving
from ftkit.lab.bench.comparison.workload import Workload


def order(size: int, position: int) -> Iterator[int]:
    """Yield the samples of all epochs from `position` on. The number of ranks does not matter."""
    for epoch in itertools.count(position // size):
        shuffled = torch.randperm(size, generator=torch.Generator().manual_seed(epoch))
        yield from shuffled[max(0, position - epoch * size) :].tolist()


def main() -> None:
    """Train, and log each step. A failed collective raises an error, and torchrun then restarts all ranks."""
    work = Workload()
    dist.init_process_group("gloo")
    saving, rank, ranks = Saving(work), dist.get_rank(), dist.get_world_size()
    counters = saving.resume() or {"step": 0, "position": 0}
    model = DistributedDataParallel(work.model, gradient_as_bucket_view=True)
    samples = order(len(work.dataset), counters["position"])
    while indices := [*itertools.islice(samples, ranks * work.flags["batch_size"])]:
        loss = work.train(model, work.optimizer, torch.stack([work.dataset[i] for i in indices[rank::ranks]]))
        counters = {"step": counters["step"] + 1, "position": counters["position"] + len(indices)}
        work.log(counters["step"], ranks, loss)
        if rank == 0:
            saving.after_step(counters)


if __name__ == "__main__":
    main()
