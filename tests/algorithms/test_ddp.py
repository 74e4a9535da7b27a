"""ftkit's DDP wrapper averages gradients as torch's DDP does, while members join and leave."""

from __future__ import annotations

import copy
import gc
import io
import threading
import time
import weakref
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from ftkit.algorithms.buckets import plan_buckets
from ftkit.algorithms.ddp import DistributedDataParallel
from ftkit.algorithms.optimizer import Optimizer
from ftkit.errors import ConfigError
from ftkit.manager import passes_of, wrapper_interface

from .gloo_world import GlooManager, replicas

CAP_MB = 0.0005


_template = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 4))


def model() -> nn.Module:
    return copy.deepcopy(_template)


def batch(rank: int, step: int = 0) -> torch.Tensor:
    return torch.randn(6, 8, generator=torch.Generator().manual_seed(100 * step + rank))


def local_grads(rank: int, steps: tuple[int, ...] = (0,)) -> list[torch.Tensor]:
    alone = model()
    for step in steps:
        alone(batch(rank, step)).square().mean().backward()
    return [p.grad for p in alone.parameters() if p.grad is not None]


def expected(ranks: range | tuple[int, ...], steps: tuple[int, ...] = (0,)) -> list[torch.Tensor]:
    per_rank = [local_grads(r, steps) for r in ranks]
    return [torch.stack(g).mean(0) for g in zip(*per_rank, strict=True)]


def grads(module: nn.Module) -> list[torch.Tensor]:
    return [p.grad.clone() for p in module.parameters() if p.grad is not None]


def test_small_buckets_are_divided_after_the_copy_and_large_ones_during_it() -> None:
    def train(manager: GlooManager) -> tuple[list[int], list[torch.Tensor]]:
        ddp = DistributedDataParallel(manager, nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 60_000)))
        manager.begin()
        nn.init.ones_(ddp.module[1].weight)
        ddp(torch.full((1, 8), manager.rank + 1.0)).sum().backward()
        return manager.divided_by, grads(ddp)[3:]

    with replicas(2) as on_all:
        for divisors, [bias] in on_all(train):
            assert sorted(divisors) == [1, 2]
            assert bias.eq(1).all()


class OwnForward(DistributedDataParallel):
    def forward(self, x):
        return self.module(x)


@pytest.mark.parametrize(("kind", "method"), [(DistributedDataParallel, "forward"), (OwnForward, "__call__")])
def test_the_backward_pass_averages_however_the_wrapper_is_called(kind, method) -> None:
    """`model.forward(x)` skips a module's hooks, but works under DDP. A script may clip right afterwards."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        ddp = kind(manager, model())
        manager.begin()
        getattr(ddp, method)(batch(manager.rank)).square().mean().backward()
        return grads(ddp)

    with replicas(2) as on_all:
        for found in on_all(train):
            torch.testing.assert_close(found, expected(range(2)))


def test_gradients_are_averaged_in_eval_mode_too() -> None:
    """A script may fine-tune in evaluation mode to disable dropout."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB).eval()
        for step in range(3):
            manager.begin()
            ddp.zero_grad()
            ddp(batch(manager.rank, step)).square().mean().backward()
        return grads(ddp)

    with replicas(2) as on_all:
        for found in on_all(train):
            torch.testing.assert_close(found, expected(range(2), (2,)))


