"""Tests of standalone mode, in which a script runs without etcd and without a keeper process."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import nn

import ftkit
from ftkit.errors import FtkitError
from ftkit.lab.processes import keepers_of

pytestmark = pytest.mark.usefixtures("fork_server")

TRAIN_LM = Path(__file__).parents[2] / "examples" / "train_lm.py"


SAMPLES = torch.utils.data.TensorDataset(torch.randn(20, 4), torch.randn(20, 2))


def make() -> tuple[nn.Module, torch.optim.Optimizer]:
    model = nn.Linear(4, 2)
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def test_a_script_trains_alone_as_in_a_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FTKIT_ETCD", "127.0.0.1:1")  # nothing listens on this port
    monkeypatch.setenv("FTKIT_ALONE", "1")
    with ftkit.Manager(min_replicas=2, handle_sigterm=False) as manager:
        model, inner = make()
        wrapped, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
        for inputs, targets in ftkit.DataLoader(manager, SAMPLES, 8, epochs=2):
            optimizer.zero_grad()
            (wrapped(inputs) - targets).square().mean().backward()
            if manager.current_step() == 2 and manager.quorum_id == 1:
                manager.report_error(RuntimeError("try again"))  # a failed step is repeated in a new quorum
            optimizer.step()
        assert manager.current_step() == 5
        assert manager.members() == (manager.replica_id,)
        assert manager.quorum_id == 2
        assert keepers_of(os.getpid()) == []
        assert manager.is_checkpoint_writer()
        manager._engine.step.rank.left_out = True  # as if it had been excluded while suspended
        assert not manager.is_checkpoint_writer(), "it would write over a newer checkpoint"


def test_local_training_runs_alone() -> None:
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        model, inner = make()
        with ftkit.DiLoCo(manager, model, inner, sync_every=2):
            for inputs, targets in ftkit.DataLoader(manager, SAMPLES, 8, epochs=2):
                inner.zero_grad()
                (model(inputs) - targets).square().mean().backward()
                inner.step()
        assert manager.current_step() >= 2


@pytest.mark.parametrize("wrap", [ftkit.DistributedDataParallel, ftkit.replicate])
def test_the_model_works_without_ftkit_after_the_manager_has_shut_down(
    wrap: Callable[[ftkit.Manager, nn.Module], object], caplog: pytest.LogCaptureFixture
) -> None:
    """The script may keep training it in another way, such as local training after a warm-up."""
    model, inner = make()
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        wrapped = wrap(manager, model)
        manager.start_step()
        assert manager.should_commit()
    caplog.clear()
    model(torch.ones(1, 4)).sum().backward()
    inner.step()
    assert not manager._engine.step.started, "a step of a job that this replica has left"
    assert not caplog.messages
    assert wrapped is not None


SCRIPT = """
import sys, time, torch, ftkit
model = torch.nn.Linear(4, 2)
inner = torch.optim.SGD(model.parameters(), lr=0.1)

def steps(optimizer, net):
    print("ready", flush=True)
    while True:
        optimizer.zero_grad()
        net(torch.ones(1, 4)).sum().backward()
        optimizer.step()
        time.sleep(0.01)

with ftkit.Manager(alone=True) as manager:
    try:
        if sys.argv[1] == "steps":
            steps(ftkit.Optimizer(manager, inner), ftkit.DistributedDataParallel(manager, model))
        with ftkit.DiLoCo(manager, model, inner, sync_every=10**6):
            steps(inner, model)
    except ftkit.Left:
        print("left in order")
        raise
"""


@pytest.mark.parametrize("how", ["steps", "rounds"])
def test_a_repeated_termination_signal_is_handled_promptly(how: str) -> None:
    """A service manager sends SIGTERM to each process, and the launcher sends it again to its groups."""
    command = [sys.executable, "-c", SCRIPT, how]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as run:
        assert run.stdout is not None
        assert run.stdout.readline() == "ready\n"
        time.sleep(0.2)
        for _ in range(2):
            run.send_signal(signal.SIGTERM)
            time.sleep(0.1)
        try:
            assert run.wait(15) == 0
        finally:
            run.kill()
        assert run.stdout.read() == "left in order\n"


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_local_training_is_independent_of_torch_defaults(dtype: torch.dtype) -> None:
    before = torch.get_default_dtype()
    with ftkit.Manager(alone=True, handle_sigterm=False) as manager:
        model, inner = make()
        torch.set_default_dtype(dtype)
        try:
            with ftkit.DiLoCo(manager, model, inner, sync_every=2, should_quantize=True):
                while manager.current_step() < 2:
                    inner.zero_grad()
                    model(torch.ones(1, 4, dtype=torch.float32)).square().sum().backward()
                    inner.step()
        finally:
            torch.set_default_dtype(before)


@pytest.mark.slow
def test_a_group_of_two_ranks_trains_alone() -> None:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command += ["--no-python", sys.executable]  # The fork server does not support torchrun's `python -u`.
    run = subprocess.run(
        [*command, str(TRAIN_LM), "--shard", "--steps", "3"],
        env={**os.environ, "FTKIT_ALONE": "1", "FTKIT_ETCD": "127.0.0.1:1", "OMP_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert run.returncode == 0, run.stderr


def test_the_error_for_a_late_loader_names_the_call_that_joined_the_job() -> None:
    """From the author's point of view, the script has not taken a step yet."""
    with ftkit.Manager(alone=True, min_replicas=1, handle_sigterm=False) as manager:
        manager.average_metrics({"speed": 1.0})
        with pytest.raises(FtkitError, match="'data' is registered too late"):
            ftkit.DataLoader(manager, SAMPLES, 8)
