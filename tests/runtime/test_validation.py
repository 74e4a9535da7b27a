"""A replica that receives SIGTERM during a long validation saves before it is killed."""

from __future__ import annotations

import copy
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import torch

import ftkit
from tests.runtime.cluster import Cluster
from tests.support.checkpoint_job import Job, resumed_at
from tests.support.resuming import backward, build, plain_torch, stored, train
from tests.support.validating import Killed, reasons, short_pause, validate_until

__all__ = ["short_pause"]


@pytest.mark.parametrize("begins_step", [False, True])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_a_validation_is_saved_only_if_a_resume_repeats_it(
    tmp_path: Path, begins_step: bool, is_repeated: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Many loops call `zero_grad()` before they validate, which begins the next step."""

    def after(manager: ftkit.Manager, model: torch.nn.Module) -> None:
        if manager.current_step() == 3:
            if begins_step:
                manager.start_step()
            validate_until(
                model,
                lambda: 3 in stored(tmp_path) or "would skip" in caplog.text,
                manager if is_repeated else None,
            )
            raise Killed

    train(tmp_path, 1)
    with pytest.raises(Killed):
        train(tmp_path, 5, after=after, checkpoint_keep=1)
    assert reasons(tmp_path) == [(3, "validation")] * is_repeated + [(1, "final")]
    torch.testing.assert_close(train(tmp_path, 5), plain_torch(5), rtol=0, atol=0)


def test_the_checkpoint_at_the_exit_replaces_the_one_from_the_validation(tmp_path: Path) -> None:
    """The script steps its scheduler after the validation."""
    for is_preempted in (True, False):
        model, inner = build()
        schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.5)
        state = {"model": model, "optimizer": inner, "schedule": schedule}
        with ftkit.Manager(state=state, alone=True, checkpoint_dir=tmp_path) as manager:
            optimizer = ftkit.Optimizer(manager, inner)
            backward(model, optimizer.zero_grad())
            optimizer.step()
            if is_preempted:
                validate_until(model, lambda: stored(tmp_path), manager)
            schedule.step()
            if is_preempted:
                with pytest.raises(ftkit.Left):
                    optimizer.zero_grad()
                assert reasons(tmp_path) == [(1, "exit"), (1, "validation")]
        assert not any(module._forward_pre_hooks for module in model.modules())
    assert schedule.last_epoch == 2


def copy_into(model: torch.nn.Module) -> None:
    model[0].weight.data.mul_(0.999)


def assign_data(model: torch.nn.Module) -> None:
    model[0].weight.data = model[0].weight.data * 0.999


def replace_layer(model: torch.nn.Module) -> None:
    model[0] = copy.deepcopy(model[0])


@pytest.mark.parametrize("swap", [copy_into, assign_data, replace_layer])
def test_weights_that_were_swapped_in_for_the_validation_are_not_saved(
    tmp_path: Path, swap: Callable[[torch.nn.Module], None], caplog: pytest.LogCaptureFixture
) -> None:
    """A resumed job would otherwise continue from the moving average."""

    def after(manager: ftkit.Manager, model: torch.nn.Module) -> None:
        swap(model)
        validate_until(model, lambda: "weights have changed" in caplog.text or stored(tmp_path), manager)
        raise Killed

    with pytest.raises(Killed):
        train(tmp_path, 2, after=after)
    assert stored(tmp_path) == []


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("twin", ["none", "stacked", "resized"])
def test_a_swap_of_one_row_of_one_of_many_layers_is_not_saved(
    tmp_path: Path, dtype: torch.dtype, twin: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A moving average may cover only a few layers, such as the embeddings."""
    model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(20)))
    model[1].unused = torch.nn.Parameter(torch.ones(8, 64, dtype=dtype))
    if twin != "none":  # Small weights of the same shape are measured together.
        model[2].unused = copy.deepcopy(model[1].unused)
    inner = torch.optim.SGD(model.parameters(), 0.1)
    state = {"model": model, "optimizer": inner}
    with suppress(Killed), ftkit.Manager(state=state, alone=True, checkpoint_dir=tmp_path) as manager:
        optimizer = ftkit.Optimizer(manager, inner)
        optimizer.zero_grad()
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        model[1].unused.data[0].mul_(0.99)
        if twin == "resized":
            model[2].unused.data = model[2].unused.data[:4]
        validate_until(model, lambda: "weights have changed" in caplog.text or stored(tmp_path), manager)
        raise Killed
    assert stored(tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "validating"),
    [("hsdp", "trainer"), pytest.param("plain", "trainer-0", marks=pytest.mark.extended)],
)
@pytest.mark.usefixtures("changed_command")
def test_replicas_that_are_killed_in_a_validation_resume_exactly(
    cluster: Callable[..., Cluster], etcd_url: str, kind: str, validating: str
) -> None:
    """The ranks get the signal at different batches. A replica that does not validate waits in a step."""
    run = Job(cluster(etcd_url), etcd_url)
    arguments = ("--kind", kind, "--epochs", 2, "--validate", "nobody:0")
    expected = run.cluster.wait_end(run.start(2, *arguments, min_replicas=2, checkpoint_dir=""))[0]
    run.empty_etcd()

    first = run.start(2, *arguments, "--validate", f"{validating}:8", min_replicas=2)
    run.cluster.wait(lambda: first[0].events("validating"), "the validation", first)
    for group in first:
        group.signal(signal.SIGTERM)
        time.sleep(0.3)
    run.cluster.wait(lambda: run.steps() == [8], "the checkpoint", first)
    run.stop(first)
    run.empty_etcd()

    second = run.start(2, *arguments, min_replicas=2)
    assert run.cluster.wait_end(second)[0] == expected
    assert resumed_at(second) == {8}
