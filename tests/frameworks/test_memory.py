"""Each feature takes the memory that the table in docs/gpus.md states, beyond that of torch's DDP.

On a CPU, the kernel counts the bytes of both columns together. On a GPU, torch's allocators count the device
memory and the pinned memory. `pytest -s` prints the figures.
"""

import ctypes
import gc
import re
import threading
from contextlib import ExitStack, closing
from fractions import Fraction
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ftkit
from ftkit.checkpoint import buffer
from ftkit.loop import host_savepoint
from ftkit.preparation.torch_inside import host_copy
from ftkit.runtime.state.optimizer_state import load_optimizer_state
from tests.algorithms.hsdp_world import World, manager

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

WIDTH, DEPTH = 512, 24
STATE = 3 * 4 * WIDTH * WIDTH * DEPTH
"""The bytes of the weights and of AdamW's moments."""
ROWS = {
    "step": "A step",
    "heal": "a heal",
    "shared": "Several optimizers",
    "muon": "Several optimizers",
    "gan": "GAN",
    "grpo": "GAN",
    "closure": "closure",
    "checkpoint": "Checkpoints",
    "snapshot": "Snapshots",
    "diloco": "DiLoCo",
    "epoch": "within an epoch",
    "structure": "changed model",
}
NOISE = 0.25
"""The share of the state that Python's heap may take. A copy of the weights takes more."""
M_MMAP_THRESHOLD = -3


def documented(feature):
    """Return the least and the most multiple of the state for each column. The job has two replicas."""
    section = (Path(__file__).parents[2] / "docs/gpus.md").read_text().split("## Memory")[1].split("\n#")[0]
    (row,) = (line for line in section.splitlines() if line.startswith("|") and ROWS[feature] in line)
    cells = [re.match(r" (up to )?([0-9/n]+)", cell) for cell in row.split("|")[2:4]]
    most = [float(Fraction(cell[2].replace("n", "2"))) for cell in cells]
    return [0 if cell[1] else number for cell, number in zip(cells, most, strict=True)], most


class WithClosure(torch.optim.AdamW):
    def step(self, closure):
        return super().step(closure)


def train(feature, device, settings):
    """Run three iterations, under torch's DDP if `settings` is None."""
    layers = [nn.Linear(WIDTH, WIDTH, bias=False, device=device) for _ in range(DEPTH)]
    if feature == "lora":
        layers = [*(layer.requires_grad_(False) for layer in layers), nn.Linear(WIDTH, 8, device=device)]
    halves = [nn.Sequential(*layers[::2]), nn.Sequential(*layers[1::2])]
    nets = halves if feature == "gan" else [nn.Sequential(*layers)]
    kind = WithClosure if feature == "closure" else torch.optim.AdamW
    shares = feature in ("shared", "muon")
    optimizers = [kind(net.parameters(), foreach=False) for net in (halves if shares else nets)]
    if feature == "muon":  # More iterations take much longer, but no more memory.
        optimizers[0] = torch.optim.Muon(halves[0].parameters(), ns_steps=1)
    x = torch.ones(2, WIDTH, device=device)

    def iterate():
        for turn in {"gan": (0, 1), "grpo": (0, 0), "lora": (0, 0)}.get(feature, (0,)):
            if feature == "closure":
                optimizers[0].step(lambda: models[0](x).sum().backward())
            else:
                models[turn](x).sum().backward()
                for optimizer in optimizers if shares else [optimizers[turn]]:
                    optimizer.step()
            for optimizer in optimizers:
                optimizer.zero_grad()
        for thread in threading.enumerate():
            if thread.name in ("ftkit-snapshot", "ftkit-checkpoint"):
                thread.join(60)

    with ExitStack() as stack:
        m = None if settings is None else stack.enter_context(manager(settings))
        if m is None:
            models, loop = [nn.parallel.DistributedDataParallel(n, init_sync=False) for n in nets], range(3)
        elif feature == "diloco":
            local = stack.enter_context(ftkit.DiLoCo(m, nets[0], optimizers[0], sync_every=1))
            models, loop = nets, range(3)
        else:
            models = [ftkit.prepare(m, net) for net in nets]
            optimizers = [ftkit.prepare(m, optimizer) for optimizer in optimizers]
            loop = m.steps(3, count="iterations" if feature in ("gan", "grpo", "lora") else "updates")
            if shares or feature == "epoch":
                loader = ftkit.prepare(m, torch.utils.data.DataLoader(range(6)))
                loop = (m.current_step() for _ in m.epochs(1) for _ in loader)
            elif feature == "snapshot":
                loop = m.steps(5)
        for step in loop:
            iterate()
            if m and step == 0 and feature in ("epoch", "structure"):
                if feature == "structure":
                    nets[0].append(nn.Linear(WIDTH, 1, device=device).requires_grad_(False))
                assert m.save_checkpoint()
                raise InterruptedError
        if m and feature == "diloco" and device == "cuda":
            before = torch.cuda.memory_allocated()
            with local.global_parameters():
                assert torch.cuda.memory_allocated() <= before


def interrupt(place, settings, feature, device):
    with pytest.raises(InterruptedError):
        train(feature, device, settings)
    return True


