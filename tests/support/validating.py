"""A long validation that a signal interrupts."""

from __future__ import annotations

import copy
import os
import pickle
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import ftkit
from ftkit.checkpoint.store import CheckpointStore
from ftkit.manager import adapter_interface
from ftkit.runtime import validation


class Killed(BaseException):
    """Stands for SIGKILL: ftkit saves nothing after an exception."""


@pytest.fixture(autouse=True)
def short_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(validation, "PAUSE_S", 0.0)


def validate_until(
    model: torch.nn.Module, is_done: Callable[[], object], manager: ftkit.Manager | None = None
) -> None:
    """With `manager`, report the validation as a Trainer's adapter does."""
    if manager is not None:
        adapter_interface(manager).declare_validation()
    os.kill(os.getpid(), signal.SIGTERM)
    model.eval()
    deadline = time.monotonic() + 20
    while not is_done():
        assert time.monotonic() < deadline
        if manager is not None:
            adapter_interface(manager).before_validation_batch()
        with torch.inference_mode():
            pickle.loads(pickle.dumps(copy.deepcopy(model)))(torch.ones(2, 4))
            model(torch.ones(2, 4))
        time.sleep(0.01)
    model.train()


def reasons(folder: Path) -> list[tuple[int, str]]:
    return [(one.step, one.info["reason"]) for one in CheckpointStore(folder).checkpoints()]
