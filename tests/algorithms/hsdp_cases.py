"""The functions that ranks run in the tests of `ftkit.replicate`."""

from __future__ import annotations

import copy
import os
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp import fully_shard as torch_fully_shard
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining.schedules import PipelineScheduleSingle, ScheduleGPipe
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import ftkit
from ftkit.algorithms.gradients import local
from ftkit.algorithms.replica import Replica
from ftkit.algorithms.torch_inside import shard_groups
from ftkit.errors import ConfigError
from ftkit.manager import wrapper_interface
from ftkit.preparation.parts.running import Parts
from ftkit.preparation.parts.traces import Traces
from tests.algorithms.hsdp_world import Place, manager
from tests.conftest import wait_until

WIDTH = 13
"""A width that is not divisible by any number of ranks in these tests."""

BUCKET = 200
"""A bucket size in bytes that is small enough to give several buckets."""


class Net(nn.Module):
    """Blocks of uneven shapes; one parameter is never used."""

    def __init__(self) -> None:
        super().__init__()
        self.rounds = 1
        """The number of times that the forward pass runs through the blocks."""
        self.first = nn.Linear(5, WIDTH)
        self.blocks = nn.ModuleList(
            nn.Sequential(nn.Linear(WIDTH, 8), nn.Tanh(), nn.Linear(8, WIDTH)) for _ in range(2)
        )
        self.last = nn.Linear(WIDTH, 1)
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for _ in range(self.rounds):
            for block in self.blocks:
                x = x + block(x)
        return self.last(x)


def batch(number: int, step: int = 0, size: int = 6) -> torch.Tensor:
    return torch.randn(size, 5, generator=torch.Generator().manual_seed(1000 * step + number))


