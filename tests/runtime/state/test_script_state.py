"""A script's state may change its shape, and a value that cannot be sent is reported at setup."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import ftkit
from ftkit.errors import ConfigError
from tests.algorithms.conftest import DEADLINE_S, Replicas


def test_a_joining_replica_receives_state_whose_shape_has_changed(replicas: Replicas) -> None:
    """An example is a history of losses, which the script's own callback loads."""
    begun = threading.Event()

    def run(manager: ftkit.Manager, i: int) -> list[float]:
        kept = {"losses": torch.zeros(0), "best": torch.tensor(9.0)}
        manager.register_state_dict_fn("kept", lambda state: kept.update(state), lambda: dict(kept))
        if i == 1:
            begun.wait(DEADLINE_S)
        while manager.current_step() < 10:
            step = manager.start_step()
            if step == 5:
                begun.set()
                if len(manager.members()) < 2:
                    manager.report_error(RuntimeError("not without the other"))
            if manager.should_commit():
                manager.finish_step()
                kept["losses"] = torch.cat([kept["losses"], torch.tensor([float(step)])])
                kept["best"] = float(step)
        return [*kept["losses"].tolist(), float(kept["best"])]

    assert replicas(2, run, min_replicas=1, max_retries=10**6) == [[*range(10), 9.0]] * 2


def test_state_that_cannot_be_sent_is_reported_before_training(replicas: Replicas) -> None:
    def run(manager: ftkit.Manager, i: int) -> None:
        manager.register_state_dict_fn("kept", lambda state: None, lambda: {"folder": Path("out")})
        manager.start_step()

    with pytest.raises(ConfigError, match=r"joining replica: state at kept/folder: .*Path cannot be encoded"):
        replicas(2, run)


def test_torchs_state_dict_functions_do_not_count_as_a_step(replicas: Replicas) -> None:
    """They create missing optimizer state with a dummy step, which must not vote or be counted by Adam.

    A script calls them to save, and before it loads a checkpoint.
    """

    def run(manager: ftkit.Manager, i: int) -> list[float]:
        model = torch.nn.Linear(1, 1, bias=False)
        inner = torch.optim.Adam(model.parameters(), lr=0.25)
        steps = ftkit.Optimizer(manager, inner)
        manager.register_state_dict_fn(
            "script",
            lambda state: set_state_dict(model, inner, model_state_dict=state[0], optim_state_dict=state[1]),
            lambda: list(get_state_dict(model, inner)),
        )
        other = torch.nn.LayerNorm(1)
        plain = ftkit.Optimizer(manager, torch.optim.SGD(other.parameters()), name="plain")
        torch.optim.lr_scheduler.StepLR(plain, 1)  # wraps `step`
        get_state_dict(other, plain)
        manager.load_state_dict({"epoch": 0, "step": 0})  # only before the first step

        places = []
        for _ in range(2):
            steps.zero_grad()
            places.append(model.weight.item())
            model.weight.grad = torch.ones(1, 1)
            steps.step()
        return [manager.current_step(), places[0] - places[1]]

    assert replicas(2, run) == [[2, pytest.approx(0.25)]] * 2
