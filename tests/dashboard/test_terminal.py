"""Tests of the live terminal view."""

from __future__ import annotations

import io
import time

import pytest
from rich.console import Console

from ftkit.core.model import Policy
from ftkit.dashboard.board import Board
from ftkit.dashboard.terminal import screen, sparkline
from ftkit.etcd.keys import Stats
from tests.support.board import Key, Scene, past, record, running
from tests.support.metrics import busy_job


def drawn(scene: Scene, height: int = 40, width: int = 120) -> list[str]:
    out = io.StringIO()
    console = Console(file=out, width=width, height=height, force_terminal=False)
    console.print(screen(scene.look(), time.time(), height))
    return out.getvalue().splitlines()


def test_the_view_shows_members_reason_and_events() -> None:
    scene = Scene()
    scene.list({**running("t0", "t1"), "members/[bold]t9": record("[bold]t9")}, history=(past(6, "t0"),))
    stats = Stats(replica_id="t0", incarnation="i", time=5000.0, epoch=7, step=60, steps_per_s=2.5)
    scene.put("stats/t0", stats)
    assert "2.50" in "".join(drawn(scene))
    scene.put("members/t1", None)
    text = "\n".join(drawn(scene))
    for part in (
        "job j",
        "quorum 7",
        "suspect",
        "h:7",
        "has lost t1",
        "[bold]t9",
        "t1 is no longer live",
    ):
        assert part in text


def test_the_view_shows_the_goodput_the_checkpoint_and_missing_replicas() -> None:
    scene = Scene()
    scene.list(busy_job("t0", "t1"))
    text = "\n".join(drawn(scene))
    for part in ("goodput 90", "newest checkpoint: step 50", "only 2 of 3"):
        assert part in text


@pytest.mark.parametrize("height", [12, 24, 50])
def test_the_view_fits_into_the_terminal(height: int) -> None:
    """Extra lines would scroll the headline with the job's state off the screen."""
    scene = Scene()
    names = [f"t{i:02d}" for i in range(60)]
    scene.list(running(*names), history=tuple(past(i, *names) for i in range(1, 7)))
    lines = drawn(scene, height)
    assert len(lines) <= height
    assert any("more" in line for line in lines)


def test_a_quorum_with_an_out_of_range_timestamp_is_rendered() -> None:
    board = Board("j", Policy())
    board.listed([Key("/ftkit/j/epoch", b'{"id": 1, "seats": [], "time": 1e300}')], (), 1.0)
    Console(file=io.StringIO(), width=80).print(screen(board.view(1.0, 1.0), 1.0, 30))


def test_sparklines_scale_to_the_largest_value() -> None:
    assert sparkline([0.0, 1.0, 2.0]) == "▁▅█"
    assert sparkline([0.0]) == "▁"
    assert sparkline([]) == ""