def peak(place, settings, feature, device, with_ftkit):
    """Return by how many bytes a training raises the peak memory of its device, and the pinned memory."""

    def resident(field):
        return 1024 * int(re.search(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())[1])

    def pinned():
        return torch.cuda.host_memory_stats().get("allocated_bytes.current", 0)

    # torch keeps its last DDP model alive, so a tiny one takes that place.
    tiny = nn.parallel.DistributedDataParallel(nn.Linear(1, 1, device=device))
    tiny(torch.ones(1, device=device)).backward()
    torch.manual_seed(place.group if feature == "heal" else 0)
    settings["init_sync"] = feature == "heal"
    buffer._spare.clear()
    host_savepoint.DEVICE_BYTES = 0  # The table leaves out buffers of a fixed size.
    gc.collect()
    if device == "cuda":
        torch.cuda.synchronize()
        torch._C._host_emptyCache()
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated(), pinned()
        assert before[0] < 0.05 * STATE, "an earlier training would distort the peak"
        train(feature, device, settings if with_ftkit else None)
        return torch.cuda.max_memory_allocated() - before[0], pinned() - before[1]
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 16)  # A freed tensor then leaves the process at once.
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    before = resident("VmRSS")
    train(feature, device, settings if with_ftkit else None)
    return resident("VmHWM") - before, 0


@pytest.fixture(scope="module", params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request):
    return request.param


@pytest.fixture(scope="module")
def world(device, tmp_path_factory, etcd_url):
    with closing(World(tmp_path_factory.mktemp("pair"), etcd_url, groups=2, ranks=1, device=device)) as pair:
        for with_ftkit in (False, True):  # The first training also loads code.
            pair.run(peak, "step", device, with_ftkit)
        yield pair


def measure(world, feature, device, **settings):
    """Return the extra memory of the device, and the pinned memory, as multiples of the state."""
    ddp = max(world.run(peak, feature, device, False))[0]
    ours, pinned = map(max, zip(*world.run(peak, feature, device, True, **settings), strict=True))
    extra, pinned = (ours - ddp) / STATE, pinned / STATE
    print(f"{feature} on {device}: {ours / ddp:.3f} of DDP's peak; {extra:.2f} more, {pinned:.2f} pinned")
    return extra, pinned


@pytest.mark.parametrize(
    "feature", [pytest.param(f, marks=[] if f in ("shared", "grpo") else pytest.mark.extended) for f in ROWS]
)
def test_a_feature_takes_the_documented_memory(world, feature, device, tmp_path):
    """Users size their jobs by the table, and a hidden copy of a large model ends the job."""
    if feature == "muon" and not hasattr(torch.optim, "Muon"):
        pytest.skip("Muon needs torch 2.9")
    stored = {"checkpoint_dir": str(tmp_path / "stored")}
    settings = {
        "checkpoint": {**stored, "checkpoint_every": 1},
        "snapshot": {**stored, "snapshot_dir": str(tmp_path / "snapshots"), "snapshot_interval": 1e-9},
    }.get(feature, {})
    if feature in ("epoch", "structure"):
        world.run(interrupt, feature, device, **stored)
        settings = {"resume_from": stored["checkpoint_dir"], "checkpoint_dir": str(tmp_path / "new")}
    extra, pinned = measure(world, feature, device, **settings)
    least, most = documented(feature)
    if settings and feature != "checkpoint":
        most[1] += documented("checkpoint")[1][1]
    if feature in ("diloco", "gan"):  # DDP always keeps the buckets of all models, unlike these.
        least[0] -= 1 / 3
    if device == "cpu":
        assert sum(least) - NOISE < extra < sum(most) + NOISE
    else:
        assert least[0] - 0.05 < extra < most[0] + 0.05
        rounding = 4 / 3 if feature == "diloco" else 1  # Its buffers of 24 MiB get blocks of 32 MiB.
        buffers = 0.6 if feature == "heal" else 0.05  # A transfer has a few pinned ones of a fixed size.
        assert least[1] - 0.05 < pinned < rounding * most[1] + buffers
        assert feature not in ("shared", "muon") or pinned < 0.05, "torch would keep the copy's memory"


def test_a_round_does_not_copy_frozen_weights(world, device):
    """They are a third of `STATE` here, and nearly all of a model with LoRA."""
    extra, pinned = measure(world, "lora", device)
    assert extra < (NOISE if device == "cpu" else 0.05)
    assert pinned < 0.05


def copy_sharded_state(place, settings):
    """Return the device memory that the copy takes, and check that it restores the state."""
    net = nn.Linear(WIDTH, WIDTH, device="cuda")
    fully_shard(net, mesh=init_device_mesh("cuda", (place.ranks,)))
    optimizer = torch.optim.AdamW(net.parameters())

    def step():
        net(torch.ones(2, WIDTH, device="cuda")).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        return net.weight.to_local().cpu()

    step()
    before = torch.cuda.memory_allocated()
    weights, moments = host_copy([net.state_dict(), optimizer.state_dict()])
    taken, expected = torch.cuda.memory_allocated() - before, step()
    net.load_state_dict(weights)
    load_optimizer_state(optimizer, moments)
    assert step().equal(expected)
    return taken


@pytest.mark.gpu
def test_lightnings_copy_of_a_sharded_state_is_on_the_host(tmp_path, etcd_url):
    """A replica that joins within an epoch keeps that copy, and a sharded state may fill the device."""
    with closing(World(tmp_path, etcd_url, groups=1, ranks=2, device="cuda")) as group:
        assert max(group.run(copy_sharded_state)) <= 0
