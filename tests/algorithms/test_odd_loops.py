"""Unusual but plausible loops neither make replicas diverge nor lose gradients."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import ftkit
from ftkit.algorithms.hsdp import replicate
from ftkit.manager import passes_of

from .conftest import Replicas


class Twice(nn.Module):
    """Uses one layer in two checkpoints."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.last = nn.Linear(4, 4), nn.Linear(4, 4)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.first(x)
        parts = [checkpoint(self.last, part, use_reentrant=True) for part in hidden.chunk(2)]
        return torch.cat(parts)


@pytest.mark.filterwarnings("ignore:.*reentrant.*")
def test_a_gradient_that_comes_in_parts_is_averaged_whole() -> None:
    x, plain = torch.randn(4, 4), Twice()
    plain(x).square().sum().backward()
    with ftkit.Manager(alone=True) as manager:
        wrapped = ftkit.DistributedDataParallel(manager, Twice(), bucket_cap_mb=1e-6)
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD(wrapped.parameters(), lr=0.0))
        optimizer.zero_grad()
        wrapped(x).square().sum().backward()
        for own, right in zip(wrapped.parameters(), plain.parameters(), strict=True):
            assert torch.allclose(own.grad, right.grad)  # type: ignore[arg-type]


class Recomputing(nn.Module):
    """Four layers, of which those in `recomputed` have a reentrant checkpoint each."""

    def __init__(self, recomputed) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(4, 4).double() for _ in range(4))
        self.recomputed = recomputed

    def forward(self, x):
        for at, layer in enumerate(self.layers):
            x = checkpoint(layer, x, use_reentrant=True) if at in self.recomputed else layer(x)
        return x


@pytest.mark.parametrize("bucket_bytes", [1, 1 << 20])
@pytest.mark.parametrize("recomputed", [(3,), (1, 2), (1, 2, 3)], ids=str)
def test_a_model_without_a_wrapper_averages_once_however_many_passes_are_nested(
    replicas: Replicas, recomputed, bucket_bytes
) -> None:
    """The compiler removes a reentrant checkpoint, except on a replica that has stopped recompiling."""
    rows = torch.arange(16.0).double().view(2, 2, 4) / 16
    models = Recomputing(()), Recomputing(recomputed)  # The replicas' threads would share one generator.

    def run(manager, group):
        model = models[group]
        replicate(manager, model, bucket_bytes=bucket_bytes)
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.0))
        for _ in range(2):
            optimizer.zero_grad()
            model(rows[group]).square().mean().backward()
            gradients = [parameter.grad.clone() for parameter in model.parameters()]
            optimizer.step()
            assert optimizer.committed
        return gradients

    plain = Recomputing(())
    plain(rows).square().mean().backward()
    for gradients in replicas(2, run):
        torch.testing.assert_close(gradients, [parameter.grad for parameter in plain.parameters()])


def test_each_of_two_backward_passes_over_one_forward_averages(caplog: pytest.LogCaptureFixture) -> None:
    """The second pass must not be mistaken for one that bypasses the wrapped model."""
    with ftkit.Manager(alone=True) as manager:
        wrapped = ftkit.DistributedDataParallel(manager, nn.Linear(2, 2))
        out = wrapped(torch.ones(1, 2))
        out.sum().backward(retain_graph=True)
        out.square().sum().backward()
        assert passes_of(manager).num_ended == 2
    assert not caplog.records


def test_after_one_backward_pass_no_optimizer_uses_the_gradients_of_a_lost_step() -> None:
    with ftkit.Manager(alone=True) as manager:
        model = nn.Linear(2, 2)
        wrapped = ftkit.DistributedDataParallel(manager, model)
        optimizers = [
            ftkit.Optimizer(manager, torch.optim.SGD([parameter], lr=0.1), name=name)
            for name, parameter in model.named_parameters()
        ]
        for is_lost in (False, True, False):
            for optimizer in optimizers:
                optimizer.zero_grad()
            wrapped(torch.ones(1, 2)).sum().backward()
            if is_lost:
                manager.report_error(RuntimeError("as when a member has died"))
            committed = []
            for optimizer in optimizers:
                optimizer.step()
                committed.append(optimizer.committed)
            assert committed == [not is_lost] * 2


def test_a_lost_step_costs_one_step_if_the_script_never_begins_steps() -> None:
    """The model is not wrapped, and its own `zero_grad` is called."""
    with ftkit.Manager(alone=True) as manager:
        model = nn.Linear(2, 2)
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
        committed = []
        for number in range(4):
            model.zero_grad()
            model(torch.ones(1, 2)).sum().backward()
            if number == 1:
                manager.start_step()
                manager.report_error(RuntimeError("as when a member has died"))
            optimizer.step()
            committed.append(optimizer.committed)
        assert committed == [True, False, True, True]


def test_a_model_that_is_frozen_for_a_while_may_be_one_with_unused_parameters() -> None:
    with ftkit.Manager(alone=True) as manager:
        actor, critic = (
            ftkit.DistributedDataParallel(manager, nn.Linear(2, 2), find_unused_parameters=True)
            for _ in range(2)
        )
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD(actor.parameters(), lr=0.1))
        critic.requires_grad_(False)
        optimizer.zero_grad()
        critic(actor(torch.ones(1, 2))).sum().backward()
        optimizer.step()
        assert optimizer.committed


def test_averaging_a_loss_does_not_count_as_averaging_the_gradients(replicas: Replicas) -> None:
    """Otherwise each replica would update the unwrapped parameters with its own gradients."""

    def train(manager: ftkit.Manager, i: int) -> list[float]:
        model = nn.Linear(3, 1, bias=False)
        manager.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
        for _ in range(3):
            optimizer.zero_grad()
            loss = model(torch.full((1, 3), i + 1.0)).sum()
            loss.backward()
            manager.allreduce(loss.detach().clone()).wait()
            optimizer.step()
        return model.weight.detach().flatten().tolist()

    first, second = replicas(2, train)
    assert first == second


@pytest.mark.parametrize("way", ["wrapped", "unwrapped", "different"])
def test_a_parameter_that_no_replica_uses_does_not_decay(replicas: Replicas, way: str) -> None:
    """One process leaves it alone. If the replicas leave out different ones, an error names the option."""

    class Heads(nn.ModuleList):
        def forward(self, x: torch.Tensor, head: int) -> torch.Tensor:
            return self[head](x)

    def train(manager: ftkit.Manager, i: int) -> bool:
        heads = Heads(nn.Linear(1, 1) for _ in range(3))
        nn.init.ones_(heads[2].weight)
        manager.register_state({"model": heads})
        model = heads if way == "unwrapped" else ftkit.prepare(manager, heads)
        optimizer = ftkit.prepare(manager, torch.optim.AdamW(heads.parameters(), weight_decay=1.0))
        for _ in manager.steps(2):
            optimizer.zero_grad()
            model(torch.ones(1) * i, i * (way == "different")).sum().backward()
            optimizer.step()
        return heads[2].weight.item() == 1

    if way == "different":
        with pytest.raises(ftkit.errors.ConfigError, match="find_unused_parameters=True"):
            replicas(2, train)
    else:
        assert replicas(2, train) == [True, True]
