"""Local training with real managers: replicas are threads here, each with its keeper, over a real etcd."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from typing import Any

import pytest
import torch
from torch import nn

import ftkit
from ftkit.errors import ConfigError, FtkitError, GroupError, Left
from ftkit.local import round_thread
from ftkit.local.handover import RoundStage
from ftkit.runtime.checks.batch_check import SLOTS
from tests.algorithms.conftest import DEADLINE_S, Replicas
from tests.local.local_reference import Parts, train


def lose_next_vote(manager: ftkit.Manager) -> None:
    """Drop the result of the next vote on this replica only."""
    votes = manager._engine.connections.votes
    highest = votes.highest

    def lose(values: list[int], **options: object) -> list[int]:
        found = highest(values, **options)
        if len(values) >= 11 + SLOTS:  # the vote itself
            votes.highest = highest
            raise GroupError("the answer is lost")
        return found

    votes.highest = lose


def step(optimizer: torch.optim.Optimizer, gradient: Callable[[torch.Tensor], torch.Tensor]) -> None:
    for group in optimizer.param_groups:
        for p in group["params"]:
            p.grad = gradient(p)
    optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize(("members", "parts", "delay"), [(2, 1, 0), (2, 3, 0), (3, 2, 1), (2, 1, 3)])
def test_replicas_match_the_reference_formulas(
    replicas: Replicas, members: int, parts: int, delay: int
) -> None:
    """The result is bitwise equal to the single-process reference."""
    start = [torch.arange(30.0) + i for i in range(parts)]

    def learnt(member: int, number: int) -> float:
        return float((7 * number + 3 * member) % 5)

    def train_alone(manager: ftkit.Manager, i: int) -> tuple[list[torch.Tensor], int]:
        model = Parts(start if i == 0 else [s * 0 for s in start])
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        options = {"sync_every": 6, "fragment_sync_delay": delay}
        with ftkit.DiLoCo(manager, list(model.parts), inner, outer, **options) as diloco:
            while diloco.local_step < 20:
                number = diloco.local_step
                step(inner, lambda p, n=number: torch.full_like(p, learnt(i, n)))
            return [p.detach().clone() for p in model.parameters()], manager.current_step()

    def inner_step(member: int, number: int, model: list[torch.Tensor]) -> None:
        for p in model:
            p.sub_(learnt(member, number))

    expected, rounds = train(
        start, inner_step, lambda p, old, d: old - d, members=members, steps=20, sync_every=6, delay=delay
    )
    for (found, made), model in zip(replicas(members, train_alone), expected, strict=True):
        assert made == len(rounds)
        for mine, theirs in zip(found, model, strict=True):
            torch.testing.assert_close(mine, theirs, rtol=0, atol=0 if members == 2 else 1e-5)


def test_local_sgd_takes_the_mean_weighted_by_work(replicas: Replicas) -> None:
    def fn(manager: ftkit.Manager, i: int) -> list[float]:
        model = nn.Linear(2, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.LocalSGD(manager, model, inner, 5) as local:
            before = model.weight.detach().clone()
            for _ in range(5):
                step(inner, lambda p: torch.full_like(p, -float(i)))
            assert manager.current_step() == 1
            assert manager.batches_committed() == 2
            with pytest.raises(FtkitError, match="a thread of their own"):
                manager.allreduce(torch.ones(1))
            step(inner, lambda p: torch.full_like(p, -4.0))
            with local.global_parameters():
                outside = (model.weight.detach() - before).tolist()[0]
                model(torch.ones(2))
            return outside + (model.weight.detach() - before).tolist()[0]

    for found in replicas(2, fn):
        assert found == pytest.approx([2.5, 2.5, 6.5, 6.5], abs=1e-5)


def test_tensors_that_are_not_averaged_are_equal_on_all_replicas(replicas: Replicas) -> None:
    """If a frozen layer or a permutation differed, averaging the trained weights would be meaningless."""

    def fn(manager: ftkit.Manager, i: int) -> list[torch.Tensor]:
        random = torch.Generator().manual_seed(i)
        model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1)).requires_grad_(False)
        model[0].weight.copy_(torch.randn(4, 3, generator=random))
        model[0].register_buffer("order", torch.randperm(50, generator=random))
        model[2].requires_grad_(True)
        inner = torch.optim.SGD(model[2].parameters(), lr=0.1)
        with ftkit.LocalSGD(manager, model, inner, sync_every=2):
            for _ in range(2):
                inner.zero_grad()
                model(torch.randn(5, 3, generator=random)).square().mean().backward()
                inner.step()
        return [model[0].weight, model[0].order]

    (weight, order), *others = replicas(3, fn)
    assert sorted(order.tolist()) == list(range(50))
    for other, of_another in others:
        assert torch.equal(weight, other)
        assert torch.equal(order, of_another)


def test_complex_parameters_are_averaged_whole(replicas: Replicas) -> None:
    def fn(manager: ftkit.Manager, i: int) -> complex:
        model = nn.Module()
        model.weight = nn.Parameter(torch.full((1,), 1 + 1j))
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.LocalSGD(manager, model, inner, sync_every=1):
            model.weight.grad = torch.full((1,), 2.0 * i - 4j * i)
            inner.step()
            inner.zero_grad()
            with torch.no_grad():
                return complex(model.weight.item())

    assert replicas(2, fn) == [pytest.approx(3j)] * 2


def test_several_optimizers_may_share_the_model(replicas: Replicas) -> None:
    """An example is one optimizer for matrices and one for the rest. Later additions are refused."""

    def fn(manager: ftkit.Manager, i: int) -> list[float]:
        model = nn.Linear(1, 1)
        inner = [torch.optim.SGD([p], lr=1.0) for p in model.parameters()]
        with ftkit.LocalSGD(manager, model, inner, 2) as local:
            begin = [p.item() for p in model.parameters()]
            for _ in range(2):
                for optimizer in inner:
                    step(optimizer, lambda p: torch.full_like(p, -1.0 - i))
            assert (local.local_step, manager.current_step()) == (2, 1)
            learnt = [p.item() - b for p, b in zip(model.parameters(), begin, strict=True)]
            inner[0].add_param_group({"params": [nn.Parameter(torch.ones(1))]})
            with pytest.raises(ConfigError, match="would not be averaged"):
                local.sync()
            inner[0].param_groups.pop()
            return learnt

    assert replicas(2, fn) == [pytest.approx([3.0, 3.0], abs=1e-5)] * 2


def test_a_group_that_carries_device_tensors_only_is_refused(replicas: Replicas) -> None:
    """The error is raised immediately, not after thirty failed rounds."""

    class OnDevice(ftkit.ProcessGroupGloo):
        takes_host_tensors = ftkit.ProcessGroupNCCL.takes_host_tensors

    def fn(manager: ftkit.Manager, i: int) -> None:
        model = nn.Linear(1, 1)
        with pytest.raises(ConfigError, match="omit `pg`"):
            ftkit.LocalSGD(manager, model, torch.optim.SGD(model.parameters(), lr=1.0), 2)

    replicas(1, fn, pg=OnDevice())


def test_sync_averages_every_fragment_now(replicas: Replicas) -> None:
    """Afterwards all replicas are bitwise equal, regardless of the schedule and even without updates."""

    def fn(manager: ftkit.Manager, i: int) -> list[torch.Tensor]:
        model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 3))
        inner = torch.optim.AdamW(model.parameters(), lr=0.1)
        diloco = ftkit.DiLoCo(manager, model, inner, sync_every=10, num_fragments=2, fragment_sync_delay=2)
        with diloco:
            found = []
            for _ in range(2):
                for n in range(4 - i):  # the replicas take different numbers of steps
                    inner.zero_grad()
                    model(torch.randn(8, 3)).square().mean().backward()
                    inner.step()
                    assert n >= 0
                diloco.sync()
                diloco.sync()
                found += [t.detach().clone() for t in model.state_dict().values() if t.is_floating_point()]
            return found

    first, second = replicas(2, fn)
    assert all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


@pytest.mark.slow
def test_training_resumes_exactly_from_a_checkpoint(replicas: Replicas, job: str, tmp_path: Any) -> None:
    """The checkpoint includes the outer optimizer's momentum and the position in the schedule.

    A replica with the checkpoint sends it to replicas without it, regardless of their names.
    """

    def fn(manager: ftkit.Manager, i: int, *, rounds: int, resume: bool, save: bool) -> list[float]:
        model = nn.Linear(2, 1, bias=False)
        with torch.no_grad():
            model.weight.fill_(1.0)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        schedule = torch.optim.lr_scheduler.LambdaLR(inner, lambda n: 1.0 + n)
        diloco = ftkit.DiLoCo(manager, model, inner, sync_every=3, schedulers=[schedule])
        if resume:
            diloco.load_state_dict(torch.load(tmp_path / "0.pt", weights_only=True))
        with diloco:
            while manager.current_step() < rounds:
                step(inner, torch.ones_like)
            if save and i == 0:
                torch.save(diloco.state_dict(), tmp_path / "0.pt")
            return [*model.weight[0].tolist(), schedule.last_epoch]

    straight = replicas(1, lambda m, i: fn(m, i, rounds=6, resume=False, save=False))[0]
    replicas(1, lambda m, i: fn(m, i, rounds=4, resume=False, save=True), job=f"{job}-first")
    again = replicas(2, lambda m, i: fn(m, i, rounds=6, resume=i == 1, save=False), job=f"{job}-second")
    assert again == [straight, straight]


@pytest.mark.slow
def test_steps_before_a_checkpoint_have_no_weight_after_resuming(replicas: Replicas, job: str) -> None:
    """Samples are counted from the start of the process, so inner steps must be too."""
    saved: list[dict[str, object]] = [{}, {}]

    def fn(manager: ftkit.Manager, i: int, *, steps: int) -> float:
        model = nn.Linear(1, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        local = ftkit.LocalSGD(manager, model, inner, 2)
        if saved[i]:
            local.load_state_dict(saved[i])
        with local:
            begin = model.weight.item()
            for _ in ftkit.DataLoader(manager, [torch.ones(1)] * 100, 1 + 2 * i):
                step(inner, lambda p: torch.full_like(p, -1.0 - 4 * i))
                if local.local_step == steps:
                    saved[i] = local.state_dict()
                    return model.weight.item() - begin
        raise AssertionError("the data has no end")

    replicas(2, lambda m, i: fn(m, i, steps=50), job=f"{job}-first")
    again = replicas(2, lambda m, i: fn(m, i, steps=52), job=f"{job}-second")
    assert again == [pytest.approx((2 * 2 + 10 * 6) / 8, abs=1e-3)] * 2


@pytest.mark.slow
def test_a_checkpoint_may_be_older_than_the_digest_of_its_round(replicas: Replicas, job: str) -> None:
    """The round thread hashes in the background, so an immediate save holds the previous hash."""
    saved: list[dict[str, object]] = [{}, {}]

    def fn(manager: ftkit.Manager, i: int) -> list[str]:
        model = nn.Linear(1, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        events: list[str] = []
        manager.on_event(lambda e: events.append(e.kind))
        local = ftkit.LocalSGD(manager, model, inner, 2)
        if saved[i]:
            local.load_state_dict(saved[i])
        with local:
            for _ in range(4):
                step(inner, torch.ones_like)
            saved[i] = local.state_dict()
        return events

    replicas(2, fn, job=f"{job}-first")
    saved[1]["rank 0"][0]["digest"] = 0
    for events in replicas(2, fn, job=f"{job}-second"):
        assert "failed_step" not in events


def test_parameters_that_are_not_finite_are_replaced(replicas: Replicas) -> None:
    """They get zero weight, so the other replicas are unaffected."""

    def fn(manager: ftkit.Manager, i: int) -> float:
        model = nn.Linear(1, 1, bias=False)
        with torch.no_grad():
            model.weight.fill_(0.0)
        inner = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.DiLoCo(manager, model, inner, outer, sync_every=2):
            for _ in range(2):
                step(inner, lambda p: torch.full_like(p, float("nan") if i else -2.0))
            assert bool(inner.state) == (i == 0)
            return model.weight.item()

    assert replicas(2, fn) == [5.0, 5.0]


@pytest.mark.slow
@pytest.mark.parametrize("num_fragments", [1, 2])
@pytest.mark.parametrize("is_poisoned", [False, True])
def test_the_samples_of_a_dropped_update_are_trained_again_or_counted_as_skipped(
    replicas: Replicas, num_fragments: int, is_poisoned: bool
) -> None:
    """Each sample moves its own weight, so the model shows which samples have reached it."""
    failures = []

    def fn(manager: ftkit.Manager, i: int) -> tuple[int, int]:
        model = Parts([torch.zeros(40) for _ in range(num_fragments)])
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.DiLoCo(manager, list(model.parts), inner, outer, sync_every=4):
            loader = ftkit.DataLoader(manager, list(torch.eye(40)), 1, shuffle=False, epochs=1)
            for (sample,) in loader:
                fails = sample[5] and (is_poisoned or not failures)
                failures.extend([i] if fails else [])
                step(inner, lambda _, gradient=sample * (float("nan") if fails else -1.0): gradient.clone())
        return int((torch.stack([*model.parameters()]).amin(0) < 1e-3).sum()), loader.num_skipped

    for num_missing, num_skipped in replicas(2, fn):
        assert num_missing == num_skipped
        assert 0 < num_skipped <= 8 if is_poisoned else num_skipped == 0


def test_non_finite_values_in_one_fragment_reset_all_fragments(replicas: Replicas) -> None:
    """Otherwise the next step would spread the NaNs again from the fragments that were not reset."""

    def fn(manager: ftkit.Manager, i: int) -> list[float]:
        model = Parts([torch.zeros(1), torch.zeros(1)])
        inner = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.DiLoCo(manager, list(model.parts), inner, outer, sync_every=4) as diloco:
            while manager.current_step() < 5:
                broken = i == 1 and diloco.local_step == 0
                total = sum(p.item() for p in model.parameters()) + (float("nan") if broken else 0.0)
                step(inner, lambda p, t=total: torch.full_like(p, -1.0 + 0 * t))
            assert diloco._round.sound
            return [p.item() for p in model.parameters()]

    for found in replicas(2, fn):
        assert torch.tensor(found).isfinite().all()


def test_a_member_whose_global_parameters_differ_heals(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    """L3: a flipped bit is detected before the next round is committed."""

    def fn(manager: ftkit.Manager, i: int) -> tuple[list[float], list[str]]:
        model = nn.Linear(4, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        events: list[str] = []
        manager.on_event(lambda e: events.append(e.kind))
        diloco = ftkit.DiLoCo(manager, model, inner, sync_every=2)
        digest = diloco._round.reckon
        begun: list[int] = []

        def flip() -> None:  # runs on the round thread, between a round and its hash
            if diloco._round.number == 3 and not begun:
                begun.append(events.count("healed"))
                if i == 1:
                    values = diloco._global.values[0]
                    values[2] = values[2].nextafter(
                        torch.tensor(torch.inf)
                    )  # flip the lowest bit, whatever the magnitude
            digest()

        monkeypatch.setattr(diloco._round, "reckon", flip)
        with diloco:
            while manager.current_step() < 6:
                step(inner, torch.ones_like)
            with diloco.global_parameters():
                return model.weight[0].tolist(), events.count("healed") - begun[0]

    (first, sound), (second, broken) = replicas(2, fn)
    assert first == second
    assert (sound, broken) == (0, 1)


@pytest.mark.parametrize(("fragments", "delay"), [(1, 0), (2, 1), (1, None)])
@pytest.mark.slow
def test_each_sample_is_trained_on_once(replicas: Replicas, fragments: int, delay: int | None) -> None:
    """Samples are assigned in advance, and all replicas reach the end of the data together."""

    def fn(manager: ftkit.Manager, i: int) -> tuple[list[int], int, int]:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        options = {"num_fragments": fragments, "fragment_sync_delay": delay}
        seen: list[int] = []
        with ftkit.DiLoCo(manager, model, inner, sync_every=6, **options):
            loader = ftkit.DataLoader(manager, [torch.ones(1)] * 101, 2 + i, epochs=2)
            for batch in loader:
                seen += loader.indices
                assert len(batch) == len(loader.indices)
                inner.zero_grad()
                model(batch).square().mean().backward()
                inner.step()
            return seen, loader.num_trained, manager.current_step()

    (first, trained, step_), (second, *others) = replicas(2, fn)
    assert sorted(first + second) == sorted([*range(101)] * 2)
    assert min(len(first), len(second)) > 20
    # without a fixed delay, each replica runs at its own pace
    assert delay is None or len(second) > len(first)
    assert [trained, step_] == others
    assert trained == 202


@pytest.mark.parametrize("fragments", [1, 2])
def test_the_epoch_follows_the_trained_samples_and_not_the_reserved_ones(
    replicas: Replicas, fragments: int
) -> None:
    """A lone replica counts as plain torch does. The last epoch ends only with the round that averages it."""

    def fn(manager: ftkit.Manager, i: int) -> list[tuple[int, int]]:
        model = nn.Linear(1, 1)
        inner, epochs = torch.optim.SGD(model.parameters(), lr=0.1), []
        with ftkit.DiLoCo(manager, model, inner, sync_every=4, num_fragments=fragments):
            loader = ftkit.DataLoader(manager, torch.ones(5, 1), epochs=3)
            for batch in loader:
                before = loader.epoch
                model(batch).mean().backward()
                inner.step()
                epochs.append((before, loader.epoch))
            assert loader.epoch == 3
        return epochs

    assert replicas(1, fn) == [[(step // 5, min(step + 1, 14) // 5) for step in range(15)]]


@pytest.mark.parametrize("quantize", ["int8", "int4"])
@pytest.mark.slow
def test_the_quantization_error_is_sent_later(replicas: Replicas, quantize: str) -> None:
    """The mean of all updates eventually arrives, although each round sends only an approximation."""

    def fn(manager: ftkit.Manager, i: int) -> list[float]:
        model = nn.Linear(50, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        goal = torch.linspace(0.1, 1.0, 50)[None] * (i + 1)
        with ftkit.DiLoCo(manager, model, inner, outer, sync_every=2, should_quantize=quantize) as diloco:
            begin = model.weight.detach().clone()
            step(inner, lambda p: -goal)
            while manager.current_step() < 8:
                step(inner, torch.zeros_like)
            with diloco.global_parameters():
                return (model.weight.detach() - begin)[0].tolist()

    first, second = replicas(2, fn)
    assert first == second
    assert first == pytest.approx((1.5 * torch.linspace(0.1, 1.0, 50)).tolist(), abs=2e-3)


def test_large_buffers_do_not_reduce_the_precision_of_quantized_parameters(replicas: Replicas) -> None:
    """Quantized values share a scale, so a large counter would round the parameter updates to zero."""

    def fn(manager: ftkit.Manager, i: int) -> tuple[float, float]:
        model = nn.Linear(2, 1, bias=False)
        model.register_buffer("count", torch.zeros(1))
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.DiLoCo(manager, model, optimizer, outer, sync_every=1, should_quantize=True):
            before = model.weight[0, 0].item()
            model.count += 1e6 + i
            step(optimizer, lambda p: torch.full_like(p, 0.5))
            return before - model.weight[0, 0].item(), model.count.item()

    assert replicas(2, fn) == [(pytest.approx(0.5), 1e6 + 0.5)] * 2


@pytest.mark.parametrize("loads", [True, False])
def test_per_step_loaders_and_optimizers_are_refused(replicas: Replicas, loads: bool) -> None:
    """A DataLoader that is created too early would wait for manager steps that never happen."""

    def fn(manager: ftkit.Manager, i: int) -> None:
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        if loads:
            ftkit.DataLoader(manager, list(range(10)))
            with pytest.raises(ConfigError, match="'data'; create ftkit's DataLoader after"):
                ftkit.DiLoCo(manager, model, optimizer)
        else:
            ftkit.DiLoCo(manager, model, optimizer)
            with pytest.raises(ConfigError, match="use torch's own optimizer"):
                manager.register_state_dict_fn("optimizer", print, dict)

    replicas(1, fn)


def test_gradients_can_be_quantized_too(replicas: Replicas) -> None:
    """This tests quantization in `manager.allreduce`, outside of local training."""

    def fn(manager: ftkit.Manager, i: int) -> list[float]:
        mean, total = torch.linspace(-1, 1, 100) * (i + 1), torch.full((3,), 2.0)
        works = [
            manager.allreduce(mean, should_quantize=True),
            manager.allreduce(total, "int4", average=False),
        ]
        works[0].wait()
        works[1].get_future().wait()
        assert manager.should_commit()
        return mean.tolist() + total.tolist()

    first, second = replicas(2, fn)
    assert first == second
    assert first == pytest.approx([*(torch.linspace(-1, 1, 100) * 1.5).tolist(), 4, 4, 4], abs=0.02)


def test_an_inner_step_between_rounds_takes_no_lock(replicas: Replicas) -> None:
    """L4: the step proceeds while the round thread and the keeper's reader hold all their locks."""

    def fn(manager: ftkit.Manager, i: int) -> int:
        model = nn.Linear(2, 1)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        threads: set[str] = set()
        manager.on_commit(lambda: threads.add(threading.current_thread().name))
        me = threading.current_thread().name
        with ftkit.LocalSGD(manager, model, inner, 5) as local:
            for _ in range(7):
                step(inner, torch.ones_like)
            made = threading.Event()

            def hold() -> None:
                with local._rounds._changed, manager._engine.mailbox._changed, local._round._lock:
                    held.set()
                    made.wait(5.0)

            held = threading.Event()
            thread = threading.Thread(target=hold)
            thread.start()
            held.wait()
            for _ in range(2):
                step(inner, torch.ones_like)
            assert thread.is_alive(), "it waited for a lock"
            made.set()
            thread.join()
            assert threads == {me}, "L6: no callback on another thread"
            return manager.current_step()

    assert replicas(2, fn) == [1, 1]


