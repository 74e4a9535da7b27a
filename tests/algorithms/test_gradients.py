"""`replicate` and `average_gradients` average gradients without a wrapper module."""

from __future__ import annotations

import copy
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from ftkit.algorithms.gradients import Bucket, average_gradients, make_buckets
from ftkit.algorithms.hsdp import _items_of_lists, replicate
from ftkit.algorithms.torch_inside import is_unused
from ftkit.errors import ConfigError
from ftkit.manager import wrapper_interface
from tests.conftest import wait_until

from .gloo_world import GlooManager, replicas

_template = nn.ModuleList(nn.Linear(6, 6) for _ in range(4))


class Chain(nn.Module):
    """Uses only the layers that the caller selects, so that replicas can have different graphs."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = copy.deepcopy(_template)

    def forward(self, x: torch.Tensor, use: tuple[int, ...]) -> torch.Tensor:
        for i in use:
            x = self.layers[i](x).tanh()
        return x


ALL = (0, 1, 2, 3)
BUCKET = 100
"""The bucket size that holds one layer's weight and bias, which have 42 elements."""


def batch(rank: int, step: int = 0) -> torch.Tensor:
    return torch.randn(5, 6, generator=torch.Generator().manual_seed(100 * step + rank))


def grads(module: nn.Module) -> list[torch.Tensor]:
    return [torch.zeros_like(p) if p.grad is None else p.grad.clone() for p in module.parameters()]


def mean(*uses: tuple[int, ...], steps: tuple[int, ...] = (0,)) -> list[torch.Tensor]:
    own = []
    for rank, use in enumerate(uses):
        alone = Chain()
        for step in steps:
            alone(batch(rank, step), use).square().mean().backward()
        own.append(grads(alone))
    return [torch.stack(g).mean(0) for g in zip(*own, strict=True)]


@pytest.mark.parametrize("to_none", [True, False])
def test_replicas_with_different_graphs_average_the_same_buckets(to_none: bool) -> None:
    """A replica that does not use a parameter contributes zeros, and still receives the average."""
    uses = ((0, 1, 3), (3, 2, 0))

    def train(manager: GlooManager) -> list[list[torch.Tensor]]:
        module = Chain()
        replicate(manager, module, bucket_bytes=BUCKET)
        seen = []
        for step in range(3):
            manager.begin()
            module.zero_grad(to_none)
            module(batch(manager.rank, step), uses[manager.rank]).square().mean().backward()
            seen.append(grads(module))
            assert len(manager.sent) >= 3
        assert manager.starts == 3
        return seen

    with replicas(2) as on_all:
        for seen in on_all(train):
            for step in range(3):
                torch.testing.assert_close(seen[step], mean(*uses, steps=(step,)))


def test_accumulated_gradients_are_averaged_once() -> None:
    """This includes parameters that only the accumulating passes have used."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        module = Chain()
        replica = replicate(manager, module, bucket_bytes=BUCKET)
        for _ in range(2):
            manager.begin()
            module.zero_grad()
            with replica.no_sync():
                module(batch(manager.rank), ALL).square().mean().backward()
                assert manager.sent == []
            module(batch(manager.rank), (1, 2)).square().mean().backward()
        return grads(module)

    first, second = mean(ALL, ALL), mean((1, 2), (1, 2))
    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, [a + b for a, b in zip(first, second, strict=True)])


def test_average_gradients_works_after_a_backward_pass_without_hooks() -> None:
    """A third-party loop may not accept a wrapped model."""
    uses = ((0, 1, 3), (3, 2, 0))

    def train(manager: GlooManager) -> list[torch.Tensor]:
        module = Chain()
        manager.begin()
        module(batch(manager.rank), uses[manager.rank]).square().mean().backward()
        average_gradients(manager, module.parameters())
        return grads(module)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, mean(*uses))


def test_only_the_first_bucket_keeps_its_memory_after_the_backward_pass() -> None:
    """Otherwise a copy of all gradients would exist during the update, and one more per micro-batch."""

    def train(manager: GlooManager) -> None:
        module = Chain()
        replicate(manager, module, bucket_bytes=BUCKET)
        buffers: list[weakref.ref[torch.Tensor]] = []
        reduce = wrapper_interface(manager).reduce_bucket

        def noted(buffer: torch.Tensor, *arguments: Any, **more: Any) -> torch.futures.Future[torch.Tensor]:
            buffers.append(weakref.ref(buffer))
            return reduce(buffer, *arguments, **more)

        wrapper_interface(manager).reduce_bucket = noted  # type: ignore[method-assign]
        manager.begin()
        for _ in range(2):
            module(batch(manager.rank), ALL).square().mean().backward()
        assert len(buffers) == 8
        first = buffers[0]()
        assert first is buffers[4]()
        # Gloo releases its references shortly.
        wait_until(lambda: {id(buffer()) for buffer in buffers} == {id(first), id(None)})

    with replicas(2) as on_all:
        on_all(train)


def test_memory_that_a_failed_step_may_still_write_to_is_not_reused() -> None:
    """Otherwise a late write of the old reduction could corrupt the next step's gradients."""
    [bucket] = make_buckets([*torch.nn.Linear(2, 2).parameters()])
    first = bucket.fill()
    bucket.free(is_lost=False)
    assert bucket.fill() is first
    bucket.free(is_lost=True)
    assert bucket.fill() is not first


