"""One model, parallelized within a group in each way that torch offers, and one failure scenario."""

from __future__ import annotations

import copy
import hashlib
import os
import signal
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import pipelining
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.distributed.nn import functional as collective
from torch.distributed.tensor import DTensor, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import ftkit
from ftkit.algorithms.gradients import local
from tests.algorithms.hsdp_cases import BUCKET, whole
from tests.algorithms.hsdp_world import Place, manager
from tests.conftest import wait_until

WIDTH, ROWS, MAX_NORM = 6, 16, 0.05


class Experts(nn.Module):
    """Two experts that take alternate rows. With one expert per rank, the rows are sent between ranks."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.randn(2, WIDTH, WIDTH) / 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        rows = x.unflatten(0, (-1, 2)).transpose(0, 1).contiguous()
        if isinstance(self.weight, DTensor):
            rows = collective.all_to_all_single(torch.empty_like(rows), rows) @ self.weight.to_local()
            rows = collective.all_to_all_single(torch.empty_like(rows), rows)
        else:
            rows = rows @ self.weight
        return x + rows.transpose(0, 1).flatten(0, 1)


class Attention(nn.Module):
    """Attention over all rows, including the rows of other ranks under context parallelism."""

    is_divided = False

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        seen = torch.cat(collective.all_gather(x, torch.distributed.group.WORLD)) if self.is_divided else x
        return x + (x @ seen.T).softmax(-1) @ seen


def blocks(*more: nn.Module) -> nn.Sequential:
    made = [nn.Sequential(nn.Linear(WIDTH, 8), nn.Tanh(), nn.Linear(8, WIDTH)) for _ in range(4)]
    return nn.Sequential(*made[:2], *more, *made[2:])


@dataclass
class Divided:
    """The part of a model that one rank holds."""

    module: nn.Module | list[nn.Module]
    backward: Callable[[torch.Tensor], object]
    """A function that computes the gradients for the rows of the whole group."""


def rows_of(model: nn.Module, mesh: DeviceMesh | None) -> Divided:
    def backward(x: torch.Tensor) -> None:
        model(x if mesh is None else x.chunk(mesh.size())[mesh.get_local_rank()]).square().mean().backward()

    return Divided(model, backward)


def not_at_all(model: nn.Sequential, mesh: DeviceMesh) -> Divided:
    return rows_of(model, None)


def by_fsdp(model: nn.Sequential, mesh: DeviceMesh, **options: Any) -> Divided:
    for part in (*(part for part in model if isinstance(part, nn.Sequential)), model):
        fully_shard(part, mesh=mesh, **options)
    return rows_of(model, mesh)


def by_tensors(model: nn.Sequential, mesh: DeviceMesh) -> Divided:
    for block in model:
        parallelize_module(block, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return rows_of(model, None)


def by_experts(model: nn.Sequential, mesh: DeviceMesh) -> Divided:
    model[2].weight = weight = nn.Parameter(distribute_tensor(model[2].weight, mesh, [Shard(0)]))
    weight.register_hook(lambda grad: grad / mesh.size())  # of the losses of all ranks, which FSDP2 averages
    return by_fsdp(model, mesh, ignored_params={weight})


def by_context(model: nn.Sequential, mesh: DeviceMesh) -> Divided:
    model[2].is_divided = True
    return by_fsdp(model, mesh)


def by_stages(name: str, sharded: bool, model: nn.Sequential, mesh: DeviceMesh) -> Divided:
    mesh = init_device_mesh(mesh.device_type, (2, mesh.size() // 2), mesh_dim_names=("pp", "dp"))
    kind, rank = pipelining.schedules.get_schedule_class(name), mesh["pp"].get_local_rank()
    is_single = issubclass(kind, pipelining.schedules.PipelineScheduleSingle)
    parts = [model[:2], model[2:]] if is_single else [*model]
    own = [rank] if is_single else [rank, 3 - rank if "V" in name else rank + 2]
    device, group = next(model.parameters()).device, mesh["pp"].get_group()
    for at in own if sharded else ():
        fully_shard(parts[at], mesh=mesh["dp"])
    stages = [pipelining.PipelineStage(parts[at], at, len(parts), device, group=group) for at in own]
    schedule = kind(stages[0] if is_single else stages, 4, loss_fn=lambda y, _: y.square().mean())

    def backward(x: torch.Tensor) -> None:
        x = x.chunk(mesh["dp"].size())[mesh["dp"].get_local_rank()]
        schedule.step(*([x] if 0 in own else []), target=x if len(parts) - 1 in own else None)

    return Divided(parts[rank] if name == "GPipe" else [parts[at] for at in own], backward)


SCHEDULES = ("GPipe", "1F1B", "Interleaved1F1B", "LoopedBFS", "InterleavedZeroBubble", "ZBVZeroBubble")
WAYS: dict[str, Callable[[nn.Sequential, DeviceMesh], Divided]] = {
    "whole": not_at_all,
    "fsdp": by_fsdp,
    "offloaded": partial(by_fsdp, offload_policy=CPUOffloadPolicy()),
    "tensors": by_tensors,
    "experts": by_experts,
    "context": by_context,
    **{name: partial(by_stages, name, False) for name in SCHEDULES},
    **{f"{name}+fsdp": partial(by_stages, name, True) for name in SCHEDULES},
}


def rows(name: str, step: int) -> torch.Tensor:
    return torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(10 * step + int(name[-1])))


def life(place: Place, settings: dict[str, Any], way: str, device: str, folder: Path) -> dict[str, Any]:
    """Let the last group join late, and kill a rank of the first group after two joint steps.

    The rank dies in its backward pass. Each rank also trains an unsharded reference model on all rows, and
    reports its error against that reference.
    """
    alone = blocks(*{"experts": [Experts()], "context": [Attention()]}.get(way, []))
    model = copy.deepcopy(alone).to(device)
    divided = WAYS[way](model, init_device_mesh(device, (place.ranks,)))
    own = nn.ModuleList(divided.module if isinstance(divided.module, list) else [divided.module])
    mine = set(own.parameters())
    pairs = [(p, q) for p, q in zip(model.parameters(), alone.parameters(), strict=True) if p in mine]
    inner, beside = (torch.optim.SGD(part.parameters(), lr=1e-3, momentum=0.9) for part in (own, alone))
    told: dict[str, Any] = {"members": [], "committed": [], "apart": 0.0}

    def is_time() -> bool:
        return told["members"].count(place.groups) == 2

    def die(module: nn.Module, _: object, output: torch.Tensor) -> None:
        if is_time() and place.number == 0:
            for other in range(1, place.groups):  # otherwise it might die before their step has started
                wait_until((folder / f"begun.{other}").exists)
            output.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))

    model[0][1].register_forward_hook(die)
    if place.group == place.groups - 1:
        wait_until((folder / "trained").exists, 60)
    with manager(settings | {"min_replicas": 1}) as m:
        for name, part in {"own": own, "inner": inner, "alone": alone, "beside": beside}.items():
            m.register_state_dict_fn(name, part.load_state_dict, part.state_dict)
        ftkit.replicate(m, divided.module, bucket_bytes=BUCKET)
        steps = ftkit.Optimizer(m, inner)
        while told["members"][-3:] != [place.groups, place.groups - 1, place.groups - 1]:
            step = steps.zero_grad()
            if is_time():
                dist.barrier()
                (folder / f"begun.{place.group}").touch()
            try:
                divided.backward(rows(m.replica_id, step).to(device))
            finally:
                if is_time() and place.group == 0:
                    os._exit(1)  # exit regardless of the error that torch reports for the dead rank
            members = m.members()
            beside.zero_grad()
            (sum(alone(rows(name, step)).square().mean() for name in members) / len(members)).backward()
            largest = max(q.grad.abs().max() for _, q in pairs)
            apart = max((whole(p.grad.to(device)).cpu() - q.grad).abs().max() for p, q in pairs) / largest
            norm = ftkit.clip_grad_norm_(m, own.parameters(), MAX_NORM).item()
            apart = max(apart, abs(norm / nn.utils.clip_grad_norm_(alone.parameters(), MAX_NORM) - 1))
            steps.step()
            if steps.committed:
                beside.step()
                told["apart"] = max(told["apart"], float(apart))
                told["members"].append(len(members))
            told["committed"].append(steps.committed)
            if step == 2:
                (folder / "trained").touch()
        state = [*own.parameters(), *(v for s in inner.state.values() for v in s.values())]
        told["state"] = hashlib.sha256(
            b"".join(local(t.detach()).cpu().numpy().tobytes() for t in state)
        ).digest()
    return told