def test_a_round_whose_vote_was_lost_on_one_member_is_applied_there(replicas: Replicas) -> None:
    """The peers have committed the round, so no state is transferred and no step is lost."""

    def fn(manager: ftkit.Manager, i: int) -> tuple[list[float], list[str]]:
        model = nn.Linear(3, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        events: list[str] = []
        manager.on_event(lambda e: events.append(e.kind))
        with ftkit.DiLoCo(manager, model, inner, outer, sync_every=3):
            begin = model.weight.detach().clone()
            while manager.current_step() < 2:
                step(inner, lambda p: torch.full_like(p, -1.0 - i))
            events.clear()
            if i == 1:
                lose_next_vote(manager)
            while manager.current_step() < 5:
                step(inner, lambda p: torch.full_like(p, -1.0 - i))
            with torch.no_grad():
                return (model.weight - begin)[0].tolist(), events

    (first, _), (second, events) = replicas(2, fn)
    assert "failed_step" in events
    assert "healed" not in events
    assert first == pytest.approx(second, abs=0.01)
    assert min(first) > 22.4, "five rounds of three steps, and those made while the third was late"


def test_the_context_ends_while_a_round_waits_for_a_snapshot(replicas: Replicas) -> None:
    """The end takes the snapshot in place of an inner step. A request for a later round raises an error."""

    def fn(manager: ftkit.Manager, i: int) -> None:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.DiLoCo(manager, model, inner, sync_every=1, fragment_sync_delay=None) as diloco:
            step(inner, torch.ones_like)
            rounds = diloco._rounds
            while rounds.state is not RoundStage.GATHERED:
                rounds.wait()
        with pytest.raises(FtkitError, match="inside the context"):
            diloco.sync()
        assert diloco._round.number == 1

    replicas(1, fn)


@pytest.mark.parametrize("delay", [0, None])
def test_a_replica_that_ends_its_loop_early_does_not_block_the_others(
    replicas: Replicas, delay: int | None
) -> None:
    """Its script may run for hours in the manager's context. It stays the writer, and has their steps."""
    all_train, others_are_done = threading.Barrier(2), threading.Event()

    def fn(manager: ftkit.Manager, i: int) -> bool:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.DiLoCo(manager, model, inner, sync_every=3, fragment_sync_delay=delay):
            all_train.wait(DEADLINE_S)
            while manager.current_step() < 2 + 3 * i:
                step(inner, torch.ones_like)
                time.sleep(0.001)
        if i == 0:
            assert others_are_done.wait(DEADLINE_S / 3), "they wait for this one"
        others_are_done.set()
        return manager.is_checkpoint_writer() and manager.current_step() >= 5

    assert replicas(2, fn, min_replicas=1) == [True, False]


def test_a_retried_quantized_round_sends_the_same_values(replicas: Replicas) -> None:
    """The values of a failed attempt must not replace the replica's pseudo-gradient."""

    def fn(manager: ftkit.Manager, i: int) -> float:
        model = nn.Linear(1, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        with ftkit.DiLoCo(manager, model, inner, outer, sync_every=10, should_quantize=True) as diloco:
            begin = model.weight.item()
            for _ in range(1 + 2 * i):
                step(inner, lambda p: torch.full_like(p, -1.0))
            peers = diloco._peers
            reduce = peers.reduce

            def lose(*args: Any) -> None:
                peers.reduce = reduce
                reduce(*args)
                error = GroupError("the sum is lost")
                manager.report_error(error)
                raise error

            if i == 1:
                peers.reduce = lose
            diloco.sync()
            return model.weight.item() - begin

    assert replicas(2, fn) == [pytest.approx((1 * 1 + 3 * 3) / 4, abs=0.05)] * 2


@pytest.mark.slow
def test_a_leaving_replica_sends_its_updates_even_if_steps_are_long(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each fragment is sent at the end of a step of all replicas, so several fragments take a while."""
    monkeypatch.setattr(round_thread, "PARTING_S", 1.0)

    def fn(manager: ftkit.Manager, i: int) -> list[float]:
        model = Parts([torch.zeros(1), torch.zeros(1)])
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        outer = torch.optim.SGD(model.parameters(), lr=1.0)
        diloco = ftkit.DiLoCo(manager, list(model.parts), inner, outer, sync_every=1000)
        with suppress(Left), diloco:
            while i or (manager.current_step() < 2 and diloco.local_step < 99):
                step(inner, lambda p: torch.full_like(p, -1.0 - i))
                if i and diloco.local_step == 4:
                    manager._engine.step.leave("drained")
                time.sleep(0.01 if diloco.local_step < 4 else 0.7)
        with diloco.global_parameters():
            return [p.item() for p in model.parameters()]

    (first, second), _ = replicas(2, fn, min_replicas=1, expected_replicas=2)
    assert min(first, second) > 1.0, "the mean of what both have learnt"


@pytest.mark.slow
def test_a_joiner_receives_the_script_state_of_a_peer(replicas: Replicas) -> None:
    """The callbacks run on both training threads before the first step. The weights are the global ones."""
    kept: dict[int, dict[str, Any]] = {}
    trains, joined = threading.Event(), threading.Event()

    def load(state: Any) -> None:
        mine = kept[threading.get_ident()]
        mine["model"].load_state_dict(state["model"])
        mine["inner"].load_state_dict(state["inner"])
        mine["loaded"] = mine["inner"].state_dict()["state"]

    def save() -> dict[str, object]:
        mine = kept[threading.get_ident()]
        return {name: mine[name].state_dict() for name in ("model", "inner")}

    def fn(manager: ftkit.Manager, i: int) -> tuple[float, Any]:
        model = nn.Linear(1, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
        mine = kept[threading.get_ident()] = {"model": model, "inner": inner}
        if i:
            trains.wait(DEADLINE_S)
        with ftkit.LocalSGD(manager, model, inner, 1000) as local:
            begin = model.weight.item()
            while not i and not joined.is_set():
                step(inner, lambda p: torch.full_like(p, -1.0))
                trains.set()
                time.sleep(0.001)
            joined.set()
            with local.global_parameters():
                assert i == 0 or model.weight.item() == begin
            return begin, mine.get("loaded")

    settings = {"min_replicas": 1, "state_dict": save, "load_state_dict": load}
    (first, nothing), (second, loaded) = replicas(2, fn, **settings)
    assert nothing is None
    assert loaded[0]["momentum_buffer"].item() < -1.0
    assert first == second, "no round was made"


def test_global_parameters_are_there_before_the_first_step(replicas: Replicas) -> None:
    """A script may read or save them at any time, but may enter the context only once."""

    def fn(manager: ftkit.Manager, i: int) -> None:
        model = nn.Linear(1, 1, bias=False)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        local = ftkit.LocalSGD(manager, model, inner, 2)
        with torch.no_grad():
            model.weight.fill_(3.0)
        with pytest.raises(FtkitError, match="enter the context"):
            manager.participating_rank()  # otherwise every replica would take itself for rank 0
        with local.global_parameters():
            assert model.weight.item() == 3.0
        ((saved,),) = local.state_dict().values()
        assert saved["outer"]["values"][0].tolist() == [3.0]
        with local:
            step(inner, torch.ones_like)
        with local.global_parameters():
            assert model.weight.item() == 2.0
        with pytest.raises(FtkitError, match="loop over epochs inside"), local:
            pass

    replicas(1, fn)


def test_a_replica_that_joins_or_resumes_has_the_learning_rate_of_its_peers(
    replicas: Replicas, job: str
) -> None:
    """Each learning rate depends on the previous one, and the checkpoint is from the middle of a round."""
    saved: dict[str, Any] = {}

    def fn(manager: ftkit.Manager, i: int, *, rounds: int, more: int = 0) -> tuple[int, float]:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.5)
        local = ftkit.DiLoCo(manager, model, inner, sync_every=4, schedulers=[schedule])
        if saved and i == 0:
            inner.load_state_dict(saved["inner"])
            schedule.load_state_dict(saved["schedule"])
            local.load_state_dict(saved["local"])
        with local:
            while manager.current_step() < rounds:
                step(inner, torch.ones_like)
            place = schedule.last_epoch, inner.param_groups[0]["lr"]
            for _ in range(more):
                step(inner, torch.ones_like)
            if more:
                saved.update(
                    inner=inner.state_dict(), schedule=schedule.state_dict(), local=local.state_dict()
                )
            return place

    assert replicas(1, lambda m, i: fn(m, i, rounds=2, more=3), job=f"{job}-first") == [(8, 0.5**8)]
    again = replicas(2, lambda m, i: fn(m, i, rounds=4), job=f"{job}-second")
    assert again == [(16, 0.5**16)] * 2


def test_schedulers_follow_the_step_count_of_the_job(replicas: Replicas) -> None:
    """Otherwise a fast replica would reach the end of its schedule long before the others."""

    def fn(manager: ftkit.Manager, i: int) -> tuple[int, int]:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.5)
        schedule = torch.optim.lr_scheduler.OneCycleLR(inner, max_lr=0.1, total_steps=20)
        options = {"sync_every": 4, "fragment_sync_delay": None, "schedulers": [schedule]}
        with ftkit.DiLoCo(manager, model, inner, **options) as diloco:
            while manager.current_step() < 5:
                step(inner, torch.ones_like)
                time.sleep(0.002 + 0.01 * i)
            return schedule.last_epoch, diloco.local_step

    (first, made), (second, fewer) = replicas(2, fn)
    assert first == second == 20
    assert made > fewer


def test_a_schedule_ends_with_the_data(replicas: Replicas) -> None:
    """The last round is then merged early, and counts as a full round."""

    def fn(manager: ftkit.Manager, i: int) -> int:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        schedule = torch.optim.lr_scheduler.OneCycleLR(inner, max_lr=0.1, total_steps=64)
        options = {"sync_every": 5, "fragment_sync_delay": 2, "schedulers": [schedule]}
        with ftkit.DiLoCo(manager, model, inner, **options):
            for _ in ftkit.DataLoader(manager, range(512), 4, epochs=1):
                step(inner, torch.ones_like)
        return schedule.last_epoch

    assert replicas(2, fn) == [64, 64]


def accumulate_by_hand(
    manager: ftkit.Manager, size: int, per_step: int, *, syncs: bool = False, **options: Any
) -> tuple[list[int], bool]:
    """Return the batches of each step, and whether the global parameters hold this replica's last update."""
    model, sizes = nn.Linear(1, 1), []
    inner = torch.optim.SGD(model.parameters(), lr=1.0)
    with ftkit.DiLoCo(manager, model, inner, **options) as local:
        loader = iter(ftkit.DataLoader(manager, range(size), 2, epochs=1))
        while batches := [*islice(loader, per_step)]:
            sizes.append(len(batches))
            step(inner, torch.ones_like)
        if syncs:
            local.sync()
    own = model.weight.item()
    with local.global_parameters():
        return sizes, model.weight.item() == pytest.approx(own, abs=1e-3)


@pytest.mark.parametrize(
    ("steps", "per_step", "options"),
    [(45, 2, {}), (47, 3, {"fragment_sync_delay": 2}), (61, 4, {"fragment_sync_delay": None})],
)
def test_the_data_of_each_replica_ends_with_a_whole_step(
    replicas: Replicas, steps: int, per_step: int, options: dict
) -> None:
    """The update of a step that is cut short would need a further round."""
    size = 2 * per_step * steps
    (first, _), (second, _) = replicas(
        2, lambda manager, _: accumulate_by_hand(manager, size, per_step, sync_every=5, **options)
    )
    assert first + second == [per_step] * steps


@pytest.mark.parametrize("syncs", [False, True])
def test_an_update_after_the_end_of_the_data_is_averaged(replicas: Replicas, syncs: bool) -> None:
    """The data has 91 batches, so one step has only one."""
    found = replicas(2, lambda manager, _: accumulate_by_hand(manager, 182, 2, syncs=syncs, sync_every=5))
    assert all(has_last for _, has_last in found)


def test_a_replica_that_joins_before_a_merge_gets_the_step_count_of_the_job(replicas: Replicas) -> None:
    """Until they merge, the other replicas still count their steps from the previous round."""
    committed, joined = threading.Event(), threading.Event()

    def fn(manager: ftkit.Manager, i: int) -> list[int]:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=1.0)
        schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.9)
        options = {"sync_every": 6, "fragment_sync_delay": 4, "schedulers": [schedule]}
        places = []
        if i:
            assert committed.wait(DEADLINE_S)
        with ftkit.DiLoCo(manager, model, inner, **options) as diloco:
            places.append(schedule.last_epoch)
            if i == 0:
                for _ in range(3):
                    step(inner, torch.ones_like)
                while diloco._round.number == 0:
                    time.sleep(0.001)
                committed.set()
                assert joined.wait(DEADLINE_S)
            joined.set()
            while manager.current_step() < 3:
                step(inner, torch.ones_like)
            return [*places, schedule.last_epoch]

    assert replicas(2, fn, min_replicas=1) == [[0, 18], [6, 18]]