@pytest.mark.parametrize("keep", [None, lambda g: g, torch.Tensor.detach, torch.Tensor.numpy, lambda g: g[1]])
def test_host_memory_is_reused_only_if_the_script_has_kept_no_gradient(keep) -> None:
    """A script may compare a step's gradients with those of the step before."""
    weight = nn.Parameter(torch.zeros(600, 600))
    [bucket] = make_buckets([weight])

    def average(value):
        weight.grad = torch.full_like(weight, value)
        bucket.fill()
        bucket.hand_out(copies=False)
        bucket.free(is_lost=False)
        return weight.grad.untyped_storage()

    average(0.0)
    first = average(1.0)
    kept = keep and keep(weight.grad)
    assert (average(2.0).data_ptr() == first.data_ptr()) == (keep is None)
    assert (weight.grad == 2).all()
    assert keep is None or (kept == 1).all()


def test_memory_that_was_sent_to_another_process_is_in_use() -> None:
    """A queue of `torch.multiprocessing` moves a gradient's storage into shared memory."""
    own, sent = torch.ones(4).untyped_storage(), torch.ones(4).share_memory_().untyped_storage()
    assert is_unused(own)
    assert not is_unused(sent)


def test_several_backward_passes_in_a_step_add_up() -> None:
    """The second pass starts from gradients that are already averaged and stored in the buckets."""

    def train(manager: GlooManager) -> list[torch.Tensor]:
        module = Chain()
        replicate(manager, module, bucket_bytes=BUCKET)
        manager.begin()
        for step in range(2):
            module(batch(manager.rank, step), ALL).square().mean().backward()
        return grads(module)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, mean(ALL, ALL, steps=(0, 1)))


def test_a_backward_pass_that_raised_does_not_affect_the_next_one() -> None:
    class Raises(torch.autograd.Function):
        @staticmethod
        def forward(ctx: object, x: torch.Tensor) -> torch.Tensor:
            return x.clone()

        @staticmethod
        def backward(ctx: object, g: torch.Tensor) -> torch.Tensor:
            raise ArithmeticError("on purpose")

    def train(manager: GlooManager) -> list[torch.Tensor]:
        module = Chain()
        replicate(manager, module, bucket_bytes=BUCKET)
        manager.begin()
        loss = module(Raises.apply(module(batch(manager.rank), (0,))), (1, 2)).sum()
        with pytest.raises(ArithmeticError):
            loss.backward()
        manager.begin()
        module.zero_grad()
        module(batch(manager.rank), ALL).square().mean().backward()
        return grads(module)

    with replicas(2) as on_all:
        for got in on_all(train):
            torch.testing.assert_close(got, mean(ALL, ALL))


def test_survivors_average_their_own_gradients_again_after_a_death() -> None:
    met = threading.Barrier(2)

    def train(manager: GlooManager) -> list[torch.Tensor] | None:
        module = Chain()
        replicate(manager, module, bucket_bytes=BUCKET)
        manager.begin()
        if manager.rank == 2:
            wrapper_interface(manager).reduce_bucket(torch.full((42,), 1e6), None, False)
            wrapper_interface(manager).reduce_bucket(torch.full((42,), 1e6), None, False)
            while manager.collectives.num_pending() and not manager.errors:
                time.sleep(0.002)
            manager.abort()
            return None

        def salvage() -> None:
            while not manager.errors:
                time.sleep(0.002)
            manager.abort()
            met.wait(60)
            manager.form("second", manager.rank, 2)
            manager.collectives.resume()

        helper = threading.Thread(target=salvage)
        helper.start()
        module(batch(manager.rank), ALL).square().mean().backward()
        helper.join()
        assert not manager.collectives.failed
        return grads(module)

    with replicas(3) as on_all:
        first, second, _ = on_all(train)
    assert first is not None
    torch.testing.assert_close(first, mean(ALL, ALL))
    torch.testing.assert_close(second, first, rtol=0, atol=0)


def test_gradients_have_the_memory_layout_of_their_parameters() -> None:
    """Fused optimizers reject or copy gradients that have a different layout."""
    conv = nn.Conv2d(4, 4, 3).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    template = nn.Sequential(conv, nn.Conv2d(4, 4, 3))

    def train(manager: GlooManager) -> list[bool]:
        module = copy.deepcopy(template)
        replicate(manager, module)
        manager.begin()
        module(torch.ones(1, 4, 8, 8)).sum().backward()
        return [p.grad is not None and p.grad.stride() == p.stride() for p in module.parameters()]

    with replicas(2) as on_all:
        assert all(all(ok) for ok in on_all(train))


