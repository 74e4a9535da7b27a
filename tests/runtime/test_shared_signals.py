"""A preemption notice leads to a checkpoint also if the script or submitit handles the signal."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time

import pytest
import torch

import ftkit
from ftkit.checkpoint.store import CheckpointStore

pytestmark = pytest.mark.slow


def train(folder, number, **settings):
    """Train six steps, with a signal in the middle of the third update. Return the steps of this call."""
    model, steps = torch.nn.Linear(1, 1), []
    inner = torch.optim.AdamW(model.parameters())

    def notify(*_):
        if steps[-1] == 2:
            signal.raise_signal(number)
            while manager._engine.step.signalled and not manager._engine.step.rank.leaving:
                time.sleep(0.01)  # The watchdog passes the request on, and these steps are faster than it.

    inner.register_step_pre_hook(notify)
    with ftkit.Manager(checkpoint_dir=str(folder), **settings) as manager:
        model, optimizer = ftkit.prepare(manager, model, inner)
        for step in manager.steps(6):
            steps.append(step)
            optimizer.zero_grad()
            model(torch.ones(1)).backward()
            optimizer.step()
    return steps


def saved(folder):
    return [one.step for one in CheckpointStore(str(folder)).checkpoints()]


@contextlib.contextmanager
def handling(handler):
    before = signal.signal(signal.SIGTERM, handler)
    try:
        yield
    finally:
        assert signal.signal(signal.SIGTERM, before) is handler


def test_a_handler_that_exits_does_so_after_the_checkpoint_and_keeps_its_code(tmp_path):
    with handling(lambda *_: sys.exit(7)), pytest.raises(SystemExit, match="7"):
        train(tmp_path, signal.SIGTERM, alone=True)
    assert saved(tmp_path) == [3]


@pytest.mark.parametrize(("is_on", "steps"), [(True, [6, 4]), (False, [6])])
def test_after_a_handler_that_returns_the_job_saves_and_trains_on(tmp_path, is_on, steps):
    calls = []
    with handling(lambda number, _: calls.append(number)):
        train(tmp_path, signal.SIGTERM, alone=True, handle_sigterm=is_on)
    assert (calls, saved(tmp_path)) == ([signal.SIGTERM], steps)


SUBMIT = """
import signal, sys, submitit

class Training(submitit.helpers.Checkpointable):
    def __call__(self, folder, etcd, job):
        from tests.runtime.test_shared_signals import train
        return train(folder, signal.SIGUSR2, etcd=etcd, job=job)

executor = submitit.LocalExecutor(sys.argv[1] + "-logs")
executor.update_parameters(timeout_min=30)
print(executor.submit(Training(), *sys.argv[1:]).result())
"""


@pytest.mark.extended
@pytest.mark.timeout(300)
def test_submitit_requeues_the_job_and_no_step_is_repeated(tmp_path, etcd_url, job, pytestconfig):
    command = [sys.executable, "-m", "pip", "install", "-q", "--target", str(tmp_path / "packages")]
    subprocess.run([*command, "submitit"], check=True)
    env = os.environ | {"PYTHONPATH": f"{tmp_path / 'packages'}:{pytestconfig.rootpath}"}
    command = [sys.executable, "-c", SUBMIT, str(tmp_path / "saved"), etcd_url, job]
    assert subprocess.check_output(command, env=env, text=True).splitlines()[-1] == "[3, 4, 5]"
