"""Tests of what the launcher says about checkpoints when its replica groups have exited."""

from __future__ import annotations

import pytest

from ftkit.keeper.news import Ends, Saved, Trains
from ftkit.launcher.standing import Standing


def stopped_after(*reports: Saved) -> Standing:
    standing = Standing("job", ["a", "b"], 0.0)
    for news in (Trains("a", 1), *reports, Ends("a", 30, asked=True), Ends("b", 30, asked=True)):
        standing.hear(news, 0.0)
    return standing


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        ([], "no checkpoint, because checkpoint_dir (--checkpoint-dir) is not set"),
        ([Saved("a", 30), Saved("b", None)], "the checkpoint of step 30 is saved"),
        ([Saved("a", None)], "no group here has saved it; a restart would find no checkpoint"),
        (
            [Saved("a", 20), Saved("b", None, "disk full")],
            "could not be saved (disk full); a restart would find the checkpoint of step 20",
        ),
    ],
)
def test_the_launcher_says_whether_the_last_step_is_saved(reports: list[Saved], expected: str) -> None:
    standing = stopped_after(*reports)
    assert standing.have_all_left()
    (line,) = standing.saved(is_complete=False)
    assert expected in line


def test_a_complete_training_without_checkpoints_needs_no_advice() -> None:
    assert stopped_after().saved(is_complete=True) == []
