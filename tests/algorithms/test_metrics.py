"""Tests of metrics that are averaged over all replicas, during a step and between steps."""

from __future__ import annotations

import math
import threading

import pytest
import torch

import ftkit
from ftkit.preparation.numbers import average_statistics

from .conftest import DEADLINE_S, Replicas


def test_metrics_are_averaged_at_any_time(replicas: Replicas) -> None:
    def run(manager: ftkit.Manager, i: int) -> list[dict[str, float]]:
        found = [manager.average_metrics({"loss": float(i), "accuracy": 1.0})]  # before the first step
        manager.start_step()
        found.append(
            manager.average_metrics({"loss": torch.tensor(2.0 * i, requires_grad=True)}, weight=1 + 2 * i)
        )
        assert manager.should_commit()
        manager.finish_step()
        many = {f"m{k}": float(i * k) for k in range(100)}  # more than fit into one vote
        found.append(manager.average_metrics(many))
        assert manager.current_step() == 1
        return found

    first, second = replicas(2, run)
    assert first == second
    assert first[0] == {"loss": 0.5, "accuracy": 1.0}
    assert list(first[0]) == ["loss", "accuracy"]
    assert first[1] == {"loss": 1.5}
    assert first[2] == {f"m{k}": k / 2 for k in range(100)}


def test_replicas_that_average_different_metrics_are_refused(replicas: Replicas) -> None:
    """Otherwise a loss could be averaged with an accuracy."""
    with pytest.raises(ftkit.errors.ConfigError, match="different metrics; this replica has m"):
        replicas(2, lambda manager, i: manager.average_metrics({f"m{i}": i}))


@pytest.mark.parametrize("first_asks", [True, False])
def test_loops_that_are_out_of_step_do_not_stall(
    replicas: Replicas, caplog: pytest.LogCaptureFixture, first_asks: bool
) -> None:
    """One replica averages a metric while the other is in its next step, as after joining mid-loop.

    Each would wait for the other until `timeout`, which is longer than this test may take.
    """

    def run(manager: ftkit.Manager, i: int) -> tuple[int, str]:
        model = torch.nn.Linear(1, 1)
        manager.register_state_dict_fn("model", model.load_state_dict, model.state_dict)
        net = ftkit.DistributedDataParallel(manager, model)
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.1))
        while manager.current_step() < 9:
            optimizer.zero_grad()
            net(torch.ones(1, 1)).sum().backward()
            optimizer.step()
            if optimizer.committed and manager.current_step() % 3 == 0 and (i == 0) is first_asks:
                assert manager.average_metrics({"loss": 7.0 + i}) == {"loss": 7.0 + i}
        return manager.current_step(), model.weight.item().hex()

    first, second = replicas(2, run, timeout=3 * DEADLINE_S)
    assert first == second
    assert "the result is this replica's own" in caplog.text
    assert "derive that counter from current_step()" in caplog.text


@pytest.mark.parametrize("in_step", [True, False])
def test_a_member_lost_between_steps_costs_the_others_at_most_one_step(
    replicas: Replicas, in_step: bool
) -> None:
    gone = threading.Event()
    survivors = threading.Barrier(2, timeout=DEADLINE_S)

    def run(manager: ftkit.Manager, i: int) -> list[float]:
        all_there = False
        while not all_there:  # two replicas form a quorum, and may start before the third
            manager.start_step()
            all_there = len(manager.members()) == 3
            assert manager.should_commit()
            manager.finish_step()
        done = manager.current_step()
        if i == 2:
            gone.wait(DEADLINE_S)
            return []
        if in_step:
            manager.start_step()
        survivors.wait()  # A late replica would begin its step in the next quorum, and commit it.
        if i == 0:
            threading.Timer(0.2, gone.set).start()
        # the third replica never sends its value
        found = [manager.average_metrics({"loss": float(i)})["loss"]]
        if in_step:
            assert not manager.should_commit()
        while manager.current_step() == done:
            manager.start_step()
            again = manager.average_metrics({"loss": float(i)})["loss"]
            if manager.should_commit():
                manager.finish_step()
        assert len(manager.members()) == 2
        return [*found, again]

    first, second, _ = replicas(3, run, min_replicas=2)
    assert first == [0.0 if in_step else 0.5, 0.5]
    assert second == [1.0 if in_step else 0.5, 0.5]


def test_an_evaluation_gives_the_same_result_on_all_survivors(replicas: Replicas) -> None:
    """Otherwise only one survivor might stop training early. They do not wait for a third replica."""
    gone = threading.Event()

    def run(manager: ftkit.Manager, i: int) -> list[float]:
        manager.start_step()
        assert manager.should_commit()
        manager.finish_step()
        found = [manager.average_metrics({"loss": float(i)})["loss"]]
        if i == 2:
            gone.set()
            return found
        gone.wait(DEADLINE_S)
        return found + [manager.average_metrics({name: float(i)})[name] for name in ("loss", "accuracy")]

    assert replicas(3, run, min_replicas=3) == [[1.0, 0.5, 0.5], [1.0, 0.5, 0.5], [1.0]]


def test_a_replica_without_samples_does_not_count(replicas: Replicas) -> None:
    def run(manager: ftkit.Manager, i: int) -> tuple[float, float]:
        mean = manager.average_metrics({"loss": 2.0 if i else math.nan}, weight=i)["loss"]
        return mean, manager.average_metrics({"loss": float(i)}, weight=0)["loss"]

    for mean, of_nothing in replicas(2, run):
        assert mean == 2.0
        assert math.isnan(of_nothing)


def test_batch_norm_statistics_are_averaged(replicas: Replicas) -> None:
    """Otherwise each replica would evaluate with its own statistics, and could decide differently."""

    def run(manager: ftkit.Manager, i: int) -> dict[str, torch.Tensor]:
        model = torch.nn.Sequential(torch.nn.BatchNorm1d(50), torch.nn.BatchNorm1d(2))
        model.register_buffer("mask", torch.full((3,), float(-i)))
        for norm in model:
            norm.running_mean += i
            norm.running_var += 2 * i
        average_statistics(manager, model)
        return dict(model.named_buffers())

    first, second = replicas(2, run)
    assert first["0.running_mean"].tolist() == second["0.running_mean"].tolist() == [0.5] * 50
    assert first["1.running_var"].tolist() == second["1.running_var"].tolist() == [2.0] * 2
    assert second["mask"].tolist() == [-1.0] * 3
