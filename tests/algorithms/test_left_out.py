"""A script catches an exception in one batch and continues: no replica hangs, and no sample is lost."""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from itertools import islice
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import ftkit
from ftkit.algorithms.amp import GradScaler
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.manager import wrapper_interface

from .conftest import Replicas

LENGTH = 37


class OutOfMemory(RuntimeError):
    """The exception that these scripts catch."""


class Breakable(nn.Module):
    """A model in which a forward or a backward pass may fail, with gradients of both its layers under way."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(1, 4), nn.Tanh(), nn.Linear(4, 1))
        self.breaks_in = ""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.layers[1](self.layers[0](x))
        if self.breaks_in == "forward":
            raise OutOfMemory
        if self.breaks_in == "backward":
            hidden.register_hook(self._fail)
        out: torch.Tensor = self.layers[2](hidden)
        return out

    def _fail(self, grad: torch.Tensor) -> None:
        raise OutOfMemory


class Script:
    """A replica's training objects, and the samples of its committed steps."""

    def __init__(self, manager: ftkit.Manager, *, by_hooks: bool = False, **options: Any) -> None:
        """`by_hooks`: average as sharded models do."""
        torch.manual_seed(3)
        self.manager = manager
        self.model = Breakable()
        inner = torch.optim.AdamW(self.model.parameters(), lr=1e-2)
        manager.register_state_dict_fn("model", self.model.load_state_dict, self.model.state_dict)
        manager.register_state_dict_fn("optimizer", inner.load_state_dict, inner.state_dict)
        self.net: Any = self.model
        if by_hooks:
            self.no_sync = ftkit.replicate(manager, self.model, bucket_bytes=1).no_sync
        else:
            self.net = ftkit.DistributedDataParallel(manager, self.model, bucket_cap_mb=1e-6)
            self.no_sync = self.net.no_sync
        self.optimizer = ftkit.Optimizer(manager, inner)
        data = [torch.tensor([i / LENGTH]) for i in range(LENGTH)]
        self.loader = ftkit.DataLoader(manager, data, 2, **{"epochs": 2, "seed": 1, **options})
        self.trained: Counter[int] = Counter()

    def step(self) -> None:
        samples = self.loader.indices
        self.optimizer.step()
        if self.optimizer.committed:
            self.trained.update(samples)

    def result(self) -> tuple[Counter[int], int, int, list[str]]:
        assert self.loader.finished
        bits = [p.detach().double().sum().item().hex() for p in self.model.parameters()]
        return self.trained, self.loader.num_trained, self.loader.num_skipped, bits


@pytest.mark.slow
@pytest.mark.parametrize(("clears", "by_hooks"), [("first", False), ("last", False), ("last", True)])
def test_a_batch_that_one_replica_leaves_out_is_trained_on_later(
    replicas: Replicas, clears: str, by_hooks: bool
) -> None:
    """This holds wherever the exception is raised, for two failures in a row, and for the last batch."""
    places = {
        1: "before", 4: "before", 6: "forward", 7: "backward", 9: "after", 11: "backward", 12: "backward",
    }  # fmt: skip

    def train(manager: ftkit.Manager, i: int) -> Any:
        script, at_end = Script(manager, by_hooks=by_hooks), ["backward", "after"]
        for count, x in enumerate(script.loader, 1):
            place = places.get(count, "") if i == 1 else ""
            if i == 1 and at_end and script.loader.num_trained > 2 * LENGTH - 4:
                place = at_end.pop()
            try:
                if place == "before":
                    raise OutOfMemory
                if clears == "first":
                    script.optimizer.zero_grad()
                script.model.breaks_in = place
                script.net(x).square().mean().backward()
                if place == "after":
                    raise OutOfMemory
            except OutOfMemory:
                continue
            script.step()
            if clears == "last":
                script.optimizer.zero_grad()
        assert i == 0 or not at_end
        return script.result()

    (first, *ends), (second, *others) = replicas(2, train)
    assert first + second == Counter(dict.fromkeys(range(LENGTH), 2))
    assert ends == others
    assert ends[:2] == [2 * LENGTH, 0]


