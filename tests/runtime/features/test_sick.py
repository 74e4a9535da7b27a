"""A replica with bad gradients is named. `check_gradients` excludes it, unless its batch is the cause."""

from __future__ import annotations

import itertools
import math
import time
from collections import defaultdict
from dataclasses import dataclass, field

import pytest
import torch
from torch import nn

import ftkit
from ftkit.checkpoint.store import CheckpointStore
from ftkit.cli.connect import open_etcd
from ftkit.dashboard.job import read
from ftkit.dashboard.status import report
from ftkit.dashboard.text import render
from ftkit.errors import ReplicaSick, StepFailed
from ftkit.manager import refusals_of
from tests.algorithms.conftest import Replicas

pytestmark = pytest.mark.slow

LENGTH, ONSET, POISON = 72, 4, 40
X = torch.randn(LENGTH, 4, generator=torch.Generator().manual_seed(0))


def net() -> nn.Module:
    model = nn.Linear(4, 1, bias=False)
    nn.init.ones_(model.weight)
    return model


@dataclass
class Result:
    model: nn.Module = field(default_factory=net)
    batches: dict[int, list[int]] = field(default_factory=dict)
    num_failed: int = 0
    num_skipped: int = 0
    error: type | None = None
    message: str = ""
    goodput: float = 1.0


def job(
    replicas: Replicas, factor, *, num=3, data="ftkit", scales=False, passes=1, clips=False, **settings
) -> list[Result]:
    """Train for one epoch. `factor(replica, step, samples)` multiplies a replica's gradients."""

    def run(manager: ftkit.Manager, i: int) -> Result:
        found = Result()
        model, optimizer = ftkit.prepare(
            manager, found.model, torch.optim.SGD(found.model.parameters(), 0.01)
        )
        scaler = ftkit.GradScaler(manager, "cpu", enabled=scales)
        if data == "ftkit":
            loader = ftkit.DataLoader(manager, range(LENGTH), 2, epochs=1, shuffle=False)
        elif data == "lanes":
            lanes = ftkit.Lanes(lambda lane, _: range(24 * lane, 24 * lane + 24), 3, interleave=False)
            loader = ftkit.prepare(manager, torch.utils.data.DataLoader(lanes, 2))
        elif data == "prepared":
            loader = ftkit.prepare(manager, torch.utils.data.DataLoader(range(LENGTH), 2))
        else:
            loader = (torch.arange(2) + (6 * step + 2 * i) % LENGTH for step in manager.steps(data))
        try:
            for ids in loader:
                step = optimizer.zero_grad()
                for _ in range(passes):
                    loss = model(X[ids]).square().mean() / passes
                    scaler.scale(loss * factor(i, step, ids.tolist())).backward()
                if clips:
                    nn.utils.clip_grad_norm_(model.parameters(), 1e3, error_if_nonfinite=True)
                scaler.step(optimizer)
                scaler.update()
                found.num_failed += not optimizer.committed
                if optimizer.committed and not (data == "lanes" and loader.batches.stands_in):
                    found.batches[step] = ids.tolist()
            found.goodput = manager.goodput().ratio
        except (ReplicaSick, StepFailed) as error:
            found.error, found.message = type(error), str(error)
        found.num_skipped = getattr(loader, "num_skipped", 0)
        return found

    return replicas(
        num, run, **{"min_replicas": 1, "expected_replicas": num, "check_gradients": True, **settings}
    )


def sick(value: float):
    return lambda i, step, _: value if i == 0 and step >= ONSET else 1.0


def samples(results: list[Result]) -> list[int]:
    return sorted(sample for one in results for batch in one.batches.values() for sample in batch)


def assert_no_gap(results: list[Result]) -> None:
    """The loop keeps its planned number of steps, so an exclusion leaves only the last samples untrained."""
    assert samples(results) == list(range(len(samples(results))))
    if len(samples(results)) < LENGTH:  # Lanes have no length, and end with their data.
        assert len({step for one in results for step in one.batches}) == LENGTH // (2 * len(results))


def plain_torch(results: list[Result]) -> torch.Tensor:
    """Return the weights that one healthy process trains from the samples of the committed steps."""
    model, steps = net(), defaultdict(list)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for one in results:
        for step, batch in one.batches.items():
            steps[step] += batch
    for step in sorted(steps):
        optimizer.zero_grad()
        model(X[steps[step]]).square().mean().backward()
        optimizer.step()
    return model.weight


