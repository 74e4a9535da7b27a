"""A replica that keeps disagreeing or failing leaves, and the others keep their state."""

from __future__ import annotations

import threading
import time
from pathlib import Path

import pytest
import torch
from torch import nn

import ftkit
from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import StateDiffers, StepFailed

from .conftest import Replicas

pytestmark = pytest.mark.slow


def trained(manager: ftkit.Manager, width: int = 2):
    model = nn.Linear(width, 1)
    return ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.01))


def update(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    optimizer.zero_grad()
    model(torch.ones(model.module.in_features)).sum().backward()
    optimizer.step()


@pytest.mark.parametrize(
    ("kind", "named"),
    [("rate", "lr of parameter group 0"), ("turn", "different"), ("rare size", "different")],
)
def test_a_joiner_that_disagrees_leaves_and_the_member_trains_on(replicas: Replicas, kind, named) -> None:
    """The joiner's name sorts first. Without the check of the sizes, gloo would abort this process."""
    has_begun, has_left = threading.Event(), threading.Event()

    def train(manager: ftkit.Manager, member: int) -> None:
        first = trained(manager)
        second = trained(manager, 3000) if kind == "turn" else None
        steps_alone = 0
        for step in manager.steps(10**6, count="updates"):
            if kind == "rate":
                first[1].param_groups[0]["lr"] = 0.01 * (1 + member)
            if kind == "rare size":  # The member starts the predicted all-reduce without any comparison.
                manager.allreduce(torch.ones(3000 if step % 9 == member == 0 else 5)).wait()
            update(*first)
            if second and member:
                update(*second)
            if step > 3:
                has_begun.set()
            steps_alone += has_left.is_set() and first[1].committed
            if steps_alone > 3:
                return
            time.sleep(0.005)

    def run(manager: ftkit.Manager, i: int) -> None:
        if i == 1:
            return train(manager, 1)
        assert has_begun.wait(60)
        with pytest.raises(StateDiffers, match=rf"r0 must leave.*{named}.*current_step\(\)"):
            train(manager, 0)
        return has_left.set()

    replicas(2, run, min_replicas=1, max_retries=2)


def test_of_replicas_that_began_together_the_minority_leaves(replicas: Replicas) -> None:
    def run(manager: ftkit.Manager, i: int) -> int | None:
        model, optimizer = trained(manager)
        try:
            for step in manager.steps(8):
                optimizer.param_groups[0]["lr"] = 0.5 if i == 0 and step >= 3 else 0.01
                update(model, optimizer)
        except StateDiffers:
            return None
        return manager.current_step()

    assert replicas(3, run, min_replicas=1, expected_replicas=3, max_retries=2) == [None, 8, 8]


@pytest.mark.parametrize("num", [1, 2])
def test_a_job_that_gives_up_saves_its_last_step(replicas: Replicas, tmp_path: Path, num: int) -> None:
    def run(manager: ftkit.Manager, i: int) -> None:
        model, optimizer = trained(manager)
        with pytest.raises(StepFailed):  # noqa: PT012
            for step in manager.steps(8):
                if step == 3:
                    manager.report_error(RuntimeError("a bug"))
                update(model, optimizer)

    replicas(num, run, min_replicas=1, expected_replicas=num, max_retries=2, checkpoint_dir=str(tmp_path))
    assert {one.step for one in CheckpointStore(str(tmp_path)).checkpoints() if not one.problem} == {3}


@pytest.mark.parametrize(("num_batches", "reports"), [(40, True), (4, True), (40, False)])
def test_a_replica_that_drops_every_batch_exits(replicas: Replicas, caplog, num_batches, reports) -> None:
    """Its script never reaches a vote, so it could run through all epochs and pass for finished."""

    def run(manager: ftkit.Manager, i: int) -> object:
        model, optimizer = trained(manager)
        loader = ftkit.prepare(manager, torch.utils.data.DataLoader(torch.ones(num_batches, 2)))
        try:
            for _ in manager.epochs(2):
                for x in loader:
                    loss = model(x).sum()
                    if i == 1 or not manager.current_step():
                        loss.backward()
                        optimizer.step()
                    elif reports:
                        manager.report_error(torch.OutOfMemoryError("out of memory"))
        except StepFailed as error:
            assert not manager.is_checkpoint_writer()
            return str(error)
        return manager.current_step()

    error, steps = replicas(2, run, min_replicas=1, expected_replicas=2, max_retries=2)
    assert ("out of memory" if reports else "no backward pass") in error
    assert ("reports OutOfMemoryError: out of memory" in caplog.text) == reports
    assert steps == num_batches  # Each epoch keeps the length that it has for two replicas.


def test_a_short_loop_of_errors_does_not_finish_the_job(replicas: Replicas) -> None:
    def run(manager: ftkit.Manager, i: int) -> None:
        model, optimizer = trained(manager)
        update(model, optimizer)
        for _ in range(3):
            optimizer.zero_grad()
            manager.report_error(RuntimeError("a bug"))

    with pytest.raises(StepFailed, match="dropped 3 batches in a row: RuntimeError: a bug"):
        replicas(1, run)