@pytest.mark.parametrize("at", [0, 1])
def test_a_batch_left_out_after_its_backward_pass_is_noticed_without_a_loader(
    replicas: Replicas, at: int
) -> None:
    """The peers are already voting, and `timeout` is longer than this test may take."""

    def run(manager: ftkit.Manager, i: int) -> tuple[int, int]:
        script, left_out = Script(manager), 0
        while manager.current_step() < 4:
            script.optimizer.zero_grad()
            script.net(torch.ones(1, 1)).sum().backward()
            if i == at and manager.current_step() == 2 and not left_out:
                left_out += 1  # for example, because its loss was NaN
                continue
            script.optimizer.step()
        return manager.current_step(), left_out

    assert replicas(2, run, timeout=200.0) == [(4, int(at == 0)), (4, int(at == 1))]


def test_replicas_that_leave_out_the_same_batch_are_not_mistaken_for_accumulating(
    replicas: Replicas,
) -> None:
    """Otherwise the next left-out batch would keep one replica in a reduction while its peer votes."""

    def train(manager: ftkit.Manager, i: int) -> Any:
        script, begun = Script(manager), time.monotonic()
        for count, x in enumerate(script.loader, 1):
            script.optimizer.zero_grad()
            script.net(x).square().mean().backward()
            if count == 3 or (count == 7 and i == 1):
                continue
            script.step()
        assert time.monotonic() - begun < manager.settings.collective_timeout
        return script.result()

    (first, *ends), (second, *others) = replicas(2, train)
    assert first + second == Counter(dict.fromkeys(range(LENGTH), 2))
    assert ends == others