@pytest.mark.parametrize(
    "kwargs",
    [
        {},
        {"gradient_as_bucket_view": True},
        {"static_graph": True},
        {"static_graph": True, "find_unused_parameters": True},
        {"find_unused_parameters": True},
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore:You passed find_unused_parameters=true:UserWarning")
def test_gradients_are_averaged_in_every_mode(kwargs: dict[str, Any]) -> None:
    """The test runs several steps in each mode."""

    def train(manager: GlooManager) -> tuple[list[list[torch.Tensor]], list[list[int]]]:
        ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB, **kwargs)
        seen, sent = [], []
        for step in range(3):
            manager.begin()
            ddp.zero_grad()
            ddp(batch(manager.rank, step)).square().mean().backward()
            seen.append(grads(ddp))
            sent.append(manager.sent)
        assert manager.starts == 3
        assert manager.errors == []
        assert manager.models == [ddp.module]
        return seen, sent

    with replicas(2) as on_all:
        for seen, sent in on_all(train):
            for step in range(3):
                torch.testing.assert_close(seen[step], expected(range(2), (step,)))
            assert sent[0] == sent[1] == sent[2], "all steps send the same buckets"
            assert len(sent[0]) >= 3


def test_gradients_can_be_quantized() -> None:
    """All replicas get identical gradients that are close to the exact average."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB, should_quantize="int8")
        manager.begin()
        ddp(batch(manager.rank)).square().mean().backward()
        assert not manager.errors
        return grads(ddp)

    with replicas(2) as on_all:
        first, second = on_all(train)
        assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))
        for found, exact in zip(first, expected(range(2)), strict=True):
            torch.testing.assert_close(found, exact, rtol=0, atol=0.05)
            assert not torch.equal(found, exact), "it was quantised"


@pytest.mark.parametrize("kwargs", [{}, {"static_graph": True}, {"gradient_as_bucket_view": True}], ids=str)
@pytest.mark.slow
def test_a_late_joiner_sends_the_same_buckets(kwargs: dict[str, Any]) -> None:
    """The joiner runs its first backward pass when its peers have already run several."""

    def train(manager: GlooManager) -> list[list[torch.Tensor]]:
        ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB, **kwargs)
        seen = []
        for step in range(4):
            if step == 2 and manager.rank == 1:
                ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB, **kwargs)
            manager.begin()
            ddp.zero_grad()
            ddp(batch(manager.rank, step)).square().mean().backward()
            seen.append(grads(ddp))
        return seen

    with replicas(2) as on_all:
        for seen in on_all(train):
            for step in range(4):
                torch.testing.assert_close(seen[step], expected(range(2), (step,)))


def test_mixed_dtypes_keep_one_order() -> None:
    """There is one flat buffer per dtype, and all replicas must send the buckets in the same order."""

    class Mixed(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = nn.ModuleList(
                nn.Linear(16, 16, dtype=d) for d in (torch.float32, torch.float64) * 3
            )

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            for layer in self.layers:
                x = layer(x.to(layer.weight.dtype)).tanh()
            return x

    _mixed = Mixed()

    def data(rank: int) -> torch.Tensor:
        return torch.randn(3, 16, generator=torch.Generator().manual_seed(rank))

    def train(manager: GlooManager) -> list[torch.Tensor]:
        ddp = DistributedDataParallel(manager, copy.deepcopy(_mixed), bucket_cap_mb=0.0005)
        for step in range(3):
            if step == 1 and manager.rank == 1:
                ddp = DistributedDataParallel(manager, copy.deepcopy(_mixed), bucket_cap_mb=0.0005)
            manager.begin()
            ddp.zero_grad()
            ddp(data(manager.rank)).square().mean().backward()
        assert len(manager.sent) >= 4
        return grads(ddp)

    alone = []
    for rank in range(2):
        m = copy.deepcopy(_mixed)
        m(data(rank)).square().mean().backward()
        alone.append(grads(m))
    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, [(a + b) / 2 for a, b in zip(*alone, strict=True)])


@pytest.mark.parametrize("as_view", [False, True])
def test_accumulated_gradients_are_averaged_once(as_view: bool) -> None:
    def train(manager: GlooManager) -> list[torch.Tensor]:
        ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB, gradient_as_bucket_view=as_view)
        for first in (0, 2, 4):
            manager.begin()
            ddp.zero_grad()
            with ddp.no_sync():
                ddp(batch(manager.rank, first)).square().mean().backward()
                assert manager.sent == []
            ddp(batch(manager.rank, first + 1)).square().mean().backward()
        return grads(ddp)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, expected(range(2), (4, 5)))


def test_a_script_may_keep_all_gradients_in_a_buffer_of_its_own() -> None:
    """The optimizer must see the changes that the script makes in that buffer, such as clipping."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB)
        parameters = list(ddp.parameters())
        buffer = torch.zeros(sum(p.numel() for p in parameters))
        for parameter, part in zip(parameters, buffer.split([p.numel() for p in parameters]), strict=True):
            parameter.grad = part.view_as(parameter)
        for step in range(2):
            manager.begin()
            buffer.zero_()
            ddp(batch(manager.rank, step)).square().mean().backward()
        buffer.mul_(0.5)
        return grads(ddp)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, [grad / 2 for grad in expected(range(2), (1,))])