def loss(model: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return model(x).square().mean()


def whole(tensor: torch.Tensor | None) -> torch.Tensor:
    assert tensor is not None
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


def distance(model: nn.Module, alone: nn.Module) -> float:
    """Return the error of the averages against one process's gradients, relative to the largest."""
    apart, largest = 0.0, 0.0
    for ours, theirs in zip(model.parameters(), alone.parameters(), strict=True):
        right = torch.zeros_like(theirs) if theirs.grad is None else theirs.grad
        found = 0.0 if ours.grad is None else whole(ours.grad)  # A commit removes the zeros of unused ones.
        apart = max(apart, (found - right).abs().max().item())
        largest = max(largest, right.abs().max().item())
    return apart / largest


def shard_by_fsdp(model: Net, place: Place) -> int:
    for block in model.blocks:
        torch_fully_shard(block)
    torch_fully_shard(model)
    return place.number


def shard_by_tensors_and_fsdp(model: Net, place: Place) -> int:
    """Apply FSDP on top of tensor parallelism."""
    mesh = init_device_mesh("cpu", (place.ranks // 2, 2), mesh_dim_names=("dp", "tp"))
    for block in model.blocks:
        parallelize_module(block, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        torch_fully_shard(block, mesh=mesh["dp"])
    torch_fully_shard(model, mesh=mesh["dp"])
    return place.group * (place.ranks // 2) + mesh["dp"].get_local_rank()


def shard_on_two_meshes(model: Net, place: Place) -> int:
    """Shard one block with FSDP and one with tensor parallelism, and leave the rest unsharded."""
    mesh = init_device_mesh("cpu", (place.ranks,), mesh_dim_names=("tp",))
    parallelize_module(model.blocks[0], mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    torch_fully_shard(model.blocks[1], mesh=init_device_mesh("cpu", (place.ranks,)))
    return place.group


def gradients(
    place: Place,
    settings: dict[str, Any],
    shard: Callable[[Net, Place], int],
    shares: int,
    rounds: Sequence[int],
) -> list[float]:
    """Average over all ranks, with one step for each number of passes through the blocks.

    Return each step's error against one process with all samples.
    """
    model = Net()
    alone = copy.deepcopy(model)
    own = shard(model, place)
    with manager(settings) as m:
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        steps = ftkit.Optimizer(m, torch.optim.SGD(model.parameters(), lr=0.1))
        distances = []
        for step, model.rounds in enumerate(rounds):
            alone.rounds = model.rounds
            steps.zero_grad()
            alone.zero_grad()
            for ours, theirs in zip(model.parameters(), alone.parameters(), strict=True):
                theirs.data.copy_(whole(ours.detach()))
            loss(model, batch(own, step)).backward()
            loss(alone, torch.cat([batch(n, step) for n in range(shares)])).backward()
            distances.append(distance(model, alone))
            steps.step()
            assert steps.committed
    return distances


def by_no_sync(replica: Replica, model: Any, last: bool) -> AbstractContextManager[None]:
    return nullcontext() if last else replica.no_sync()


def by_no_all_reduce(replica: Replica, model: Any, last: bool) -> AbstractContextManager[None]:
    model.set_requires_all_reduce(last)
    return nullcontext()


def by_no_gradient_sync(replica: Replica, model: Any, last: bool) -> AbstractContextManager[None]:
    model.set_requires_gradient_sync(last)
    return nullcontext()


def micro_batches(place: Place, settings: dict[str, Any], way: Callable[..., Any]) -> Any:
    """Accumulate three micro-batches; return the error and the buckets sent before the last one."""
    model = Net()
    alone = copy.deepcopy(model)
    shard_by_fsdp(model, place)
    with manager(settings) as m:
        replica = ftkit.replicate(m, model, bucket_bytes=BUCKET)
        m.start_step()
        sent = count_buckets(m)
        for part in range(3):
            early = len(sent)
            with way(replica, model, part == 2):
                (loss(model, batch(place.number, part)) / 3).backward()
            everybody = torch.cat([batch(n, part) for n in range(place.groups * place.ranks)])
            (loss(alone, everybody) / 3).backward()
        assert m.should_commit()
    return distance(model, alone), early


def count_buckets(m: ftkit.Manager) -> list[int]:
    """Return a list to which the size of each sent bucket is appended."""
    sent: list[int] = []
    reduce = wrapper_interface(m).reduce_bucket

    def counted(buffer: torch.Tensor, *arguments: Any, **more: Any) -> Any:
        sent.append(buffer.numel())
        return reduce(buffer, *arguments, **more)

    wrapper_interface(m).reduce_bucket = counted  # type: ignore[method-assign]
    return sent


def pipeline(
    place: Place, settings: dict[str, Any], kind: type[PipelineScheduleSingle], sharded: bool
) -> Any:
    """Run a pipeline schedule over two stages, and return the error of this rank's stage."""
    alone = nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 7), nn.Linear(7, 3))
    parts = [alone[:2], alone[2:]]
    module = copy.deepcopy(parts[place.rank])
    if sharded:
        mesh = init_device_mesh("cpu", (place.ranks, 1), mesh_dim_names=("pp", "dp"))
        for layer in module:
            if isinstance(layer, nn.Linear):
                torch_fully_shard(layer, mesh=mesh["dp"])
        torch_fully_shard(module, mesh=mesh["dp"])
    stage = PipelineStage(module, place.rank, place.ranks, torch.device("cpu"))
    schedule = kind(stage, n_microbatches=4, loss_fn=lambda y, target: (y - target).square().mean())
    with manager(settings) as m:
        replica = ftkit.replicate(m, [module], bucket_bytes=BUCKET)
        distances = []
        for step in range(2):
            m.start_step()
            module.zero_grad()
            alone.zero_grad()
            sent = count_buckets(m)
            x, target = batch(place.group, step, 8), torch.zeros(8, 3)
            with nullcontext() if sharded else replica.no_sync():
                schedule.step(*([x] if place.rank == 0 else []), **({"target": target} if place.rank else {}))
            if not sharded:
                replica.average()
            assert len(sent) == len(replica._buckets)
            alone(torch.cat([batch(n, step, 8) for n in range(place.groups)])).square().mean().backward()
            distances.append(distance(module, parts[place.rank]))
            assert m.should_commit()
    return distances


def wait_for_the_other_group(place: Place, settings: dict[str, Any], told: Path, patience_s: float) -> bool:
    """Start group 1's backward pass once group 0 has computed all gradients, or after a timeout.

    Return whether group 0 had finished, because it must not block before that (H1).
    """
    model = Net()
    del model.unused  # otherwise the last bucket is only complete at the end
    shard_by_fsdp(model, place)
    with manager(settings) as m:
        replica = ftkit.replicate(m, model, bucket_bytes=BUCKET)
        ready = False
        for step in range(2):  # buckets are sent early only from the second step on
            m.start_step()
            model.zero_grad()
            result = loss(
                model,
                SignalsBackwardEnd.apply(
                    batch(0).requires_grad_(), told if step and not place.group else None
                ),
            )
            deadline = time.monotonic() + patience_s
            while step and place.group and not ready and time.monotonic() < deadline:
                ready = told.exists()
                time.sleep(0.01)
            result.backward()
            assert m.should_commit()
        assert len(replica._buckets) > 2
    return ready or not place.group


class SignalsBackwardEnd(torch.autograd.Function):
    """An autograd function that writes a file when the input's gradient, the last one, is computed."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, file: Path | None) -> torch.Tensor:
        ctx.file = file
        return x.clone()

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> Any:
        if ctx.file is not None:
            ctx.file.touch()
        return grad, None


def lose_a_group(
    place: Place, settings: dict[str, Any], folder: Path, weighted: bool
) -> tuple[bool, list[bool]]:
    """Kill group 1 in the third joint backward pass, once all groups have entered it.

    In the first two steps after a join, no bucket leaves before the members have compared their sizes.
    A weighted step cannot be salvaged, because the total weight includes all groups.
    Return whether `.grad` holds this group's local gradients, and the outcomes of the steps.
    """
    model = Net()
    shard_by_fsdp(model, place)
    own: dict[torch.Tensor, torch.Tensor] = {}
    committed: list[bool] = []
    with manager(settings | {"min_replicas": 1}) as m:
        # Group 0 may have trained alone for a while.
        m.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        steps = ftkit.Optimizer(m, torch.optim.SGD(model.parameters(), lr=0.1))

        def look(parameter: torch.Tensor) -> None:
            if not place.group:
                (folder / f"{m.current_step()}.{place.rank}").touch()
            elif together >= 2:
                for rank in range(place.ranks):
                    wait_until((folder / f"{m.current_step()}.{rank}").exists)
                os.kill(os.getpid(), signal.SIGKILL)
            assert parameter.grad is not None
            own[parameter] = local(parameter.grad).clone()

        for parameter in model.parameters():
            parameter.register_post_accumulate_grad_hook(look)
        intact, together = False, 0
        alone = 0
        while alone < 3:
            steps.zero_grad()
            if weighted:
                m.set_weight(1.0)
            loss(model, batch(place.number)).backward()
            if m.errored() is not None:
                intact = all(torch.equal(local(p.grad), grad) for p, grad in own.items())
            # A script may stop there.
            ftkit.clip_grad_norm_(m, model.parameters(), 1e9, error_if_nonfinite=True)
            steps.step()
            committed.append(steps.committed)
            alone += together > 0 and m.num_participants() == 1
            together += m.num_participants() == place.groups
        return intact, committed


def catch_in_backward(
    place: Place, settings: dict[str, Any], go_on: bool, report: bool
) -> tuple[int, list[bool], list[float]]:
    """Make group 0 catch an out-of-memory error in the middle of its second backward pass.

    The group continues with the next batch (`go_on`) or votes. Return the number of buckets that had been
    sent, the outcomes of the steps, and the weights.
    """
    model = Net()
    committed: list[bool] = []
    num_sent = 0
    with manager(settings) as m:
        ftkit.replicate(m, model, bucket_bytes=BUCKET)
        steps = ftkit.Optimizer(m, torch.optim.SGD(model.parameters(), lr=0.1))
        samples = [batch(number, size=1)[0] for number in range(6)]
        for x in ftkit.DataLoader(m, samples, epochs=1):
            steps.zero_grad()
            result = loss(model, x)
            if place.group == 0 and len(committed) == 1 and not num_sent:
                sent = count_buckets(m)
                hook = model.first.weight.register_hook(run_out_of_memory)
                with pytest.raises(MemoryError) as caught:
                    result.backward()
                hook.remove()
                num_sent = len(sent)
                if report:
                    m.report_error(caught.value)
                if go_on:
                    committed.append(False)  # the loader abandons the step
                    continue
            else:
                result.backward()
            steps.step()
            committed.append(steps.committed)
    return num_sent, committed, [p.sum().item() for p in model.parameters()]


def run_out_of_memory(grad: torch.Tensor) -> None:
    raise MemoryError("on purpose")


def planted(
    place: Place, settings: dict[str, Any], bug: Callable[..., None], case: Callable[..., Any], *more: Any
) -> Any:
    """Run a case with a bug that its check has to find."""
    with pytest.MonkeyPatch.context() as patch:
        bug(patch)
        return case(place, settings, *more)


def no_bug(patch: pytest.MonkeyPatch) -> None:
    """Plant no bug."""


def last_bucket_leaves_early(patch: pytest.MonkeyPatch) -> None:
    """Plant a bug that makes a rank wait for the other groups in the middle of its backward pass."""

    def is_next_complete(self: Replica, running: Any) -> bool:
        at = len(running.sent)
        return at < len(self._buckets) and running.arrived.issuperset(map(id, self._buckets[at].parameters))

    patch.setattr(Replica, "_is_next_complete", is_next_complete)


def averages_are_always_handed_out(patch: pytest.MonkeyPatch) -> None:
    """Plant a bug that releases the averages even if half of them never arrived."""
    hand_out = Replica._finish

    def finish(self: Replica) -> None:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(self._manager, "errored", lambda: None)
            hand_out(self)

    patch.setattr(Replica, "_finish", finish)


def summed_in(place: Place, settings: dict[str, Any], reduce_dtype: torch.dtype | None) -> float:
    """Average a gradient of 1 + 2**-10, which bfloat16 cannot represent."""
    model = nn.Linear(4, 4, bias=False)
    torch_fully_shard(model)
    with manager(settings) as m:
        ftkit.replicate(m, model, reduce_dtype=reduce_dtype)
        model(torch.full((1, 4), 1 + 2**-10)).sum().backward()
        assert m.should_commit()
    return whole(model.weight.grad).max().item()


def forgotten_parameter(place: Place, settings: dict[str, Any]) -> bool:
    """Train and evaluate a pipeline with an unused parameter, and return whether that has a gradient."""
    mesh = init_device_mesh("cpu", (place.ranks, 1), mesh_dim_names=("pp", "dp"))
    module = Net()
    torch_fully_shard(module, mesh=mesh["dp"])
    stage = PipelineStage(module, 0, 1, torch.device("cpu"), group=mesh["dp"].get_group())
    schedule = ScheduleGPipe(stage, n_microbatches=2, loss_fn=lambda y, _: y.square().mean())
    with manager(settings) as m:
        ftkit.replicate(m, [module])
        steps = ftkit.Optimizer(m, torch.optim.SGD(module.parameters()))
        schedule.step(batch(0), target=torch.zeros(6))
        steps.step()
        assert steps.committed
        has_gradient, sent = module.unused.grad is not None, count_buckets(m)
        if hasattr(schedule, "eval"):  # torch 2.7 lacks it
            schedule.eval(batch(0), target=torch.zeros(6))
        assert not sent
    return has_gradient


def refusal(
    place: Place, settings: dict[str, Any], use: Callable[..., object], make: Callable[[], object]
) -> str:
    """Return the error with which a model or an optimizer is refused."""
    with manager(settings) as m, pytest.raises(ConfigError) as refused:
        use(m, make())
    return str(refused.value)


def by_fsdp1() -> nn.Module:
    wrapped = FullyShardedDataParallel.__new__(FullyShardedDataParallel)
    nn.Module.__init__(wrapped)  # the real constructor requires a GPU
    return nn.Sequential(nn.Linear(4, 4), wrapped)


def over_all_groups() -> nn.Module:
    model = nn.Linear(4, 4)
    torch_fully_shard(model)
    return model


def moments_over_all_groups() -> torch.optim.Optimizer:
    from torch.distributed.optim import (
        ZeroRedundancyOptimizer,
    )  # warns of TorchScript, which is an error here

    return ZeroRedundancyOptimizer(nn.Linear(4, 4).parameters(), torch.optim.Adam)


def shard_in_one_call(place: Place, settings: dict[str, Any]) -> Any:
    """Return how `ftkit.fully_shard` groups parameters, and which rank writes checkpoints."""
    model = Net()
    with manager(settings) as m:
        ftkit.fully_shard(m, model)
        steps = ftkit.Optimizer(m, torch.optim.SGD(model.parameters(), lr=0.1))
        steps.zero_grad()
        loss(model, batch(place.number)).backward()
        steps.step()
        assert steps.committed
        return [len(group.parameters) for group in shard_groups(model)], m.is_checkpoint_group()


def read(place: Place, settings: dict[str, Any], split: bool) -> list[int]:
    """Return the samples of a step, which the ranks of a group either share or split."""
    mesh = init_device_mesh("cpu", (2, 1) if split else (1, 2), mesh_dim_names=("dp", "tp"))
    with manager(settings) as m, ftkit.DataLoader(m, list(range(64)), 4, mesh=mesh["dp"]) as loader:
        next(loader)
        assert m.should_commit()
        return loader.indices


def train_locally(place: Place, settings: dict[str, Any], folder: Path) -> tuple[list[float], list[int]]:
    """Train, save in the middle of a round and stop; or resume from there to the end of the data.

    Return this rank's shard of the global parameters, as saved or loaded, and the samples that it has seen.
    """
    model = nn.Linear(2, 4, bias=False)  # both ranks' shards have the same shape, so a mix-up raises no error
    torch_fully_shard(model)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    seen: list[int] = []
    with manager(settings) as m:
        local_training = ftkit.LocalSGD(m, model, inner, 4)

        def part() -> list[float]:
            with local_training.global_parameters():
                return local(model.weight.detach()).flatten().tolist()

        resumes = folder.exists()
        if resumes:
            saved = local_training.state_dict()
            dcp.load(saved, checkpoint_id=folder)
            local_training.load_state_dict(saved)
        held = part()
        with local_training:
            for x in ftkit.DataLoader(
                m, range(64), 2, epochs=1, mesh=init_device_mesh("cpu", (place.ranks,))
            ):
                inner.zero_grad()
                model(x[:, None].expand(-1, 2) / 64).square().sum().backward()
                inner.step()
                seen += x.tolist()
                if local_training.local_step == 6 and not resumes:
                    dcp.save(local_training.state_dict(), checkpoint_id=folder)
                    return part(), seen[:8]  # the samples after the round are trained on again
    return held, seen


def read_with_whole_sampler(place: Place, settings: dict[str, Any], by_fsdp: bool) -> list[int] | str:
    """Return this rank's samples from the sampler that the README prescribes, or the refusal."""
    model = Net()
    (shard_by_fsdp if by_fsdp else shard_by_tensors_and_fsdp)(model, place)
    sampler = torch.utils.data.DistributedSampler(range(8), num_replicas=1, rank=0)
    found = []
    try:
        with manager(settings) as m:
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            loader = torch.utils.data.DataLoader(range(8), sampler=sampler)
            ftkit.replicate(m, model)
            model, optimizer, loader = ftkit.prepare(m, model, optimizer, loader)
            for _ in m.epochs(1):
                for number in loader:
                    found.append(int(number))
                    loss(model, batch(int(number))).backward()
                    optimizer.step()
    except ConfigError as error:
        return str(error)
    return found


def run_uneven_shares(place: Place, settings: dict[str, Any]) -> list[float]:
    """Return each step's gradient if the second rank's share is shorter, and parts run as in a Trainer."""
    share = torch.tensor([[[1.0], [2.0]], [[4.0], [8.0]]])[place.rank, : 2 - place.rank]
    net = nn.Linear(1, 1, bias=False)
    found = []
    with manager(
        settings | {"job": f"{settings['job']}-{place.group}", "min_replicas": 1}, planned_world_size=2
    ) as m:
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        loader = torch.utils.data.DataLoader(share)
        model, optimizer, loader = ftkit.prepare(m, net, optimizer, loader, divided=True)
        traces = Traces(m)
        while drawn := loader.batches.draw():
            optimizer.zero_grad()
            for _, x in Parts(m, drawn, traces).run():
                model(x).sum().backward()
            found.append(net.weight.grad.item())
            optimizer.step()
    return found