@pytest.mark.parametrize(("value", "data", "passes"), [(math.nan, "ftkit", 1), (1e6, "prepared", 2)])
def test_a_sick_replica_is_excluded_without_a_trace(replicas: Replicas, value, data, passes) -> None:
    """In a second backward pass, the peers' gradients already contain the bad average."""
    results = job(replicas, sick(value), data=data, passes=passes)
    assert [one.error for one in results] == [ReplicaSick, None, None]
    assert results[0].num_failed <= 5
    assert_no_gap(results)
    torch.testing.assert_close(results[1].model.weight, plain_torch(results))


@pytest.mark.parametrize(("num", "data"), [(3, "ftkit"), (2, "prepared"), (1, "ftkit"), (3, 12)])
def test_a_poisoned_batch_is_skipped_and_nobody_is_excluded(replicas: Replicas, caplog, num, data) -> None:
    results = job(replicas, lambda i, step, ids: math.nan if POISON in ids else 1.0, num=num, data=data)
    assert not any(one.error for one in results)
    assert results[0].model.weight.isfinite().all()
    assert "which is skipped" in caplog.text
    if isinstance(data, str):
        assert f"dataset indices [{POISON}, {POISON + 1}]" in caplog.text
        assert set(range(LENGTH)) - set(samples(results)) == {POISON, POISON + 1}
        assert data != "ftkit" or results[0].num_skipped == 2


@pytest.mark.parametrize(
    ("data", "scales", "value"), [(20, False, math.nan), ("ftkit", True, math.nan), (20, True, 1e20)]
)
def test_own_data_or_a_scaler_does_not_hide_a_sick_replica(replicas: Replicas, data, scales, value) -> None:
    """A scaler finds nothing wrong with 1e20, although the square overflows."""
    results = job(replicas, sick(value), num=2, data=data, scales=scales, max_retries=2)
    assert [one.error for one in results] == [ReplicaSick if data == "ftkit" else StepFailed, None]
    assert data == "ftkit" or "either that data or its device" in results[0].message
    assert results[1].model.weight.abs().max() < 2


def stretch(first: int, stop: int):
    return lambda i, step, ids: math.nan if any(first <= one < stop for one in ids) else 1.0


@pytest.mark.parametrize("first", [0, 10])
def test_a_bad_stretch_in_a_lane_is_skipped_and_named(replicas: Replicas, caplog, first) -> None:
    results = job(replicas, stretch(first, first + 14), data="lanes")
    assert not any(one.error for one in results)
    assert samples(results) == sorted({*range(LENGTH)} - {*range(first, first + 14)})
    assert f"samples {first + 12} to {first + 13} of lane 0 of 3" in caplog.text
    assert results[0].model.weight.isfinite().all()


def test_a_replica_without_a_lane_tries_the_batch_of_a_sick_one(replicas: Replicas) -> None:
    """One of two replicas reads the third lane alone."""
    results = job(replicas, lambda i, step, _: math.nan if i == 0 and step > 12 else 1.0, num=2, data="lanes")
    assert [one.error for one in results] == [ReplicaSick, None]
    assert samples(results) == list(range(LENGTH))


@pytest.mark.parametrize("num", [3, 1])
def test_a_long_stretch_stops_the_job_and_names_the_lane(replicas: Replicas, num) -> None:
    results = job(replicas, stretch(4, 24), num=num, data="lanes", max_retries=2)
    assert [one.error for one in results] == [StepFailed] * num
    assert all("samples 16 to 17 of lane 0 of 3" in one.message for one in results)


def test_a_bad_stretch_in_a_replicas_own_data_excludes_nobody(replicas: Replicas) -> None:
    results = job(replicas, lambda i, step, _: math.nan if i == 1 and 2 <= step < 12 else 1.0, data=15)
    assert not any(one.error for one in results)


@pytest.mark.parametrize(("value", "data"), [(math.nan, "lanes"), (300.0, "lanes"), (300.0, "ftkit")])
def test_a_replica_that_is_sick_from_the_first_step_costs_no_sample(replicas: Replicas, value, data) -> None:
    results = job(replicas, lambda i, *_: value if i == 0 else 1.0, data=data)
    assert [one.error for one in results] == [ReplicaSick, None, None]
    assert not results[0].batches
    assert_no_gap(results)


@pytest.mark.parametrize(("factor", "error"), [(10.0, ReplicaSick), (1.0, None)])
def test_a_resumed_job_is_stricter_with_a_replica_that_it_has_excluded(
    replicas: Replicas, tmp_path, factor, error
) -> None:
    """Ten times the peers' norm would pass without the earlier verdict. A repaired replica stays."""

    def run(steps: int, factor: float) -> list[type | None]:
        def train(manager: ftkit.Manager, i: int) -> type | None:
            model = net()
            model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))
            batches = iter(ftkit.DataLoader(manager, range(LENGTH), 2))
            try:
                for _ in manager.steps(steps):
                    next(batches)
                    optimizer.zero_grad()
                    (model(X).square().mean() * (factor if i == 2 else 1.0)).backward()
                    optimizer.step()
            except ReplicaSick:
                return ReplicaSick
            manager.shutdown()
            return None

        settings = {"min_replicas": 1, "expected_replicas": 3, "checkpoint_dir": str(tmp_path)}
        return replicas(3, train, check_gradients=True, run_id=f"to-{steps}", accept_changes=True, **settings)

    assert run(3, math.nan) == [None, None, ReplicaSick]
    assert run(15, factor) == [None, None, error]