@pytest.mark.parametrize("way", ["the module is called", "a layer was frozen", "a part is not wrapped"])
def test_gradients_that_no_backward_pass_averaged_are_averaged_at_the_end_of_the_step(way: str) -> None:
    """Otherwise each replica would train on its own samples only."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        whole = model()
        whole[0].requires_grad_(way != "a layer was frozen")
        ddp = DistributedDataParallel(manager, whole[2:] if way == "a part is not wrapped" else whole)
        whole[0].requires_grad_(True)
        optimizer = Optimizer(manager, torch.optim.SGD(whole.parameters()))
        parts = nn.Sequential(*whole[:2], ddp)
        called = {"the module is called": whole, "a layer was frozen": ddp}.get(way, parts)
        for step in range(2):
            manager.begin()
            optimizer.zero_grad()
            called(batch(manager.rank, step)).square().mean().backward()
            passes_of(manager).end()
            num_sent = len(manager.sent)
            passes_of(manager).end()
            assert len(manager.sent) == num_sent, "once is enough"
        return grads(whole)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, expected(range(2), (1,)))


def test_a_layer_unfrozen_after_the_backward_pass_is_not_averaged_in_that_step() -> None:
    """The layer has no gradient yet, and the other gradients have already been averaged."""

    def train(manager: GlooManager) -> None:
        whole = model()
        whole[0].requires_grad_(False)
        ddp = DistributedDataParallel(manager, whole)
        for step, unfrozen in enumerate((False, True)):
            whole[0].requires_grad_(unfrozen)
            manager.begin()
            ddp(batch(manager.rank, step)).square().mean().backward()
            num_sent = len(manager.sent)
            whole[0].requires_grad_(True)
            passes_of(manager).end()
            assert num_sent == len(manager.sent)
            assert (whole[0].weight.grad is not None) == unfrozen

    with replicas(2) as on_all:
        on_all(train)


@pytest.mark.parametrize("also_wrapped", [False, True])
def test_one_of_two_wrapped_models_may_be_called_without_its_wrapper(also_wrapped: bool) -> None:
    """A GAN does this with the discriminator. Gradients that were averaged are not sent again."""

    def train(manager: GlooManager) -> tuple[list[torch.Tensor], list[int]]:
        whole, num_sent = model(), []
        encoder, head = (DistributedDataParallel(manager, part) for part in (whole[:2], whole[2:]))
        for step in range(3):
            manager.begin()
            whole.zero_grad()
            hidden = encoder(batch(manager.rank, step))
            if also_wrapped:
                head(hidden.detach()).square().mean().backward()
            called = head if step == 2 and not also_wrapped else head.module
            called(hidden).square().mean().backward()
            before = len(manager.sent)
            passes_of(manager).end()
            num_sent.append(len(manager.sent) - before)
            if step == 1:
                got = grads(whole)
        return got, num_sent

    with replicas(2) as on_all:
        for got, num_sent in on_all(train):
            wanted = expected(range(2), (1,))
            if also_wrapped:
                wanted[2:] = [2 * grad for grad in wanted[2:]]
            torch.testing.assert_close(got, wanted)
            assert num_sent == [1, 1, int(also_wrapped)]


def test_a_forward_pass_may_return_a_custom_object() -> None:
    """If averaging were deferred to `step()`, each replica would clip by its own norm first."""

    class Answering(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = model()

        def forward(self, x: torch.Tensor) -> SimpleNamespace:
            return SimpleNamespace(count=len(x), scores=[self.model(x)])

    def train(manager: GlooManager) -> list[torch.Tensor]:
        ddp = DistributedDataParallel(manager, Answering())
        manager.begin()
        ddp(batch(manager.rank)).scores[0].square().mean().backward()
        return grads(ddp)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, expected(range(2)))


@pytest.mark.parametrize("accumulates", [False, True])
def test_only_the_called_one_of_two_models_that_share_layers_gets_gradients(
    accumulates: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """With zero gradients, the optimizer would apply weight decay to the other task's head."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        whole, other_head = model(), nn.Linear(32, 1)
        called = DistributedDataParallel(manager, whole)
        DistributedDataParallel(manager, nn.Sequential(*whole[:4], other_head))
        manager.begin()
        with called.no_sync() if accumulates else nullcontext():
            called(batch(manager.rank)).square().mean().backward()
        passes_of(manager).end()
        assert other_head.weight.grad is None
        return grads(whole)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, expected(range(2)))
    assert not caplog.messages


class Branches(nn.Module):
    """Each replica uses a different branch, and no replica uses the last one."""

    def __init__(self) -> None:
        super().__init__()
        self.trunk = nn.Linear(8, 8)
        self.branches = nn.ModuleList(nn.Linear(8, 8) for _ in range(3))

    def forward(self, x: torch.Tensor, branch: int) -> torch.Tensor:
        out: torch.Tensor = self.branches[branch](self.trunk(x))
        return out


_branches = Branches()


def test_a_parameter_that_any_replica_used_is_averaged_on_all_replicas() -> None:
    """Otherwise replicas with different graphs diverge. Unused parameters keep a gradient of None."""

    def train(manager: GlooManager) -> list[torch.Tensor | None]:
        ddp = DistributedDataParallel(manager, copy.deepcopy(_branches), find_unused_parameters=True)
        for _ in range(2):
            manager.begin()
            ddp.zero_grad()
            ddp(batch(manager.rank), manager.rank).square().mean().backward()
        return [None if p.grad is None else p.grad.clone() for p in ddp.parameters()]

    own = []
    for rank in range(2):
        alone = copy.deepcopy(_branches)
        alone(batch(rank), rank).square().mean().backward()
        own.append([torch.zeros_like(p) if p.grad is None else p.grad for p in alone.parameters()])
    with replicas(2) as on_all:
        for got in on_all(train):
            assert [g is None for g in got] == [False] * 6 + [True] * 2
            for g, a, b in zip(got, *own, strict=True):
                if g is not None:
                    torch.testing.assert_close(g, (a + b) / 2)


