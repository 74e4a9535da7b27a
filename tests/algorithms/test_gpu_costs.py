"""Count how often a step makes the CPU wait for the GPU, and how much GPU memory the buckets take."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from ftkit.algorithms.gradients import local
from ftkit.algorithms.hsdp import shard
from tests.algorithms.hsdp_world import Place, World, manager
from tests.conftest import wait_until
from tests.emulator.control import emulated, host_syncs

pytestmark = [pytest.mark.gpu, pytest.mark.slow]


WIDTH = 16
MOST_SYNCS = {
    "plain": 0,
    "check_gradients two_dtypes batch_norm": 0,
    "check_gradients scaler": 1,
    "two_dtypes constant_buffer no_sync weights clipping allreduce comm_hook find_unused": 0,
    "batch_norm quantized": 0,
    "find_unused idle_layer": 1,
    "scaler": 1,
    "unwrapped": 1,
    "sync_batch_norm": 1,
}
"""The most synchronizations that an ordinary step may have, for each set of options.

The counter does not see the wait at the end of the backward pass, because ftkit polls there. The
vote may also wait once for the check for NaN that follows. That wait depends on timing, so the test polls
until the check has finished.
"""


class Net(nn.Module):
    def __init__(self, options: list[str], depth: int) -> None:
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(depth)))
        if "batch_norm" in options or "sync_batch_norm" in options:
            self.layers.append((nn.SyncBatchNorm if "sync_batch_norm" in options else nn.BatchNorm1d)(WIDTH))
        self.idle = nn.Linear(2, 2) if "idle_layer" in options else None
        self.gain = nn.Parameter(torch.ones(WIDTH, dtype=torch.float64)) if "two_dtypes" in options else 1.0
        if "constant_buffer" in options:
            for index in range(depth):
                self.register_buffer(f"table{index}", torch.ones(WIDTH))

    def forward(self, x: torch.Tensor, mask: torch.Tensor) -> torch.Tensor:
        return (self.layers(x) * mask * self.gain).square().mean()


def syncs_per_step(place: Place, settings: dict[str, Any], options: list[str], depth: int) -> list[int]:
    """Train with one bucket per layer, and return the number of host synchronizations in each step."""
    net = Net(options, depth).cuda()
    batches = torch.rand(9, 4, WIDTH).add(place.group / 10).cuda()  # A larger offset would look sick.
    with manager(settings, digest_every=6, check_gradients="check_gradients" in options) as m:
        model: Any = net
        if place.ranks > 1:
            shard(net, units=net.layers, mesh=init_device_mesh("cuda", (place.ranks,)))
            replica: Any = ftkit.replicate(m, net, bucket_bytes=1)
        elif "unwrapped" not in options:
            replica = model = ftkit.DistributedDataParallel(
                m,
                net,
                bucket_cap_mb=2**-20,
                should_quantize="quantized" in options,
                find_unused_parameters="find_unused" in options,
            )
        if "comm_hook" in options:
            model.register_comm_hook(None, bf16_compress_hook)
        inner = torch.optim.SGD(net.parameters(), lr=0.01)
        m.register_state({"model": net, "optimizer": inner})
        optimizer = ftkit.Optimizer(m, inner)
        scaler = ftkit.GradScaler(m, "cuda", enabled="scaler" in options)
        counts = []
        for x in batches.unbind():
            before = host_syncs()
            optimizer.zero_grad()
            if "weights" in options:
                m.set_weight(place.group + 1)
            if "no_sync" in options:
                with replica.no_sync():
                    model(x, x).backward()
            loss = model(x, x)
            scaler.scale(loss).backward()
            if "clipping" in options:
                ftkit.clip_grad_norm_(m, net.parameters(), 1.0)
            for _ in range(depth if "allreduce" in options else 0):
                m.allreduce(loss.detach().clone()).wait()
            wait_until(torch.cuda.current_stream().query)
            scaler.step(optimizer)
            scaler.update()
            counts.append(host_syncs() - before)
            assert optimizer.committed, m.errored()
    return counts


def check(world: World, options: str, most: int) -> None:
    """Compare 1 bucket with 8. The first three steps set up the job, and step 6 compares the states."""
    few, many = (world.run(syncs_per_step, options.split(), depth) for depth in (1, 8))
    print(f"{options}: {few[0]} with 1 layer, {many[0]} with 8")
    for with_few, with_many in zip(few, many, strict=True):
        assert max(*with_many[3:6], *with_few[3:6], *with_many[7:], *with_few[7:]) <= most
        assert abs(with_many[6] - with_few[6]) <= most  # A result that is ready needs no wait.


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory, etcd_url: str) -> Iterator[World]:
    with closing(World(tmp_path_factory.mktemp("pair"), etcd_url, groups=2, ranks=1, device="cuda")) as world:
        yield world


@emulated
@pytest.mark.parametrize("options", MOST_SYNCS)
def test_the_cpu_waits_for_the_gpu_no_more_often_with_many_buckets(pair: World, options: str) -> None:
    """Each wait leaves the GPU idle until the CPU has launched more work."""
    check(pair, options, MOST_SYNCS[options])


@emulated
def test_a_sharded_rank_waits_for_the_gpu_no_more_often_with_many_buckets(
    tmp_path: Path, etcd_url: str
) -> None:
    """A large sharded model has hundreds of buckets."""
    with closing(World(tmp_path, etcd_url, groups=2, ranks=2, device="cuda")) as world:
        check(world, "no_sync clipping", 0)


def infinite_gradients(place: Place, settings: dict[str, Any]) -> list[bool]:
    """Put an infinity into one of several buckets of one replica, in the second of three steps."""
    net, x = Net(["two_dtypes"], 4).cuda(), torch.ones(4, WIDTH).cuda()
    with manager(settings) as m:
        model = ftkit.DistributedDataParallel(m, net, bucket_cap_mb=2**-20)
        optimizer, found = ftkit.Optimizer(m, torch.optim.SGD(net.parameters(), lr=0.01)), []
        for step in range(3):
            optimizer.zero_grad()
            factor = math.inf if step == place.group == 1 else 0.0
            (model(x, x) + net.layers[2].weight.sum() * factor).backward()
            found.append(m._engine.step.collectives.finite)
            net.zero_grad()
            optimizer.step()
    return found


def test_all_replicas_notice_an_infinite_gradient_on_the_gpu(pair: World) -> None:
    """The replicas then compare their states before the update can spread a corrupt one."""
    assert pair.run(infinite_gradients) == [[True, False, True]] * 2


def one_bad_attempt(place: Place, settings: dict[str, Any]) -> list[bool]:
    """Give one replica a huge gradient in the third attempt, and NaN in the fifth."""
    net, x = Net(["two_dtypes"], 4).cuda(), torch.ones(4, WIDTH).cuda()
    with manager(settings, check_gradients=True) as m:
        model = ftkit.DistributedDataParallel(m, net, bucket_cap_mb=2**-20)
        optimizer, found = ftkit.Optimizer(m, torch.optim.SGD(net.parameters(), lr=0.01)), []
        for factor in (1, 1, 1e6, 1, math.nan, 1):
            optimizer.zero_grad()
            (model(x, x) * (factor if place.group else 1)).backward()
            optimizer.step()
            found.append(optimizer.committed)
    return found


def test_a_bad_gradient_on_the_gpu_is_not_committed(pair: World) -> None:
    """The norms reach the host asynchronously, and must not be read before they have arrived."""
    assert pair.run(one_bad_attempt) == [[True, True, False, True, False, True]] * 2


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
    """Users size their jobs by the bound in docs/gpus.md."""
    with closing(World(tmp_path, etcd_url, groups=2, ranks=2, device="cuda")) as world:
        for gradients, with_hsdp, with_ftkit in world.run(peaks):
            print(f"bytes of gradients: {gradients}; peak with HSDP: {with_hsdp}; with ftkit: {with_ftkit}")
            assert with_ftkit - with_hsdp <= 1.05 * gradients
