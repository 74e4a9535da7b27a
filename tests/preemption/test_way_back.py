"""Frequent checkpoints leave a way back to the time before a loss spike."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from ftkit.checkpoint import store
from tests.support.resuming import stored, train


@pytest.mark.parametrize(
    ("settings", "kept"),
    [
        ({"checkpoint_interval": "auto"}, [12, 11, 10, 9, 7, 5, 3]),
        ({"checkpoint_interval": "auto", "checkpoint_keep": 1}, [12]),
        ({}, [12, 11, 10]),
    ],
)
def test_the_automatic_interval_keeps_a_few_older_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict, kept: list[int]
) -> None:
    """The job restarts after each step, and must keep what its earlier runs have kept."""
    for step, at in enumerate([1, 9, 3600, 5000, 7200, 7700, 7800, 7810, 7860, 7865, 7870, 7875], 1):
        monkeypatch.setattr(store, "time", SimpleNamespace(time=lambda at=at: at, monotonic=time.monotonic))
        train(tmp_path, step, **settings)
    assert stored(tmp_path) == kept
