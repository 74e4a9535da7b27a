"""One rank of a benchmark job, which trains until it is stopped and logs each step.

In baseline mode, the rank instead runs a fixed number of plain torch steps and records the time per step.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from ftkit.lab.bench.figures import bytes_sent, read_flags, write_result
from ftkit.lab.journal import write

WARM_UP = 10


def open_journal(folder: str, manager: ftkit.Manager) -> Callable[..., None]:
    """Start this replica's JSON log, and return a function that appends a line to the log.

    The first line's timestamp is the time at which the process was created. Measured restart times therefore
    include importing torch.
    """
    path = Path(folder, f"{manager.replica_id}.0.jsonl")
    ticks = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19])
    age = time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")
    log = partial(write, path, replica=manager.replica_id, pid=os.getpid())
    log("start", monotonic=time.monotonic() - age)
    return log


def place_of(manager: ftkit.Manager) -> dict[str, Any]:
    """Return the current quorum id, step number and quorum members, to be logged after a step."""
    return {"epoch": manager.quorum_id, "step": manager.current_step(), "members": manager.members()}


class Net(nn.Sequential):
    """A stack of identical linear blocks."""

    def __init__(self, width: int, mib: int, device: torch.device) -> None:
        """Build a model with `mib` MiB of parameters, or with a single layer if `mib` is 0."""
        torch.manual_seed(0)
        linears = [nn.Linear(width, width, device=device) for _ in range(mib * 2**18 // width**2 or 1)]
        super().__init__(*(nn.Sequential(linear, nn.ReLU()) if mib else linear for linear in linears))
        self.input = torch.rand(1024 if device.type == "cuda" else 8, width, device=device)


def place(device: str, number: int, total: int) -> torch.device:
    """Choose the device for the global rank `number`, out of `total` ranks.

    GPUs are assigned round-robin, so ranks may have to share a GPU. NCCL rejects two ranks of one host on the
    same GPU. If GPUs are shared, each rank therefore gets its own `NCCL_HOSTID`, and appears to be on a
    separate host.
    """
    if device == "cpu":
        return torch.device("cpu")
    count = torch.cuda.device_count()
    if total > count:
        os.environ.update({"NCCL_HOSTID": f"ftkit-{number}"})
    # Since torch 2.15, process groups are bound to this GPU.
    os.environ.update({"LOCAL_RANK": str(number % count)})
    torch.cuda.set_device(number % count)
    return torch.device("cuda", number % count)


def wrap(model: Net, groups: int, ranks: int, manager: ftkit.Manager | None = None) -> nn.Module:
    """Wrap a model for data parallel training: HSDP over `ranks` ranks per group, or DDP if that is 1.

    Use ftkit's implementation if a `manager` is given, and plain torch otherwise.
    """
    if manager is not None:
        if ranks == 1:
            return ftkit.DistributedDataParallel(manager, model)
        ftkit.fully_shard(
            manager, model, units=list(model), mesh=init_device_mesh(model.input.device.type, (ranks,))
        )
    elif ranks == 1:
        return nn.parallel.DistributedDataParallel(model)
    else:
        from torch.distributed.fsdp import fully_shard

        names = ("replicate", "shard")
        mesh = init_device_mesh(model.input.device.type, (groups, ranks), mesh_dim_names=names)
        for part in (*model, model):
            fully_shard(part, mesh=mesh)
    return model


def stepper(net: nn.Module, x: torch.Tensor, optimizer: torch.optim.Optimizer) -> Callable[[], float]:
    """Return a function that runs one training step and returns its duration in seconds."""

    def step() -> float:
        begun = time.perf_counter()
        optimizer.zero_grad()
        net(x).sum().backward()
        optimizer.step()
        return time.perf_counter() - begun

    return step


def train_with_torch(args: Any) -> None:
    """Train all ranks as one plain torch job. Rank 0 writes the milliseconds per step to a file."""
    device = place(args.device, int(os.environ["RANK"]), args.groups * args.ranks)
    dist.init_process_group(args.backend)
    model = Net(args.width, args.model_mib, device)
    net = wrap(model, args.groups, 1 if getattr(args, "copies", False) else args.ranks)
    step = stepper(net, model.input, torch.optim.SGD(model.parameters(), lr=1e-3))

    def train(steps: int) -> float:
        """Run the steps, and return the time at which the device finished them."""
        for _ in range(steps):
            step()
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        return time.monotonic()

    begun = train(WARM_UP)
    step_ms = 1e3 * (train(args.steps) - begun) / args.steps
    if dist.get_rank() == 0:
        write_result(args, "torch", {"step_ms": step_ms})
    dist.barrier()
    # After `destroy_process_group`, DDP's reducer would join gloo's threads while it holds the GIL, which one
    # of them may need.
    os._exit(0)


def place_of_rank(args: Any) -> torch.device:
    """Choose the device for this rank of a job that `ftkit launch` has started."""
    rank, group = int(os.environ.get("RANK", "0")), int(os.environ["FTKIT_REPLICA_ID"].rpartition("-")[2])
    return place(args.device, group * args.ranks + rank, args.groups * args.ranks)


def train_with_ftkit(args: Any) -> None:
    """Train forever as one rank of one replica group."""
    device = place_of_rank(args)
    if args.ranks > 1:
        dist.init_process_group(args.backend)
    step = ftkit_stepper(args, device)
    while True:
        step()


def ftkit_stepper(args: Any, device: torch.device) -> Callable[[], None]:
    """Set up this rank, and return a function that runs one training step and logs the step."""
    rank = int(os.environ.get("RANK", "0"))
    model = Net(args.width, args.model_mib, device)
    extra = torch.ones(int(args.state_mib * 2**18))
    manager = ftkit.Manager()
    net = wrap(model, args.groups, 1 if getattr(args, "copies", False) else args.ranks, manager)
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=1e-3))

    def load(state: Any) -> None:
        model.load_state_dict(state["model"])

    manager.register_state_dict_fn("model", load, lambda: {"model": model.state_dict(), "extra": extra})
    log = open_journal(args.journal, manager) if rank == 0 else lambda *_, **__: None
    kinds = ("healed", "checkpoint")
    manager.on_event(lambda e: log("event", kind=e.kind, **e.detail) if e.kind in kinds else None)

    def step() -> None:
        optimizer.zero_grad()
        loss = net(model.input).mean()
        time.sleep(args.period_ms / 1e3)  # Simulate additional computation.
        loss.backward()
        optimizer.step()
        log("step", committed=optimizer.committed, **place_of(manager))

    return step


def train_locally(args: Any) -> None:
    """Train with DiLoCo until the process is stopped.

    To detect lost steps, the model has a buffer that counts the local optimizer steps. Each synchronization
    averages this counter over the replicas, without applying the outer optimizer to it. A count that is too
    low shows that a completed step was lost.
    """
    model = nn.ParameterList([nn.Parameter(torch.ones(int(args.state_mib * 2**17)))])
    learnt = torch.zeros(1)
    model.register_buffer("learnt", learnt)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    options = {"sync_every": args.sync_every, "should_quantize": args.quantize or False}
    if args.speeds:
        options["fragment_sync_delay"] = None
    with ftkit.Manager() as manager, ftkit.DiLoCo(manager, model, optimizer, **options):
        log = open_journal(args.journal, manager)
        number = int(manager.replica_id.rpartition("-")[2])
        period_s = args.period_ms / 1e3 / (args.speeds[number] if args.speeds else 1.0)
        while True:
            before = manager.current_step()
            time.sleep(period_s)  # Simulate the step's computation.
            learnt.add_(1.0)
            optimizer.step()
            # Counting the bytes is slow, so it is done only once per round.
            sent = bytes_sent() if manager.current_step() > before else 0
            log("step", committed=True, learnt=learnt.item(), bytes=sent, **place_of(manager))


if __name__ == "__main__":
    torch.set_num_threads(1)
    flags = read_flags()
    {"torch": train_with_torch, "ftkit": train_with_ftkit, "locally": train_locally}[flags.how](flags)