def test_the_last_holder_saves_its_state_instead_of_being_excluded(replicas: Replicas, tmp_path) -> None:
    (result,) = job(replicas, sick(math.nan), num=1, max_retries=2, checkpoint_dir=str(tmp_path))
    assert result.error is StepFailed
    assert [(one.step, bool(one.non_finite)) for one in CheckpointStore(str(tmp_path)).checkpoints()] == [
        (ONSET, False)
    ]


@pytest.mark.parametrize("scales", [False, True])
def test_by_default_the_replica_is_named_and_the_result_is_ddps(replicas: Replicas, caplog, scales) -> None:
    results = job(replicas, sick(math.nan), num=2, data=100, scales=scales, check_gradients=False)
    assert not any(one.error or one.num_failed for one in results)
    assert "the gradients of r0 are not finite" in caplog.text
    assert "gradients of r1" not in caplog.text
    assert results[1].model.weight.isfinite().all() == scales
    assert ("skipped 16 updates in a row" in caplog.text) == scales
    assert not scales or results[1].goodput < 0.6


@pytest.mark.parametrize("shares_data", [False, True])
def test_a_replica_whose_local_updates_are_always_dropped_leaves(replicas: Replicas, shares_data) -> None:
    """With its own data, nothing shows that its device is the cause."""
    error = ReplicaSick if shares_data else StepFailed

    def run(manager: ftkit.Manager, i: int) -> bool | type:
        model = net()
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        try:
            with ftkit.DiLoCo(manager, model, optimizer, sync_every=2):
                for _ in ftkit.DataLoader(manager, range(LENGTH), 2) if shares_data else itertools.count():
                    if manager.current_step() >= 15:
                        break
                    optimizer.zero_grad()
                    (model(X).square().mean() * (1 if i else math.nan)).backward()
                    optimizer.step()
        except (ReplicaSick, StepFailed) as error:
            return type(error)
        return bool(model.weight.isfinite().all())

    assert replicas(2, run, min_replicas=1, expected_replicas=2, check_gradients=True) == [error, True]


@pytest.mark.parametrize("value", [math.nan, 1e30])
def test_a_script_that_refuses_non_finite_averages_survives_a_sick_peer(replicas: Replicas, value) -> None:
    """Its check precedes the vote, so it would raise on all replicas. The square of 1e30 overflows."""
    results = job(replicas, sick(value), num=2, clips=True)
    assert [one.error for one in results] == [ReplicaSick, None]
    assert_no_gap(results)
    torch.testing.assert_close(results[1].model.weight, plain_torch(results))


def test_torchs_scaler_skips_an_overflow_in_the_first_step(replicas: Replicas) -> None:
    """ftkit notices that scaler only after it has averaged zeros in place of the overflow."""

    def run(manager: ftkit.Manager, i: int) -> tuple[float, float]:
        refusals_of(manager).follows_torchft = True  # Any other program is refused for that scaler.
        model = net()
        model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        for _ in manager.steps(1):
            optimizer.zero_grad()
            scaler.scale(model(X).square().mean() * (1 if i else math.inf)).backward()
            scaler.step(optimizer)
            scaler.update()
        return scaler.get_scale(), model.module.weight.mean().item()

    assert replicas(2, run, check_gradients=True) == [(4.0, 1.0)] * 2


def test_the_status_of_a_running_job_names_the_replica(replicas: Replicas) -> None:
    """The count passes through the meter, the keeper and etcd into the report that the metrics use too."""

    def run(manager: ftkit.Manager, i: int) -> list[str]:
        model = net()
        model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))
        for step in manager.steps(600):
            optimizer.zero_grad()
            (model(X).mean() * (math.nan if i == 1 and step == 2 else 1)).backward()
            optimizer.step()
            with open_etcd(manager.settings) as etcd:
                keys = read(etcd, manager.settings.job)
            text = render(report(keys, manager.settings.policy(), now=time.monotonic(), wall=time.time()))
            rows = [line for line in text.splitlines() if "steps with bad gradients: 1" in line]
            if manager.average_metrics({"shown": float(bool(rows))})["shown"] == 1:
                break
            time.sleep(0.1)
        return rows

    (row,), _ = replicas(2, run)
    assert "r1" in row.split()
