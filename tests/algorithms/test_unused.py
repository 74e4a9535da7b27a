"""A bucket does not wait for an unused expert, and the gradients are still those of plain torch."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from contextlib import closing, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from ftkit.algorithms.ddp import DistributedDataParallel
from ftkit.algorithms.hsdp import replicate
from ftkit.algorithms.optimizer import Optimizer
from tests.algorithms import hsdp_world
from tests.algorithms.hsdp_world import Place, World

from .gloo_world import GlooManager, replicas

LAYERS, EXPERTS, WIDTH = 4, 4, 4
LAYER_BYTES = EXPERTS * WIDTH * WIDTH * 4
STEPS = 4

Call = Callable[[nn.Module, torch.Tensor], torch.Tensor]
Gradients = list[torch.Tensor | None]


def directly(expert: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return expert(x)


def reentrant(expert: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return checkpoint(expert, x, use_reentrant=True)


def not_reentrant(expert: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return checkpoint(expert, x, use_reentrant=False)


def also_reentrant(expert: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return expert(reentrant(expert, x))


def by_hook(expert: Any, x: torch.Tensor) -> torch.Tensor:
    """Write the weight's gradient without autograd, as a fused kernel may."""

    def write(grad: torch.Tensor) -> None:
        if expert.weight.grad is None:
            expert.weight.grad = grad.T @ x.detach()
        else:
            expert.weight.grad.addmm_(grad.T, x.detach())

    y = x @ expert.weight.detach().T
    y.register_hook(write)
    return y


class Mixture(nn.Module):
    """Each layer uses one expert, and fills one bucket. No route uses the last expert of a layer."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH, bias=False)
        self.layers = nn.ModuleList(
            nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(EXPERTS)) for _ in range(LAYERS)
        )

    def forward(self, seed: int, call: Call = directly) -> torch.Tensor:
        """Return a loss. The last layer is always called directly, so that its gradient begins the pass."""
        route = random.Random(seed)
        x = torch.randn(3, WIDTH, generator=torch.Generator().manual_seed(seed))
        x = self.first(x.to(self.first.weight.device))
        for layer in self.layers:
            expert = layer[route.randrange(EXPERTS - 1)]
            x = x + (directly if layer is self.layers[-1] else call)(expert, x).tanh()
        return x.square().mean()


_mixture = Mixture()


def one_pass(model: Any, seed: int, call: Call) -> None:
    model(seed, call).backward()


def accumulated(model: Any, seed: int, call: Call) -> None:
    with getattr(model, "no_sync", nullcontext)():
        model(seed + 1000, call).backward()
    model(seed, call).backward()


def two_forward_passes(model: Any, seed: int, call: Call) -> None:
    (model(seed + 1000, call) + model(seed, call)).backward()


def with_penalty(model: Any, seed: int, call: Call) -> None:
    """Reach an expert only through the loss. A walk from the model's output would miss it."""
    penalty = [*model.parameters()][EXPERTS].square().sum()
    (penalty + model(seed, call)).backward()


@dataclass
class Step:
    gradients: Gradients
    num_early: int
    """The number of all-reduces that had started when the last pass reached the first layer."""
    num_buckets: int


def run(
    body: Callable[[Any, int, Call], None],
    call_of: Callable[[int, int], Call],
    wrap: Callable[[GlooManager, Mixture], Any] | None = None,
) -> list[list[Step]]:
    """Train two replicas, compare each gradient with plain torch, and return the steps of each replica."""

    def train(manager: GlooManager) -> list[Step]:
        model, early, steps = copy.deepcopy(_mixture), [], []
        model.first.weight.register_hook(lambda _: early.append(len(manager.sent)))
        options = {"bucket_cap_mb": LAYER_BYTES / 2**20, "find_unused_parameters": True}
        wrapped = wrap(manager, model) if wrap else DistributedDataParallel(manager, model, **options)
        for step in range(STEPS):
            manager.begin()
            model.zero_grad()
            before = manager.passes.num_allreduces
            body(wrapped, 10 * step + manager.rank, call_of(step, manager.rank))
            num_buckets = len(manager.sent) - (manager.passes.num_allreduces - before)
            gradients = [None if p.grad is None else p.grad.clone() for p in model.parameters()]
            steps.append(Step(gradients, early[-1], num_buckets))
        assert not manager.errors
        return steps

    with replicas(2) as on_all:
        found = on_all(train)
    for step in range(STEPS):
        plain = copy.deepcopy(_mixture)
        for rank in range(2):
            body(plain, 10 * step + rank, call_of(step, rank))
        expected = [None if p.grad is None else p.grad / 2 for p in plain.parameters()]
        assert any(grad is None for grad in expected)
        for steps in found:
            torch.testing.assert_close(steps[step].gradients, expected)
    return found


@pytest.mark.parametrize("call", [directly, not_reentrant])
@pytest.mark.parametrize("body", [one_pass, accumulated, two_forward_passes])
def test_buckets_with_unused_experts_are_sent_during_the_backward_pass(body, call) -> None:
    """Otherwise a mixture of experts communicates only after it has computed, unlike under DDP."""
    for steps in run(body, lambda *_: call):
        assert [step.num_early for step in steps] == [0] + [LAYERS] * (STEPS - 1)
        assert {step.num_buckets for step in steps} == {LAYERS + 1}


