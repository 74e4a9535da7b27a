"""A plain script in one process, whose steps fail or crash on request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

import ftkit

DATA = torch.arange(8.0)[:, None] / 8
Hook = Callable[[Any, str], None]


class Crash(Exception):
    pass


def once(*points: str, do: Callable[[Any], object]) -> Hook:
    left = set(points)

    def hook(manager: Any, point: str) -> None:
        if point in left:
            left.remove(point)
            do(manager)

    return hook


def fail(manager: Any) -> None:
    manager.report_error(RuntimeError("on purpose"))


@pytest.fixture
def script() -> Any:
    """Return a manager, an unprepared model and its optimizer."""
    model = nn.Linear(1, 1)
    with ftkit.Manager(alone=True) as manager:
        yield manager, model, torch.optim.SGD(model.parameters(), lr=0.1)


def run(model: nn.Module, optimizer: Any, batches: Any) -> list[float]:
    seen = []
    for x in batches:
        optimizer.zero_grad()
        model(x).mean().backward()
        optimizer.step()
        seen += x.flatten().tolist()
    return seen
