"""Tests of the outer state: the global parameters G, their optimizer, and the merge."""

from __future__ import annotations

import copy
from collections.abc import Callable

import pytest
import torch
from torch import nn

from ftkit.errors import ConfigError, FtkitError
from ftkit.local.fragments import FragmentSchedule, fragments_of
from ftkit.local.outer import GivenOptimizer, GlobalParameters, Nesterov
from tests.local.local_reference import Parts, train


class Members:
    """Several replicas that the test steps manually. This class computes their all-reduce."""

    def __init__(
        self,
        start: list[torch.Tensor],
        num: int,
        outer: Callable[[GlobalParameters, Parts], object],
        **options: object,
    ) -> None:
        self.models = [Parts(start) for _ in range(num)]
        self.outers = []
        for model in self.models:
            parts = fragments_of(list(model.parts), model.parameters())
            self.outers.append(GlobalParameters(parts, **options))
            self.outers[-1].optimizer = outer(self.outers[-1], model)
            self.outers[-1].copy_from_model()

    def snapshot(self, p: int) -> None:
        for outer in self.outers:
            outer.take_buffers(p)
            outer.take(p)

    def finish(self, p: int, *, unchanged: bool) -> torch.Tensor:
        assert all(outer.subtract(p) for outer in self.outers)
        shares = [outer.contribute(p, 1.0)[0] for outer in self.outers]
        total = shares[0].clone()
        for fraction in shares[1:]:
            total += fraction
        for outer, fraction in zip(self.outers, shares, strict=True):
            fraction.copy_(total)
            outer.step(p, len(self.outers), unchanged=unchanged)
            outer.merge(p)
        assert all(torch.equal(self.outers[0].values[p], o.values[p]) for o in self.outers)
        return self.outers[0].values[p].clone()

    def train(
        self, steps: int, schedule: FragmentSchedule, inner_step: Callable
    ) -> list[tuple[int, torch.Tensor]]:
        rounds: list[tuple[int, torch.Tensor]] = []
        since = 0
        for step in range(steps):
            for member, model in enumerate(self.models):
                with torch.no_grad():
                    inner_step(member, step, list(model.parameters()))
            since += 1
            p, interval = schedule.fragment(len(rounds)), schedule.interval(len(rounds))
            if since == interval - schedule.delay:
                self.snapshot(p)
            if since == interval:
                rounds.append((p, self.finish(p, unchanged=schedule.delay == 0)))
                since = 0
        return rounds


def sgd(lr: float, **options: object) -> Callable[[GlobalParameters, Parts], object]:
    return lambda outer, model: GivenOptimizer(outer, torch.optim.SGD(model.parameters(), lr=lr, **options))


TABLE = {
    (0, 0.0, True): ([-11, -35, -59], [-23, -47], [-59, -53]),
    (0, 0.5, True): ([-11, -29, -44], [-23, -35], [-40.25, -38]),
    (1, 0.0, True): ([-7, -31, -55], [-19, -43], [-57, -51]),
    # The values that torchft publishes for its rule (fixtures `test_diloco_mocked_updates_0` to `_5`).
    (0, 0.0, False): ([-11, -35, -59], [-23, -47], [-59, -53]),
    (0, 0.5, False): ([-11, -29, -44], [-23, -35], [-40.25, -38]),
    (0, 1.0, False): ([-11, -23, -35], [-23, -23], [-29, -29]),
    (1, 0.0, False): ([-7, -27, -47], [-19, -39], [-47, -45]),
    (1, 0.5, False): ([-7, -25, -38], [-19, -31], [-35.75, -35]),
    (1, 1.0, False): ([-7, -23, None], [-19, -23], [-29, -29]),
}


