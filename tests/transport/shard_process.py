"""Rank processes of a real gloo group that hold shards, and publish them or fetch other shards."""

from __future__ import annotations

from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from transport import HTTPTransport, Progress

SHAPES = {
    "first": ((1001, 300), 0),
    "second": ((200, 1003), 1),
    "middle": ((6, 40, 50), 1),
    "short": ((3, 7), 0),
    "bias": ((1000,), 0),
    "large": ((3000, 1000), 0),
}
"""The global shape and the sharded dimension of each tensor."""


def whole_tensors(fill: float = 1.0) -> dict[str, torch.Tensor]:
    """Return the unsharded tensors."""
    generator = torch.Generator().manual_seed(7)
    return {name: fill * torch.randn(shape, generator=generator) for name, (shape, _) in SHAPES.items()}


def make_state(mesh: DeviceMesh, fill: float = 1.0) -> dict[str, Any]:
    """Return this rank's state, which has DTensors of all kinds as well as other values."""
    wholes = whole_tensors(fill)
    state: dict[str, Any] = {
        name: distribute_tensor(whole, mesh, [Shard(SHAPES[name][1])]) for name, whole in wholes.items()
    }
    state["everywhere"] = distribute_tensor(wholes["second"].t(), mesh, [Replicate()])
    state["tied"] = state["first"]
    state["plain"] = wholes["short"].clone()
    state["many"] = [distribute_tensor(torch.full((8,), fill * i), mesh, [Shard(0)]) for i in range(400)]
    state["step"] = int(7 * fill)
    return state


def make_trainer(mesh: DeviceMesh, steps: int) -> dict[str, Any]:
    """Return the state of a model under FSDP2 and its Adam, after some steps."""
    torch.manual_seed(3)
    model = torch.nn.Sequential(torch.nn.Linear(64, 130), torch.nn.ReLU(), torch.nn.Linear(130, 10))
    for layer in model:
        fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.Adam(model.parameters())
    for _ in range(max(steps, 1)):
        # The input is the same on every rank, so that the result does not depend on the number of ranks.
        model(torch.linspace(-1, 1, 640).view(10, 64)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    if not steps:
        for tensor in tensors(state):
            (tensor.to_local() if isinstance(tensor, DTensor) else tensor).zero_()
    return state


def tensors(value: Any) -> list[torch.Tensor]:
    """Return all tensors of a state, in order."""
    if isinstance(value, torch.Tensor):
        return [value.detach()]
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    return [tensor for item in items for tensor in tensors(item)]


def local(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's local part."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def source(rank: int, size: int, store: str, trainer: bool, pipe: Connection) -> None:
    """Publish this rank's state until the test asks the process to exit."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
    mesh = init_device_mesh("cpu", (size,))
    with HTTPTransport(token="secret", chunk_bytes=1 << 20) as transport:
        transport.publish("v", make_trainer(mesh, 2) if trainer else make_state(mesh))
        pipe.send(transport.address)
        pipe.recv()
    dist.destroy_process_group()


def joiner(rank: int, size: int, store: str, trainer: bool, pipe: Connection) -> None:
    """Fetch this rank's part from the given shards, check it, and report the number of bytes received."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
    mesh = init_device_mesh("cpu", (size,))
    into = make_trainer(mesh, 0) if trainer else make_state(mesh, 0.0)
    right = make_trainer(mesh, 2) if trainer else make_state(mesh)
    pointers = [local(tensor).data_ptr() for tensor in tensors(into)]
    last: list[Progress] = []
    pipe.send("ready")
    shards = pipe.recv()
    with HTTPTransport(token="secret") as transport:
        got: Any = transport.fetch_shards(shards, "v", into, deadline_s=60, progress=last.append)
    differences = [
        i
        for i, (a, b) in enumerate(zip(tensors(got), tensors(right), strict=True))
        if not torch.equal(local(a), local(b)) or type(a) is not type(b)
    ]
    seen: dict[int, int] = {local(t).data_ptr(): local(t).nbytes for t in tensors(right)}
    pipe.send(
        {
            "differences": differences,
            "in_place": [local(tensor).data_ptr() for tensor in tensors(got)] == pointers,
            "received": sum(s.bytes_received for s in last[-1].sources),
            "needed": sum(seen.values()),
            "step": got.get("step"),
        }
    )
    pipe.recv()
    dist.destroy_process_group()


def trainer_of(shape: tuple[int, ...], steps: int) -> dict[str, Any]:
    """Return the state of a model under FSDP2, and over tensor parallelism if the mesh has two dimensions."""
    torch.manual_seed(3)
    model = torch.nn.Sequential(torch.nn.Linear(6, 26), torch.nn.ReLU(), torch.nn.Linear(26, 5))
    mesh = init_device_mesh("cpu", shape, mesh_dim_names=("dp", "tp")[: len(shape)])
    if len(shape) == 2:
        parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    fully_shard(model, mesh=mesh["dp"])
    optimizer = torch.optim.Adam(model.parameters())
    for _ in range(steps):
        model(torch.linspace(-1, 1, 24).view(4, 6)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def source_with_mesh(rank: int, size: int, store: str, shape: tuple[int, ...], pipe: Connection) -> None:
    """Publish a trainer's state, and report the address and the full tensors."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
    state = trainer_of(shape, 3)
    with HTTPTransport(token="secret") as transport:
        transport.publish("v", state)
        pipe.send((transport.address, wholes(state)))
        pipe.recv()
    dist.destroy_process_group()


def joiner_with_mesh(rank: int, size: int, store: str, shape: tuple[int, ...], pipe: Connection) -> None:
    """Fetch into a trainer with a different sharding layout, and report the full tensors."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=size)
    into = trainer_of(shape, 1)
    pipe.send("ready")
    shards = pipe.recv()
    with HTTPTransport(token="secret") as transport:
        pipe.send(wholes(transport.fetch_shards(shards, "v", into, deadline_s=60)))
    pipe.recv()
    dist.destroy_process_group()


def wholes(state: Any) -> list[list[float]]:
    """Return the full tensors, gathered from all ranks."""
    return [
        (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).flatten().tolist()
        for tensor in tensors(state)
    ]
