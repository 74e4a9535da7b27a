"""A script continues from a checkpoint or a peer as if it had never stopped, wherever its loop counts."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR
from torchdata.stateful_dataloader import StatefulDataLoader

import ftkit
from ftkit.errors import AlreadyFinished, Left
from ftkit.local import round_thread
from ftkit.local.script_state import LoopPoint
from tests.algorithms.conftest import DEADLINE_S, Replicas

pytestmark = pytest.mark.slow
extended = pytest.mark.extended


class Crash(Exception):
    """Ends a script without a final checkpoint."""


class Script:
    """A model whose script counts its steps and steps a scheduler, at the head or the tail of its loop."""

    def __init__(self, manager: ftkit.Manager, where: str, *, callbacks: bool = False, **more: Any) -> None:
        self.model = nn.Linear(1, 1, bias=False)
        nn.init.ones_(self.model.weight)
        self.inner = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.5)
        self._scheduler, self._where = ExponentialLR(self.inner, 0.9), where
        self._parts = {"inner": self.inner, "scheduler": self._scheduler, **more}
        self.progress = {"step": 0}
        if callbacks:
            manager.register_state_dict_fn("user", self._load, self._save)
        else:
            manager.register_state({**self._parts, "progress": self.progress})

    def _save(self) -> dict[str, Any]:
        return {**self.progress, **{name: part.state_dict() for name, part in self._parts.items()}}

    def _load(self, state: Any) -> None:
        self.progress["step"] = state["step"]
        for name, part in self._parts.items():
            part.load_state_dict(state[name])

    def step(self, batch: torch.Tensor) -> tuple[int, float]:
        """Run an iteration, and return the counter and the rate after it."""
        self._advance("head")
        self.inner.zero_grad()
        self.model(batch.float().view(-1, 1)).mean().backward()
        self.inner.step()
        assert self.model.weight.grad is not None
        self._advance("tail")
        return self.progress["step"], self.inner.param_groups[0]["lr"]

    def _advance(self, where: str) -> None:
        if where == self._where:
            self.progress["step"] += 1
            self._scheduler.step()


def crash_once_saved(folder: Path) -> None:
    until = time.monotonic() + DEADLINE_S
    while not any(folder.glob("step-*/manifest.json")) and time.monotonic() < until:
        time.sleep(0.01)
    raise Crash


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(
    ("where", "callbacks", "delay"),
    [
        ("tail", False, 0),
        pytest.param("head", True, 0, marks=extended),
        pytest.param("tail", True, 2, marks=extended),
    ],
)
def test_a_resume_continues_the_counter_the_rate_and_the_data(
    replicas: Replicas, job: str, tmp_path: Path, where: str, callbacks: bool, delay: int
) -> None:
    """The checkpoint is taken within `optimizer.step()`, before the rest of that iteration."""

    def fn(manager: ftkit.Manager, crashes_at: int = 0) -> tuple[dict, float]:
        script, seen = Script(manager, where, callbacks=callbacks), {}
        with ftkit.DiLoCo(
            manager, script.model, script.inner, sync_every=4, fragment_sync_delay=delay
        ) as local:
            for batch in ftkit.DataLoader(manager, range(40), 2, epochs=1):
                counter, rate = script.step(batch)
                seen[counter] = rate, local.last_round.inner_steps, local.local_step
                if counter == crashes_at:
                    crash_once_saved(tmp_path)
        return seen, script.model.weight.item()

    straight, weight = replicas(1, lambda manager, _: fn(manager), job=f"{job}-straight")[0]
    saves = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 3, "job": job}
    saves["accept_changes"] = True  # The resume is this process's second training.
    with pytest.raises(Crash):
        replicas(1, lambda manager, _: fn(manager, 9), **saves)
    resumed, resumed_weight = replicas(1, lambda manager, _: fn(manager), **saves)[0]
    assert 6 <= min(resumed) <= 8
    assert [resumed[step] for step in range(9, 17)] == [straight[step] for step in range(9, 17)]
    if not delay:  # Otherwise the steps after the snapshot are lost.
        assert (max(resumed), resumed_weight) == (20, weight)


@extended
def test_a_resume_between_two_rounds_keeps_the_schedule(replicas: Replicas, tmp_path: Path) -> None:
    """Otherwise a job that is preempted more often than it synchronizes would never advance its schedule."""

    def fn(manager: ftkit.Manager, _: int) -> int:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        scheduler = ExponentialLR(inner, 0.9)
        with ftkit.DiLoCo(manager, model, inner, sync_every=100, schedulers=[scheduler]) as local:
            for _ in range(3):
                model(torch.ones(1)).backward()
                inner.step()
            local.sync()
        return scheduler.last_epoch

    assert [replicas(1, fn, checkpoint_dir=str(tmp_path), accept_changes=True) for _ in range(2)] == [
        [3],
        [6],
    ]


@extended
@pytest.mark.filterwarnings("ignore:Detected call of", "ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("callbacks", [False, True])
def test_a_joiner_has_the_rate_of_its_peer_and_loses_no_part_of_its_next_epoch(
    replicas: Replicas, callbacks: bool
) -> None:
    """Its first iteration steps the scheduler once more, and a loader would keep a position for later."""
    has_trained, has_ended = threading.Event(), threading.Event()

    def fn(manager: ftkit.Manager, i: int) -> list[tuple[int, int, float]]:
        loader, seen = StatefulDataLoader(range(7)), []
        script = Script(manager, "head", callbacks=callbacks, loader=loader)
        assert not i or has_trained.wait(DEADLINE_S)
        with ftkit.LocalSGD(manager, script.model, script.inner, 10**6):
            while not has_ended.is_set():
                for batch in loader:
                    seen.append((batch.item(), *script.step(batch)))
                    has_trained.set()
                    time.sleep(0.01)
                if i and len(seen) > 14:
                    has_ended.set()
        return seen

    _, seen = replicas(2, fn, min_replicas=1)
    assert [row for row, *_ in seen] == [(seen[0][0] + n) % 7 for n in range(len(seen))]
    assert seen[0][1] > 0
    assert all(rate == pytest.approx(0.01 * 0.9**step, rel=1e-9, abs=0) for _, step, rate in seen)


def test_replicas_whose_outer_schedulers_differ_take_the_same_outer_step(replicas: Replicas) -> None:
    """A replica that is a few steps ahead of its peers has already lowered its rate."""

    def fn(manager: ftkit.Manager, i: int) -> tuple[float, float]:
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        inner, outer = (torch.optim.SGD(model.parameters(), lr=1.0) for _ in range(2))
        scheduler = ExponentialLR(outer, 0.5)
        with ftkit.DiLoCo(manager, model, inner, outer, sync_every=1):
            for number in range(2):
                model.weight.grad = -torch.ones(1, 1)
                inner.step()
                if number >= i:
                    scheduler.step()
        return model.weight.item(), outer.param_groups[0]["lr"]

    assert replicas(2, fn) == [(1.5, 0.25), (1.5, 0.5)]


@extended
def test_a_state_that_a_peer_has_saved_in_its_loader_is_loaded_there(replicas: Replicas) -> None:
    """A replica that returns from an exclusion is within its step, and would run the tail a second time."""

    def fn(manager: ftkit.Manager, _: int) -> list[int]:
        model, progress, seen = nn.Linear(1, 1), {"step": torch.tensor(0)}, []
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        manager.register_state({"progress": progress})
        with ftkit.LocalSGD(manager, model, inner, 100) as local:
            for _ in ftkit.DataLoader(manager, range(3), epochs=1):
                if not seen:  # These two calls end a heal.
                    state = {"progress": {"step": torch.tensor(50)}}
                    local._script.receive({"state": state, "since": 0, "point": LoopPoint.DRAW.value})
                    local._rounds.received = True
                seen.append(int(progress["step"]))
                inner.step()
                progress["step"] += 1
        return seen

    assert replicas(1, fn) == [[0, 50, 51, 52]]


@extended
@pytest.mark.parametrize("ends", [AlreadyFinished, Left])
def test_a_replica_that_waits_for_a_quorum_leaves_when_it_is_told_to(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch, ends: type[BaseException]
) -> None:
    """It is stuck until its peer has finished the job, or it is drained after its peer has failed."""
    monkeypatch.setattr(round_thread, "PARTING_S", 0.5)
    is_gone, is_stuck = threading.Event(), ends is AlreadyFinished

    def train(manager: ftkit.Manager, i: int) -> None:
        model = nn.Linear(1, 1)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        with manager, ftkit.LocalSGD(manager, model, inner, 2) as local:
            while manager.current_step() < 4:
                inner.step()
                if local.local_step == 4 and i:
                    assert is_gone.wait(DEADLINE_S)
                    while local._rounds.in_quorum and not is_stuck:
                        local._rounds.wait()
                    if not is_stuck:
                        manager._engine.step.leave("drain")
                elif local.local_step == 4 and not is_stuck:
                    raise Crash

    def fn(manager: ftkit.Manager, i: int) -> None:
        with pytest.raises(ends) if i else suppress(Crash):
            train(manager, i)
        is_gone.set()

    replicas(2, fn, min_replicas=2 - is_stuck, expected_replicas=2, timeout=5, hang_grace=600)


@extended
def test_a_resume_takes_an_accepted_rate_and_keeps_how_far_the_loop_has_lowered_it(
    replicas: Replicas, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def last_rate(first_rate: float) -> float:
        def fn(manager: ftkit.Manager, _: int) -> float:
            model = nn.Linear(1, 1)
            inner = torch.optim.SGD(model.parameters(), lr=first_rate)
            manager.register_state({"inner": inner})
            with ftkit.DiLoCo(manager, model, inner, sync_every=2):
                for _ in range(4):
                    model(torch.ones(1)).backward()
                    inner.step()
                    inner.param_groups[0]["lr"] *= 0.9
            return inner.param_groups[0]["lr"]

        saves = {"checkpoint_dir": str(tmp_path), "run_id": str(time.monotonic()), "accept_changes": True}
        return replicas(1, fn, **saves)[0]

    rates = 0.1, 0.1, 0.2, 0.2
    expected = [rate * 0.9 ** (4 * number) for number, rate in enumerate(rates, 1)]
    assert [*map(last_rate, rates)] == pytest.approx(expected)
    assert "overrides" not in caplog.text


@pytest.mark.filterwarnings("ignore:Detected call of")
def test_a_dry_run_does_not_move_a_tensor_that_the_loop_changes_before_the_update(
    replicas: Replicas, job: str, tmp_path: Path
) -> None:
    def fn(manager: ftkit.Manager, crashes_at: int = 0) -> list[float]:
        teacher, totals = nn.Linear(1, 1, bias=False), {"seen": torch.zeros(()), "new": torch.zeros(())}
        nn.init.zeros_(teacher.weight)
        script = Script(manager, "tail", teacher=teacher, totals=totals)
        with ftkit.DiLoCo(manager, script.model, script.inner, sync_every=4):
            for batch in ftkit.DataLoader(manager, range(40), 2, epochs=1):
                teacher.weight.data += 1
                totals["seen"] += 1
                totals["new"] = totals["new"] + 1
                if script.step(batch)[0] == crashes_at:
                    crash_once_saved(tmp_path)
        return [teacher.weight.item(), *map(float, totals.values())]

    saves = {"checkpoint_dir": str(tmp_path), "checkpoint_every": 3, "job": job, "accept_changes": True}
    with pytest.raises(Crash):
        replicas(1, lambda manager, _: fn(manager, 9), **saves)
    assert replicas(1, lambda manager, _: fn(manager), **saves) == [[20, 20, 20]]