def test_removed_hooks_average_nothing() -> None:
    def train(manager: GlooManager) -> list[int]:
        module = Chain()
        replicate(manager, module).remove()
        manager.begin()
        module(batch(0), ALL).sum().backward()
        return manager.sent

    with replicas(1) as on_all:
        assert on_all(train) == [[]]


def test_a_parameter_that_is_frozen_later_gets_no_gradient() -> None:
    """With a zero gradient, the optimizer would apply weight decay to it."""

    def train(manager: GlooManager) -> list[bool]:
        module = Chain()
        replicate(manager, module)
        module.layers[1].requires_grad_(False)
        manager.begin()
        module(batch(0), ALL).sum().backward()
        return [p.grad is None for p in module.parameters()]

    with replicas(1) as on_all:
        assert on_all(train) == [[False, False, True, True, False, False, False, False]]


def test_a_parameter_that_is_unfrozen_later_is_averaged() -> None:
    """This holds even if nothing else is trained. A replica that starts later sends the same buckets."""
    phases = ((2, 3), (0, 1), (1, 2), ALL)

    def train(manager: GlooManager) -> list[list[torch.Tensor | None]]:
        seen = []
        for step, trained in enumerate(phases):
            if step == 0 or (step == 2 and manager.rank == 1):
                module = Chain()
            for i in ALL:
                module.layers[i].requires_grad_(i in trained)
            if step == 0 or (step == 2 and manager.rank == 1):
                replicate(manager, module, bucket_bytes=BUCKET)
            manager.begin()
            module.zero_grad()
            module(batch(manager.rank), ALL).square().mean().backward()
            assert len(manager.sent) == len(trained)
            seen.append([p.grad for i in trained for p in module.layers[i].parameters()])
        return seen

    whole = mean(ALL, ALL)
    with replicas(2) as on_all:
        for seen in on_all(train):
            for got, trained in zip(seen, phases, strict=True):
                torch.testing.assert_close(got, [whole[2 * i + k] for i in trained for k in (0, 1)])


def test_parameters_that_were_replaced_are_noticed() -> None:
    """The new parameters have no hooks, so the replicas would diverge silently."""

    def train(manager: GlooManager) -> None:
        module = nn.Linear(2, 2, device="meta")
        replicate(manager, module)
        module.to_empty(device="cpu")
        with pytest.raises(ConfigError, match=r"weight was replaced after ftkit\.replicate"):
            module(torch.ones(1, 2))

    with replicas(1) as on_all:
        on_all(train)


def test_the_experts_of_a_block_are_gathered_with_it() -> None:
    """Otherwise ranks would wait forever for a rank that skips an expert and does not gather it."""

    def blocks() -> nn.ModuleList:
        experts = (nn.ModuleList(nn.Linear(2, 2) for _ in range(4)) for _ in range(2))
        return nn.ModuleList(nn.ModuleDict({"experts": e, "router": nn.Linear(2, 4)}) for e in experts)

    module = nn.ModuleDict({"stages": nn.ModuleList([blocks(), blocks()]), "head": nn.Linear(2, 2)})
    assert _items_of_lists(module) == [block for stage in module["stages"] for block in stage]


def test_a_frozen_model_is_refused() -> None:
    with replicas(1) as on_all, pytest.raises(ConfigError, match="no parameter"):
        on_all(lambda m: replicate(m, nn.Linear(2, 2).requires_grad_(False)))


def leave_out_what_is_not_used(patch: pytest.MonkeyPatch) -> None:
    fill = Bucket.fill

    def part(self: Bucket, divisor: int) -> torch.Tensor:
        return fill(self, divisor)[: 1 + sum(p.numel() for p in self.parameters if p.grad is not None)]

    patch.setattr(Bucket, "fill", part)


@pytest.mark.parametrize("bug", [None, leave_out_what_is_not_used])
def test_order_and_size_of_buckets_do_not_depend_on_the_graph(
    bug: Callable[[pytest.MonkeyPatch], None] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """H4: replicas may run different graphs. The test also detects a planted bug that breaks this."""
    if bug is not None:
        bug(monkeypatch)

    def train(manager: GlooManager) -> set[tuple[int, ...]]:
        seen = set()
        for use in (ALL, (3, 1), (0,), (2, 2, 0)):
            module = Chain()
            replicate(manager, module, bucket_bytes=BUCKET)
            manager.begin()
            module(batch(0), use).sum().backward()
            seen.add(tuple(manager.sent))
        return seen

    with replicas(1) as on_all:
        [seen] = on_all(train)
    assert (len(seen) == 1) == (bug is None)