@pytest.mark.parametrize(("delay", "alpha", "keep_overlap"), TABLE)
def test_two_fragments_match_the_published_values(delay: int, alpha: float, keep_overlap: bool) -> None:
    """Both parameters begin at 1, each inner step subtracts 2, and SGD of lr 2 steps G every 3 steps."""
    members = Members([torch.ones(1), torch.ones(1)], 2, sgd(2.0), alpha=alpha, keep_overlap=keep_overlap)
    rounds = members.train(
        15, FragmentSchedule(6, 2, delay), lambda member, step, model: [p.sub_(2) for p in model]
    )
    first, second, local = TABLE[delay, alpha, keep_overlap]
    for p, expected in enumerate((first, second)):
        found = [g.item() for q, g in rounds if q == p]
        assert [f if e is not None else None for f, e in zip(found, expected, strict=True)] == expected
    for model in members.models:
        assert [p.item() for p in model.parameters()] == local


MERGED = {
    (0, 0.0): [-11, -23, -35, -47, -59],
    (0, 0.5): [-8, -17, -24.5, -32, -40.25],
    (0, 1.0): [-5, -11, -17, -23, -29],
    (1, 0.0): [-7, -19, -27, -39, -47],
    (1, 0.5): [-6, -15, -21.5, -29, -35.75],
    (1, 1.0): [-5, -11, -17, -23, -29],
}
"""A replica's local value of a fragment right after its round, from the same fixtures."""


