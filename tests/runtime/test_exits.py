"""A script that exits with a failure saves nothing, and a graceful exit saves."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import ftkit
from tests.runtime.test_resume import backward, build, stored, train

CODES = [(1, False), ("loss is NaN", False), ("", False), (None, True), (75, True), (143, True)]


@pytest.mark.parametrize(("code", "saves"), CODES)
def test_only_a_graceful_exit_saves(tmp_path: Path, code: int | str | None, saves: bool) -> None:
    """A script that gives up on its state must not make that state the newest checkpoint."""
    with pytest.raises(SystemExit):
        train(tmp_path, 4, after=lambda manager, _: manager.current_step() == 2 and sys.exit(code))
    assert stored(tmp_path) == [2] * saves


@pytest.mark.parametrize(("code", "saves"), [(1, False), (0, True)])
def test_only_a_graceful_exit_from_local_training_saves(tmp_path: Path, code: int, saves: bool) -> None:
    model, optimizer = build()
    manager = ftkit.Manager(alone=True, checkpoint_dir=tmp_path)
    with pytest.raises(SystemExit), ftkit.LocalSGD(manager, model, optimizer, sync_every=2):  # noqa: PT012
        while manager.current_step() < 2:
            backward(model, 0)
            optimizer.step()
        sys.exit(code)
    manager._engine.leave(ended=False)  # as at the exit of the interpreter, where the code is unknown
    assert bool(stored(tmp_path)) == saves
