"""A framework's loop can follow the steps through hooks and the loader's length."""

from __future__ import annotations

import threading
from typing import Any

import torch
from torch import nn

import ftkit
from tests.algorithms.conftest import DEADLINE_S, Replicas


def test_hooks_with_a_parameter_receive_the_step(replicas: Replicas) -> None:
    both_compute = threading.Barrier(2)  # Without it, one replica could fail the repeated step.

    def train(manager: ftkit.Manager, i: int) -> dict[str, list[Any]]:
        told: dict[str, list[Any]] = {name: [] for name in ("commit", "abort", "vote", "heal", "untold")}
        for name in ("commit", "abort", "vote", "heal"):
            getattr(manager, f"on_{name}")(told[name].append)
        manager.on_commit(lambda: told["untold"].append(None))
        value, layer = torch.full((1,), float(i)), nn.Linear(1, 1)
        manager.register_state_dict_fn(
            "value", lambda state: None, lambda: {"value": value, "layer": layer.state_dict()}
        )
        loader = ftkit.DataLoader(manager, [0.0] * 10, 2, epochs=2)
        assert len(loader) == 5  # The length assumes min_replicas.
        optimizer = ftkit.Optimizer(manager, torch.optim.SGD(layer.parameters()))
        failed = False
        for _ in loader:
            if optimizer.zero_grad() == 2 and not failed:
                failed = True
                both_compute.wait(DEADLINE_S)
                manager.report_error(RuntimeError("once"))
            optimizer.step()
        assert len(loader) == 5
        assert value.item() == 0  # The first member's value was received in place.
        return told

    first, second = replicas(2, train)
    assert first["commit"] == second["commit"] == [1, 2, 3, 4, 5]
    assert first["vote"] == second["vote"] == [0, 1, 2, 2, 3, 4]
    assert first["abort"] == second["abort"] == [2]
    assert (first["heal"], second["heal"]) == ([], [0])
    assert first["untold"] == [None] * 5
