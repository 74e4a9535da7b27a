"""`bench local` with short rounds reports all metrics, and the predictable ones are correct."""

from __future__ import annotations

import json

import pytest

from scripts.bench.cli import main

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.mark.timeout(300)  # torch is imported in six processes, on a machine that may be busy
@pytest.mark.slow
@pytest.mark.extended
def test_every_metric_is_reported_and_plausible(capsys: pytest.CaptureFixture[str]) -> None:
    """Times depend on the host, but byte counts and lost steps do not depend on its load."""
    words = ["--sync-every", "10", "--trials", "1", "--quantize", "int8"]
    assert main(["local", "--json", *words]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["groups"], result["sync_every"], result["quantize"], result["kills"]) == (2, 10, "int8", 2)
    assert result["inner_steps_lost"] == 0
    # With two groups, a DDP step sends each gradient once. A round sends one byte per value, plus one scale
    # per 256 values.
    values = 4 * (1024 * 1024 + 1024)
    assert result["bytes_per_step_ddp"] == pytest.approx(4 * values, rel=0.02)
    assert result["bytes_per_step"] * 10 == pytest.approx((1 + 4 / 256) * values, rel=0.02)
    assert isinstance(result["inner_overhead_us"], float)
    assert result["ratio_alone"] > 0.2
    assert min(result["step_alone_ms"], result["step_ms"]) > 45
    assert min(result["pause_kill_between_ms"], result["pause_kill_in_round_ms"]) > 45
    assert [kill["in_round"] for kill in result["each"]] == [False, True]


def test_a_sync_interval_too_short_for_a_kill_between_rounds_is_rejected(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["local", "--sync-every", "9"]) != 0
    assert "at least 10" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.timing
def test_a_slow_group_barely_delays_a_fast_group(capsys: pytest.CaptureFixture[str]) -> None:
    """The fast group makes twice as many steps, and neither group waits for the other."""
    words = ["--speeds", "0.5,1", "--sync-every", "10", "--period-ms", "30"]
    assert main(["local", "--json", *words]) == 0
    result = json.loads(capsys.readouterr().out)
    slow_ms, fast_ms = result["steps_ms"]
    assert slow_ms > 1.5 * fast_ms
    assert result["fastest_over_alone"] > 0.7, "however busy this machine is"