@pytest.mark.parametrize("warm", [0, 2], ids=["first backward", "later backward"])
def test_survivors_average_their_own_gradients_again_after_a_death(warm: int) -> None:
    """A replica dies during the backward pass, and the others reduce the same gradients without it."""
    finish = threading.Barrier(2)

    def train(manager: GlooManager) -> list[torch.Tensor] | None:
        ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB)
        for step in range(warm):
            manager.begin()
            ddp.zero_grad()
            ddp(batch(manager.rank, step)).square().mean().backward()
        manager.begin()
        ddp.zero_grad()
        if manager.rank == 2:  # this replica sends the first bucket and dies
            sizes = [p.numel() * 4 for p in ddp.parameters()]
            bucket = plan_buckets(sizes, [0] * len(sizes), cap=int(CAP_MB * 2**20))[0]
            wrapper_interface(manager).reduce_bucket(
                torch.full((sum(sizes[i] // 4 for i in bucket),), 1e6), None, False
            )
            while manager.collectives.num_pending() and not manager.errors:
                time.sleep(0.002)
            manager.abort()
            return None

        def salvage() -> None:
            while not manager.errors:
                time.sleep(0.002)
            manager.abort()
            finish.wait(60)
            manager.form("second", manager.rank, 2)
            manager.collectives.resume()

        helper = threading.Thread(target=salvage)
        helper.start()
        ddp(batch(manager.rank, 9)).square().mean().backward()
        helper.join()
        assert not manager.collectives.failed
        return grads(ddp)

    with replicas(3) as on_all:
        first, second, _ = on_all(train)
    assert first is not None
    assert second is not None
    torch.testing.assert_close(first, expected((0, 1), (9,)))
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


def test_nothing_hangs_or_raises_in_a_step_that_has_failed() -> None:
    """The backward pass returns normally, the vote rejects the step, and the next step is correct."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        ddp = DistributedDataParallel(manager, model(), bucket_cap_mb=CAP_MB)
        for step in range(3):
            manager.begin()
            if step == 1:
                manager.collectives.fail()
            ddp.zero_grad()
            ddp(batch(manager.rank, step)).square().mean().backward()
        return grads(ddp)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, expected(range(2), (2,)))


def test_evaluation_starts_no_step() -> None:
    """After the last step the peers have left, so waiting for a quorum would never end."""
    with replicas(1) as on_all:

        def evaluate(manager: GlooManager) -> int:
            ddp = DistributedDataParallel(manager, model())
            with torch.no_grad():
                ddp(batch(0))
            ddp.eval()
            ddp(batch(0))
            return manager.starts

        assert on_all(evaluate) == [0]


def test_a_wrapped_model_can_be_pickled_and_used_in_an_averaged_model() -> None:
    """The file must load without ftkit. A copy of the wrapper does not average gradients."""

    def train(manager: GlooManager) -> None:
        ddp = DistributedDataParallel(manager, model())
        manager.begin()
        ddp(batch(0)).sum().backward()
        for parameter in ddp.parameters():
            parameter.grad = None
        file = io.BytesIO()
        torch.save(ddp.module, file)
        assert b"ftkit" not in file.getvalue()
        mean = torch.optim.swa_utils.AveragedModel(ddp)
        mean.update_parameters(ddp)
        assert torch.equal(mean(batch(0)), ddp.module(batch(0)))
        with copy.deepcopy(ddp).no_sync():
            pass

    with replicas(1) as on_all:
        on_all(train)


def test_a_wrapped_model_can_be_freed_and_copied() -> None:
    """Scripts that rebuild their model would leak it through its hooks."""
    with replicas(1) as on_all:

        def build(manager: GlooManager) -> weakref.ref[nn.Module]:
            manager.models.clear()
            ddp = DistributedDataParallel(manager, model())
            manager.begin()
            ddp(batch(0)).sum().backward()
            copy.deepcopy(ddp.module)
            manager.models.clear()
            manager.begin()
            return weakref.ref(ddp)

        (gone,) = on_all(build)
        gc.collect()
        assert gone() is None


@pytest.mark.parametrize(
    "kwargs",
    [{"process_group": object()}, {"bucket_cap_mb_list": [1]}, {"mixed_precision": object()}],
    ids=" ".join,
)
def test_unsupported_arguments_are_refused_by_name(kwargs: dict[str, Any]) -> None:
    with (
        replicas(1) as on_all,
        pytest.raises(ConfigError, match=next(iter(kwargs))),
    ):
        on_all(lambda manager: DistributedDataParallel(manager, model(), **kwargs))