@pytest.mark.parametrize(("delay", "alpha"), MERGED)
def test_a_replica_matches_the_published_values_step_by_step(delay: int, alpha: float) -> None:
    """Compare sixteen states of each fixture. The survivor in torchft's failure fixture has the same.

    Its joiner starts with a peer's unsent updates, however, whereas ours starts with the global parameters.
    """
    found: list[list[float]] = []

    def inner_step(member: int, step: int, model: list[torch.Tensor]) -> None:
        if member == 0:
            found.append([p.item() for p in model])
        for p in model:
            p.sub_(2)

    members = Members([torch.ones(1), torch.ones(1)], 2, sgd(2.0), alpha=alpha, keep_overlap=False)
    members.train(16, FragmentSchedule(6, 2, delay), inner_step)
    expected = [[1.0, 1.0]]
    for step in range(1, 16):
        expected.append([value - 2 for value in expected[-1]])
        if step % 3 == 0:
            expected[-1][(step // 3 - 1) % 2] = MERGED[delay, alpha][step // 3 - 1]
    assert found == expected


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("delay", [0, 1, 3])
@pytest.mark.parametrize("fragments", [1, 2, 3])
@pytest.mark.parametrize("num", [2, 3])
def test_replicas_are_bitwise_equal_to_the_reference(
    num: int, fragments: int, delay: int, dtype: torch.dtype
) -> None:
    """This holds for any number of replicas and fragments, any overlap and any precision."""
    generator = torch.Generator().manual_seed(num)
    start = [torch.randn(40 + i, generator=generator).to(dtype) for i in range(fragments)]

    def inner_step(member: int, step: int, model: list[torch.Tensor]) -> None:
        own = torch.Generator().manual_seed(100 * step + member)
        for p in model:
            p.mul_(0.99).add_(0.02 * torch.randn(p.shape, generator=own).to(dtype))

    moments, rounds_of = [torch.zeros(p.shape) for p in start], [0] * fragments

    def outer_step(p: int, old: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        momentum = min(0.9, rounds_of[p] / (rounds_of[p] + 3))
        rounds_of[p] += 1
        moments[p] = moments[p] * momentum + gradient
        return old - (gradient + moments[p] * momentum) * 0.7

    options = {"sync_every": 12, "delay": delay}
    models, expected = train(start, inner_step, outer_step, members=num, steps=40, **options)
    members = Members(start, num, lambda outer, _: Nesterov(outer))
    rounds = members.train(40, FragmentSchedule(12, fragments, delay), inner_step)
    assert [p for p, _ in rounds] == [p for p, _ in expected]
    assert all(torch.equal(a, b) for (_, a), (_, b) in zip(rounds, expected, strict=True))
    for mine, theirs in zip(members.models, models, strict=True):
        assert all(torch.equal(a.detach(), b) for a, b in zip(mine.parameters(), theirs, strict=True))


def test_local_sgd_alone_changes_no_bit() -> None:
    """With no peer to average with, training is the same as without ftkit."""
    start = [torch.randn(1000)]
    members = Members(start, 1, lambda *_: None, averages=True)
    with torch.no_grad():
        next(members.models[0].parameters()).mul_(1.2345).add_(1e-9)
    before = next(members.models[0].parameters()).detach().clone()
    members.snapshot(0)
    assert torch.equal(members.finish(0, unchanged=True), before)
    assert torch.equal(next(members.models[0].parameters()).detach(), before)


@pytest.mark.parametrize("averages", [False, True])
@pytest.mark.parametrize("delay", [0, 1])
def test_updates_below_the_precision_of_the_model_accumulate(averages: bool, delay: int) -> None:
    """The smallest bfloat16 increment of 1 is 1/128, so a mean update of half that would be lost."""
    start = [torch.ones(1, dtype=torch.bfloat16)]
    members = Members(start, 2, sgd(1.0), averages=averages)
    rounds = members.train(
        2 * 8,
        FragmentSchedule(2, 1, delay),
        lambda member, step, model: ([p.add_(member * (step % 2) / 128) for p in model]),
    )
    expected = [1 + n / 256 for n in range(1, 9)] if not delay else [1 + n / 256 for n in range(8)]
    assert [value.item() for _, value in rounds] == expected


@pytest.mark.parametrize("averages", [False, True])
def test_unsent_updates_stay_in_the_next_pseudo_gradient(averages: bool) -> None:
    """L2: no update is lost or counted twice, however much of it was sent."""
    members = Members(
        [torch.zeros(4)], 2, lambda o, m: None if averages else sgd(1.0)(o, m), averages=averages
    )
    ahead, other = (next(m.parameters()) for m in members.models)
    with torch.no_grad():
        ahead.add_(3)
        other.add_(5)
    members.snapshot(0)
    with torch.no_grad():
        ahead.add_(7)  # during the overlap
    members.finish(0, unchanged=False)
    assert members.outers[0].values[0].tolist() == [4.0] * 4
    assert ahead.tolist() == [11.0] * 4
    assert other.tolist() == [4.0] * 4


def test_a_replica_with_zero_weight_merges_the_updates_of_its_peers() -> None:
    members = Members([torch.zeros(4)], 2, sgd(1.0))
    giver, taker = members.outers
    for model, learnt in zip(members.models, (6.0, 100.0), strict=True):
        with torch.no_grad():
            next(model.parameters()).add_(learnt)
    members.snapshot(0)
    for outer in members.outers:
        outer.subtract(0)
    total = giver.contribute(0, 1.0)[0] + taker.contribute(0, 0.0)[0]
    taker.contribute(0, 0.0)[0].copy_(total)
    taker.step(0, 1, sent=False)
    taker.merge(0)
    assert next(members.models[1].parameters()).tolist() == [106.0] * 4, "its own way is still its own"


def test_non_finite_parameters_are_detected() -> None:
    members = Members([torch.zeros(4), torch.zeros(3)], 1, sgd(1.0))
    with torch.no_grad():
        next(members.models[0].parameters())[1] = float("inf")
    for p in (0, 1):
        members.snapshot(p)
        assert members.outers[0].subtract(p) == (p == 1)


@pytest.mark.parametrize("averages", [False, True])
def test_buffers_that_are_not_finite_undo_no_training(averages: bool) -> None:
    """A mask holds -inf from the start; the statistics of a batch may overflow in one forward pass."""
    model = nn.BatchNorm1d(3)
    model.register_buffer("mask", torch.full((2, 2), float("-inf")).triu(1))
    model.register_buffer("lowest", torch.full((2,), torch.finfo(torch.float32).min))
    outer = GlobalParameters(fragments_of(model, model.parameters()), averages=averages)
    outer.optimizer = Nesterov(outer)
    outer.copy_from_model()
    model.running_mean[1] = float("nan")
    outer.take_buffers(0)
    outer.take(0)
    assert outer.subtract(0)
    outer.contribute(0, 1.0)
    outer.step(0, 1, unchanged=True)
    outer.merge(0)
    assert torch.isfinite(outer.values[0]).all()
    assert model.running_mean.tolist() == [0.0] * 3
    assert model.mask.isinf().sum() == 1


def test_buffers_are_averaged_though_the_outer_optimizer_knows_only_parameters() -> None:
    models = [nn.BatchNorm1d(3) for _ in range(2)]
    outers = [GlobalParameters(fragments_of(m, m.parameters())) for m in models]
    for i, (model, outer) in enumerate(zip(models, outers, strict=True)):
        outer.optimizer = Nesterov(outer)
        outer.copy_from_model()
        model.running_mean.fill_(2.0 * i)
        outer.take_buffers(0)
        outer.take(0)
        outer.subtract(0)
    total = outers[0].contribute(0, 1.0)[0] + outers[1].contribute(0, 1.0)[0]
    for model, outer in zip(models, outers, strict=True):
        outer.contribute(0, 1.0)[0].copy_(total)
        outer.step(0, 2, unchanged=True)
        outer.merge(0)
        assert model.running_mean.tolist() == [1.0] * 3
        assert model.num_batches_tracked == 0


@pytest.mark.parametrize("outer", [lambda o, _: Nesterov(o), sgd(0.5, momentum=0.9), sgd(1.0)])
def test_a_joiner_continues_bitwise_equal(outer: Callable) -> None:
    """The transferred state contains everything that the next round depends on."""
    old, new = (Members([torch.ones(5), torch.ones(2)], 1, outer) for _ in range(2))
    step = lambda member, step, model: [p.mul_(0.9) for p in model]  # noqa: E731
    old.train(7, FragmentSchedule(2, 2), step)
    new.outers[0].load_state_dict(copy.deepcopy(old.outers[0].state_dict()))
    new.outers[0].copy_to_model()
    old.outers[0].copy_to_model()
    found = [members.train(8, FragmentSchedule(2, 2), step) for members in (old, new)]
    assert all(torch.equal(a, b) for (_, a), (_, b) in zip(*found, strict=True))


def test_another_models_state_is_refused() -> None:
    small, large = (Members([torch.ones(n)], 1, sgd(1.0)).outers[0] for n in (2, 3))
    with pytest.raises(FtkitError, match=r"does not have 1 fragments of \[3\] elements"):
        large.load_state_dict(small.state_dict())


def test_an_outer_optimizer_keeps_the_state_loaded_from_a_checkpoint() -> None:
    """Scripts for torchft do this, because their state functions include the outer optimizer."""
    start = [torch.ones(2), torch.ones(3)]
    before = Parts(start)
    optimizer = torch.optim.SGD(before.parameters(), lr=0.5, momentum=0.9)
    for p in before.parameters():
        p.grad = torch.full_like(p, 2.0)
    optimizer.step()
    saved = copy.deepcopy(optimizer.state_dict())

    model = Parts(start)
    again = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.9)
    again.load_state_dict(saved)
    outer = GlobalParameters(fragments_of(list(model.parts), model.parameters()))
    given = GivenOptimizer(outer, again)
    outer.copy_from_model()
    given.step(0, torch.zeros(2))
    assert again.state_dict()["state"].keys() == saved["state"].keys()
    torch.testing.assert_close(outer.values[0], torch.full((2,), 1.0 - 0.5 * 0.9 * 2.0))


def test_an_outer_optimizer_must_have_all_trained_parameters() -> None:
    model = Parts([torch.ones(2), torch.ones(3)])
    outer = GlobalParameters(fragments_of(list(model.parts), model.parameters()))
    swapped = [torch.optim.SGD(part.parameters(), lr=1.0) for part in reversed(model.parts)]
    with pytest.raises(ConfigError, match=r"0\.weight is trained, but is missing from the outer optimizer"):
        GivenOptimizer(outer, swapped)
