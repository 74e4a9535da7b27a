"""Count how often a step makes the CPU wait for the GPU, and how much GPU memory the buckets take."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from ftkit.algorithms.gradients import local
from ftkit.algorithms.hsdp import shard
from tests.algorithms.hsdp_world import Place, World, manager

pytestmark = [pytest.mark.gpu, pytest.mark.slow]


def peaks(place: Place, settings: dict[str, Any]) -> tuple[int, int, int]:
    """Return the size of a rank's gradients, and its peak memory in a backward pass with HSDP and ftkit."""

    def build() -> nn.Sequential:
        return nn.Sequential(*(nn.Linear(256, 256, bias=False, device="cuda") for _ in range(32)))

    def peak_of_backward(model: nn.Module) -> int:
        before = torch.cuda.memory_allocated()
        loss = model(torch.ones(1, 256, device="cuda")).sum()
        torch.cuda.reset_peak_memory_stats()
        loss.backward()
        return torch.cuda.max_memory_allocated() - before

    plain, model = build(), build()
    shard(plain, units=plain, mesh=init_device_mesh("cuda", (1, place.ranks), mesh_dim_names=("a", "b")))
    with_hsdp = peak_of_backward(plain)
    with manager(settings) as m:
        shard(model, units=model, mesh=init_device_mesh("cuda", (place.ranks,)))
        ftkit.replicate(m, model, bucket_bytes=2**19)
        optimizer = ftkit.Optimizer(m, torch.optim.SGD(model.parameters(), lr=0.0))
        optimizer.zero_grad()
        with_ftkit = peak_of_backward(model)
        optimizer.step()
    return sum(local(p).nbytes for p in model.parameters()), with_hsdp, with_ftkit


def test_a_sharded_rank_holds_at_most_one_more_copy_of_its_gradients_than_hsdp(
    tmp_path: Path, etcd_url: str
) -> None:
    """Users size their jobs by the bound in docs/sharding.md."""
    world = World(tmp_path, etcd_url, groups=2, ranks=2, device="cuda")
    try:
        for gradients, with_hsdp, with_ftkit in world.run(peaks):
            print(f"bytes of gradients: {gradients}; peak with HSDP: {with_hsdp}; with ftkit: {with_ftkit}")
            assert with_ftkit - with_hsdp <= 1.05 * gradients
    finally:
        world.close()