@pytest.mark.parametrize("says_so", [False, True])
def test_a_sample_that_always_fails_is_skipped_and_counted(
    replicas: Replicas, says_so: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Any replica skips it: automatically after some attempts, or when the script calls `skip()`."""
    caplog.set_level(logging.ERROR)

    def train(manager: ftkit.Manager, i: int) -> Any:
        script = Script(manager, epochs=1, shuffle=False)  # not in the first step: it might read ahead
        for x in script.loader:
            try:
                script.optimizer.zero_grad()
                if 11 in script.loader.indices:
                    raise OutOfMemory
                script.net(x).square().mean().backward()
            except OutOfMemory:
                if says_so:
                    script.loader.skip()
                continue
            script.step()
        return script.result()

    (first, *ends), (second, *others) = replicas(2, train)
    assert ends == others
    trained, num_trained, num_skipped = first + second, *ends[:2]
    assert max(trained.values()) == 1
    assert 11 not in trained
    assert num_trained == trained.total()
    assert num_trained + num_skipped == LENGTH
    assert num_skipped <= 2


def accumulate(manager: ftkit.Manager, within: Callable[[Script, int], Any], *, by_hooks: bool) -> Any:
    """Accumulate by hand: four batches, and the remaining ones at the end of the data."""
    script = Script(manager, epochs=1, by_hooks=by_hooks)
    script.optimizer.zero_grad()
    for count, x in enumerate(script.loader, 1):
        with within(script, count):
            script.net(x).square().mean().backward()
        if count % 4 == 0:
            script.step()
            script.optimizer.zero_grad()
    script.step()
    return script.result()


@pytest.mark.parametrize("by_hooks", [False, True])
@pytest.mark.parametrize("way", ["all but each fourth", "all", "none"])
def test_gradients_that_were_only_accumulated_are_averaged_before_the_vote(
    replicas: Replicas, way: str, by_hooks: bool
) -> None:
    """A script that accumulates by hand cannot know that a batch is the last one.

    Without `no_sync()` it sends more than necessary, but must not be mistaken for leaving batches out.
    """

    def no_sync(script: Script, count: int) -> Any:
        return script.no_sync() if way == "all" or (way != "none" and count % 4) else nullcontext()

    (first, *ends), (second, *others) = replicas(
        2, lambda manager, i: accumulate(manager, no_sync, by_hooks=by_hooks)
    )
    assert first + second == Counter(dict.fromkeys(range(LENGTH), 1))
    assert ends == others, "replicas hold the same bits"
    assert ends[:2] == [LENGTH, 0]


@pytest.mark.parametrize("unscales", [False, True])
def test_an_infinity_in_accumulated_gradients_lowers_the_loss_scale_on_all_replicas(
    replicas: Replicas, unscales: bool
) -> None:
    """Only one replica has the infinity in its own gradients, but the averages decide."""

    def train(manager: ftkit.Manager, i: int) -> Any:
        script = Script(manager, epochs=1)
        scaler = GradScaler(manager, "cpu", init_scale=8.0)
        for count, x in enumerate(script.loader, 1):
            script.optimizer.zero_grad()
            with script.no_sync():
                loss = script.net(x).square().mean() * (float("inf") if (count, i) == (3, 1) else 1.0)
                scaler.scale(loss).backward()
            if unscales:
                scaler.unscale_(script.optimizer)
            scaler.step(script.optimizer)
            scaler.update()
        return scaler.get_scale(), script.result()

    first, second = replicas(2, train)
    assert first == second
    assert first[0] == 4.0


@pytest.mark.slow
def test_zero_grad_after_the_last_step_does_not_wait_for_peers(replicas: Replicas) -> None:
    """The peers may have left by then, and another step would need all of them."""
    gone = threading.Event()

    def train(manager: ftkit.Manager, i: int) -> int:
        script = Script(manager)
        for x in script.loader:
            script.net(x).square().mean().backward()
            script.step()
            if i == 1 and script.loader.finished:
                gone.wait(60.0)
                time.sleep(0.5)  # until the peer's departure is known
            script.optimizer.zero_grad()
        if i == 0:
            manager.shutdown()
            gone.set()
        return manager.current_step()

    first, second = replicas(2, train)
    assert first == second


@pytest.mark.slow
@pytest.mark.parametrize("slow", [0, 1])
def test_a_replica_that_begins_a_step_after_its_peers_have_finished_exits(
    replicas: Replicas, slow: int, etcd_url: str, job: str
) -> None:
    """For example, it saves the result, and would then wait for a step that no peer begins.

    The record that the job has finished remains, whichever replica was the last.
    """
    gone = threading.Event()

    def train(manager: ftkit.Manager, i: int) -> int:
        module = nn.init.ones_(nn.Linear(1, 1, bias=False).weight)
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD([module]))
        for _ in iter(optimizer.zero_grad, 3):
            module.sum().backward()
            optimizer.step()
            if i == slow and manager.current_step() == 3:
                gone.wait(60.0)
                time.sleep(0.5)  # until the peer's departure is known
        manager.shutdown()
        gone.set()
        return manager.current_step()

    assert replicas(2, train) == [3, 3]
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert etcd.get(f"/ftkit/{job}/finished") is not None


def test_a_batch_left_out_after_a_failure_is_not_mistaken_for_accumulation(replicas: Replicas) -> None:
    """Otherwise this replica would be ahead of its peers in the data, and would leave before the end."""

    def train(manager: ftkit.Manager, i: int) -> Any:
        script, fails = Script(manager), ["before", "after"] if i else []
        for x in script.loader:
            if fails == ["before"]:
                fails.clear()
                continue
            script.optimizer.zero_grad()
            script.net(x).square().mean().backward()
            if fails and manager.current_step() > 4:
                fails.pop()
                continue
            script.step()
        return script.result()

    (first, *ends), (second, *others) = replicas(2, train)
    assert first + second == Counter(dict.fromkeys(range(LENGTH), 2))
    assert ends == others


@pytest.mark.slow
@pytest.mark.parametrize("fails_at", ["forward 0", "after 0", "after 1"])
def test_a_replica_that_restarts_its_accumulation_stays_at_the_position_of_its_peers(
    replicas: Replicas, fails_at: str
) -> None:
    """It accumulates by hand and discards its gradients, so it draws more batches than its peers."""

    def train(manager: ftkit.Manager, i: int) -> Any:
        script, fails, number = Script(manager, epochs=12), [fails_at] if i else [], 0

        def fail(place: str) -> bool:
            return manager.current_step() == 3 and fails == [f"{place} {number}"] and bool(fails.pop())

        for x in script.loader:
            if number == 0:
                script.optimizer.zero_grad()
            if fail("forward"):
                continue
            with script.no_sync() if number < 2 else nullcontext():
                script.net(x).square().mean().backward()
            if fail("after"):
                number = 0
                continue
            number = (number + 1) % 3
            if number == 0:
                script.step()
        assert not fails
        return script.loader.num_trained, *script.result()[2:]

    first, second = replicas(2, train)
    assert first == second


def test_several_batches_may_go_through_the_model_at_once(replicas: Replicas) -> None:
    """All of these batches are trained on, so none may be given back as left out."""

    def train(manager: ftkit.Manager, i: int) -> Any:
        script, fails = Script(manager, epochs=8), i == 1
        batches = iter(script.loader)
        while not script.loader.finished:
            x = torch.cat([next(batches), next(batches)])
            if fails and manager.current_step() == 3:
                fails = False
                continue
            script.optimizer.zero_grad()
            script.net(x).square().mean().backward()
            script.step()
        return manager.current_step(), script.result()

    (steps, (first, *ends)), (_, (second, *others)) = replicas(2, train)
    assert first + second == Counter(dict.fromkeys(range(LENGTH), 8))
    assert (steps, ends) == (8 * LENGTH // 8, others)


class ByHand(Script):
    """Accumulate three passes in each step, and record the samples of the committed steps."""

    def run(self, way: str = "", *, fails_at: int = 0) -> Counter[int]:
        self.net.train(way != "in eval mode")
        batches, number = iter(self.loader), 0
        samples: list[float] = []
        wrapper_interface(self.manager).on_give_up(samples.clear)
        while not self.loader.finished:
            self.optimizer.zero_grad()
            samples.clear()
            for is_last in (False, False, True):
                found, number = [next(batches, torch.empty(0))], number + 1
                if way == "two at once":
                    found += islice(batches, 1)
                x = torch.cat(found).requires_grad_(way == "checkpoint")
                if not len(x) or number == fails_at:
                    continue  # as after an exception
                samples += (x.detach().flatten() * LENGTH).tolist()
                with nullcontext() if is_last else self.no_sync():
                    out = checkpoint(self.net, x, use_reentrant=False) if way == "checkpoint" else self.net(x)
                    out.square().mean().backward()
                if way == "metrics":
                    self.net(x).mean().item()
            self.optimizer.step()
            if self.optimizer.committed:
                self.trained.update(map(round, samples))
        return self.trained


@pytest.mark.parametrize("way", ["checkpoint", "metrics", "two at once"])
def test_a_batch_does_not_need_one_forward_pass_per_backward_pass(way: str) -> None:
    """Activation checkpointing recomputes in the backward pass, which must not look like a lost gradient."""
    with ftkit.Manager(alone=True) as manager:
        script = ByHand(manager)
        assert script.run(way) == Counter(dict.fromkeys(range(LENGTH), 2))
        assert script.loader.num_skipped == 0


@pytest.mark.parametrize("fails_at", [4, 5, 6])
@pytest.mark.parametrize("way", ["", "two at once", "in eval mode"])
def test_a_batch_that_fails_before_its_forward_pass_is_drawn_again(way: str, fails_at: int) -> None:
    """It must not count as trained on, even if it is the first batch of its step."""
    with ftkit.Manager(alone=True) as manager:
        assert ByHand(manager).run(way, fails_at=fails_at) == Counter(dict.fromkeys(range(LENGTH), 2))


def test_a_batch_that_one_replica_leaves_out_in_the_first_step_is_drawn_again(replicas: Replicas) -> None:
    """It is not yet known how many batches the script passes to its model at once, but the peers differ."""
    first, second = replicas(2, lambda manager, i: ByHand(manager).run(fails_at=i))
    assert first + second == Counter(dict.fromkeys(range(LENGTH), 2))


def test_a_batch_without_a_pass_is_detected_although_another_batch_had_two() -> None:
    """Two wrapped models report each pass."""
    with ftkit.Manager(alone=True) as manager:
        script = Script(manager, accumulate=3)
        head = ftkit.DistributedDataParallel(manager, nn.Linear(1, 1))
        script.optimizer.add_param_group({"params": [*head.parameters()]})
        trained, fails = Counter[int](), True
        for batches in script.loader:
            script.optimizer.zero_grad()
            samples: list[float] = []
            for number, x in enumerate(batches):
                if fails and manager.current_step() == 2 and number == 1:
                    fails = False
                    continue
                head(script.net(x)).square().mean().backward()
                samples += (x.flatten() * LENGTH).tolist()
            script.optimizer.step()
            if script.optimizer.committed:
                trained.update(map(round, samples))
        assert trained == Counter(dict.fromkeys(range(LENGTH), 2))


def test_the_batches_of_a_step_may_share_a_backward_pass() -> None:
    with ftkit.Manager(alone=True) as manager:
        script = Script(manager, accumulate=2)
        for batches in script.loader:
            script.optimizer.zero_grad()
            torch.cat([script.net(x) for x in batches]).std().backward()
            script.step()
        assert script.result()[:3] == (Counter(dict.fromkeys(range(LENGTH), 2)), 2 * LENGTH, 0)
