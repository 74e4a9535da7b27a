"""The end of an epoch has one effect on the whole state, although a resume runs it again."""

from __future__ import annotations

import signal
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader

import ftkit
from ftkit.runtime.state import rewind
from tests.support.resuming import stored
from tests.support.validating import Killed, short_pause, validate_until

__all__ = ["short_pause"]
pytestmark = pytest.mark.filterwarnings("default")  # Lightning issues warnings


class History:
    """An object whose state dict holds its live values."""

    def __init__(self) -> None:
        self.epochs, self.totals = [], np.zeros(2)

    def state_dict(self) -> dict:
        return vars(self)

    def load_state_dict(self, state: dict) -> None:
        vars(self).update(state)


def port(front_end: str, stack: ExitStack, parts: tuple, state: dict, **settings: object) -> tuple:
    if front_end == "accelerate":
        from ftkit.accelerate import Accelerator

        accelerator = Accelerator(cpu=True, **settings)
        stack.enter_context(accelerator.manager).register_state(state)
        return accelerator.epochs, *accelerator.prepare(*parts)
    if front_end == "fabric":
        from lightning.fabric import Fabric

        from ftkit.lightning.fabric import FtkitStrategy

        strategy = FtkitStrategy(**settings)
        fabric = Fabric(strategy=strategy, accelerator="cpu", devices=1)
        fabric.launch()
        stack.callback(strategy.teardown)
        strategy.manager.register_state(state)
        return strategy.epochs, *fabric.setup(*parts[:2]), fabric.setup_dataloaders(parts[2])
    manager = stack.enter_context(ftkit.Manager(state=state if front_end == "plain" else None, **settings))
    for name, item in state.items() if front_end == "callbacks" else ():
        if hasattr(item, "state_dict"):
            manager.register_state_dict_fn(name, item.load_state_dict, item.state_dict)
        else:
            manager.register_state({name: item})
    return manager.epochs, *ftkit.prepare(manager, *parts)


def train(front_end: str, folder: Path, preempted: int = -1, is_over=lambda: False) -> object:
    """Change each kind of state before the validation and after it. Return the final state."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # A preempted manager keeps its handler until the exit.
    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    inner, noise = torch.optim.AdamW(net.parameters(), 0.1), torch.Generator().manual_seed(1)
    average, history = AveragedModel(net), History()
    schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.8)
    state = {"average": average, "history": history, "decay": schedule, "noise": noise}
    parts = net, inner, DataLoader(torch.randn(12, 4), 4)

    def change(epoch: int) -> None:
        average.update_parameters(net)
        history.epochs.append(epoch)
        history.totals += torch.rand(2, generator=noise).numpy()
        schedule.step()
        net[0].weight.data.mul_(0.9)
        inner.state[net[0].weight]["exp_avg"].mul_(0.5)

    with ExitStack() as stack:
        epochs, model, optimizer, loader = (
            (range, *parts)
            if front_end == "torch"
            else port(front_end, stack, parts, state, alone=True, checkpoint_dir=str(folder))
        )
        for epoch in epochs(3):
            for batch in loader:
                optimizer.zero_grad()
                (model(batch) - batch).square().mean().backward()
                optimizer.step()
            change(epoch)
            if epoch == preempted:
                validate_until(net[0], lambda: 3 * preempted + 3 in stored(folder) or is_over())
                assert len(history.epochs) == 2 * epoch + 1, "saving leaves the script's objects alone"
                raise Killed
            change(epoch)
    return net.state_dict(), average.state_dict(), history.state_dict(), schedule.last_epoch


SLOW = [pytest.param(name, marks=pytest.mark.slow) for name in ("fabric", "accelerate")]


@pytest.mark.parametrize("front_end", ["plain", "callbacks", *SLOW])
def test_a_job_that_is_preempted_in_each_tail_ends_like_plain_torch(tmp_path: Path, front_end: str) -> None:
    for epoch in range(3):
        with pytest.raises(Killed):
            train(front_end, tmp_path, epoch)
    torch.testing.assert_close(train(front_end, tmp_path), train("torch", tmp_path), rtol=0, atol=0)


@pytest.mark.parametrize(("epoch", "saved"), [(0, []), (1, [6])])
def test_tensors_of_any_size_are_copied_once_a_tail_has_changed_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, epoch: int, saved: list
) -> None:
    """In the first tail, a warning is better than a checkpoint that would count the epoch twice."""
    monkeypatch.setattr(rewind, "MOST_BYTES", 0)
    monkeypatch.setattr(rewind, "MOST_TRAINED_BYTES", 0)
    with pytest.raises(Killed):
        train("plain", tmp_path, epoch, lambda: "cannot save during the validation" in caplog.text)
    assert stored(tmp_path) == saved
    torch.testing.assert_close(train("plain", tmp_path), train("torch", tmp_path), rtol=0, atol=0)