def test_a_bucket_waits_for_an_expert_that_only_the_loss_uses() -> None:
    for steps in run(with_penalty, lambda *_: directly):
        assert [step.num_early for step in steps] == [0] + [LAYERS - 1] * (STEPS - 1)
        assert {step.num_buckets for step in steps} == {LAYERS + 1}


def test_replicate_skips_unused_experts_too() -> None:
    def wrap(manager: Any, model: Mixture) -> Mixture:
        replicate(manager, model, bucket_bytes=LAYER_BYTES, find_unused_parameters=True)
        return model

    for steps in run(one_pass, lambda *_: directly, wrap):
        assert steps[-1].num_early == LAYERS


@pytest.mark.parametrize("body", [one_pass, accumulated])
def test_reentrant_checkpoints_send_each_bucket_once(body) -> None:
    """Their parameters are not in the graph, and look unused."""
    for steps in run(body, lambda *_: reentrant):
        assert {step.num_buckets for step in steps} == {LAYERS + 1}


@pytest.mark.parametrize("call", [reentrant, also_reentrant, by_hook])
@pytest.mark.parametrize("body", [one_pass, accumulated])
def test_a_gradient_that_arrives_after_its_bucket_was_sent_is_averaged(body, call) -> None:
    """One replica begins to hide gradients from the graph. All send their buckets again, in one step only."""
    for steps in run(body, lambda step, rank: call if rank and step in (1, 3) else directly):
        assert [step.num_buckets // (LAYERS + 1) for step in steps] == [1, 2, 1, 1]


def test_an_allreduce_in_the_backward_pass_keeps_its_place_among_the_buckets() -> None:
    """One replica's first bucket waits for a layer beyond the all-reduce, which its peer does not use."""

    def train(manager: GlooManager) -> list[int]:
        model = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(5))

        def forward(x: torch.Tensor) -> torch.Tensor:
            x = model[2](model[0](x)) if manager.rank else model[0](x)
            x.register_hook(lambda _: manager.allreduce(torch.ones(1)) and None)
            return model[4](x * 2)

        model.forward = forward  # type: ignore[method-assign]
        options = {"bucket_cap_mb": 3 * WIDTH * WIDTH * 4 / 2**20, "find_unused_parameters": True}
        wrapped = DistributedDataParallel(manager, model, **options)
        # gloo would abort the process on a mismatch, so the sizes are only recorded.
        manager.collectives._launch = lambda call: manager.sent.append(call.tensor.numel())
        for _ in range(3):
            manager.begin()
            wrapped(torch.ones(WIDTH)).sum().backward()
        return manager.sent

    with replicas(2) as on_all:
        first, second = on_all(train)
    assert first == second


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch's compiler reads that of its inputs.
def test_compiled_experts_overlap_too() -> None:
    compiled = torch.compile(lambda weight, x: x @ weight.T, backend="aot_eager")

    def call(expert: Any, x: torch.Tensor) -> torch.Tensor:
        return compiled(expert.weight, x)

    one_pass(copy.deepcopy(_mixture), 0, call)  # The replicas' threads must not compile side by side.
    for steps in run(one_pass, lambda *_: call):
        assert steps[-1].num_early == LAYERS


def hidden_in_a_job(place: Place, settings: dict[str, Any], device: str, peer_is_dense: bool) -> list[bool]:
    """Hide one replica's experts from the graph in the second of four attempts, and return the commits."""

    def loss(model: Any, attempt: int, group: int) -> torch.Tensor:
        own = model(10 * attempt + group, reentrant if group and attempt == 1 else directly)
        return own + sum(p.square().sum() for p in model.parameters()) if peer_is_dense and not group else own

    torch.manual_seed(0)
    model, committed = Mixture().to(device), []
    with hsdp_world.manager(settings) as m:
        options = {"bucket_cap_mb": LAYER_BYTES / 2**20, "find_unused_parameters": True}
        wrapped = DistributedDataParallel(m, model, **options)
        optimizer = Optimizer(m, torch.optim.SGD(model.parameters(), lr=0.1))
        for attempt in range(4):
            optimizer.zero_grad()
            plain = copy.deepcopy(model)
            loss(wrapped, attempt, place.group).backward()
            optimizer.step()
            committed.append(optimizer.committed)
            (sum(loss(plain, attempt, group) for group in range(2)) / 2).backward()
            if optimizer.committed:
                torch.testing.assert_close(*([p.grad for p in one.parameters()] for one in (model, plain)))
    return committed


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_no_step_commits_without_a_late_gradient(tmp_path: Path, etcd_url: str, device: str) -> None:
    """A GPU that has all gradients does not wait for the counts, so only repeating the step reaches it."""
    with closing(World(tmp_path, etcd_url, groups=2, ranks=1, device=device)) as world:
        assert world.run(hidden_in_a_job, device, False) == [[True] * 4] * 2
        assert world.run(hidden_in_a_job, device, True) == [[True, device == "cpu", True, True]] * 2
