"""`ftkit bench local` on short rounds: one object with all figures, and those that can be known are right."""

from __future__ import annotations

import json

import pytest

from ftkit.cli.main import main

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.mark.timeout(300)  # torch is imported in six processes, on a machine that may be busy
@pytest.mark.slow
@pytest.mark.extended
def test_each_figure_is_there_and_sane(capsys: pytest.CaptureFixture[str]) -> None:
    """Times are the machine's; bytes and lost steps are ours, however busy that is."""
    words = ["--sync-every", "10", "--trials", "1", "--quantize", "int8"]
    assert main(["bench", "local", "--json", *words]) == 0
    told = json.loads(capsys.readouterr().out)
    assert (told["groups"], told["sync_every"], told["quantize"], told["kills"]) == (2, 10, "int8", 2)
    assert told["inner_steps_lost"] == 0
    # Two groups send each gradient once in a step of DDP; in a round a byte per value, and a scale for 256.
    values = 4 * (1024 * 1024 + 1024)
    assert told["bytes_per_step_ddp"] == pytest.approx(4 * values, rel=0.02)
    assert told["bytes_per_step"] * 10 == pytest.approx((1 + 4 / 256) * values, rel=0.02)
    assert isinstance(told["inner_overhead_us"], float)
    assert told["ratio_alone"] > 0.2
    assert min(told["step_alone_ms"], told["step_ms"]) > 45
    assert min(told["pause_kill_between_ms"], told["pause_kill_in_round_ms"]) > 45
    assert [kill["in_round"] for kill in told["each"]] == [False, True]


def test_a_round_is_long_enough_to_strike_beside_it(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", "local", "--sync-every", "9"]) != 0
    assert "at least 10" in capsys.readouterr().err


@pytest.mark.long
def test_a_fast_group_loses_little_by_a_slow_one(capsys: pytest.CaptureFixture[str]) -> None:
    """It makes twice the steps, and neither waits for the other."""
    words = ["--speeds", "0.5,1", "--sync-every", "10", "--period-ms", "30"]
    assert main(["bench", "local", "--json", *words]) == 0
    told = json.loads(capsys.readouterr().out)
    slow_ms, fast_ms = told["steps_ms"]
    assert slow_ms > 1.5 * fast_ms
    assert told["fastest_over_alone"] > 0.7, "however busy this machine is"
