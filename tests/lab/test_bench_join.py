"""`ftkit bench join`, run as a user would run it. No upper bound on any duration is asserted."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.mark.slow
@pytest.mark.extended
def test_only_the_trained_state_is_sent_while_the_others_wait():
    words = "bench join --groups 2 --frozen-mib 32 --period-ms 10 --rehearse --no-catch-up --trials 1 --json"
    found = json.loads(subprocess.check_output([sys.executable, "-m", "ftkit.cli.main", *words.split()]))
    lacks, has = found["rows"]
    assert (lacks["rehearsals"], lacks["catch_ups"]) == (1, 0)
    assert isinstance(lacks["lost_s"], float)
    assert lacks["bytes_ahead"] - has["bytes_ahead"] == pytest.approx(32 * 2**20, rel=0.01)
    assert lacks["bytes_healed"] == has["bytes_healed"]
    assert 1.9 < has["moved_over_trained"] < 2.1  # once in the early copy, and once after it


@pytest.mark.slow
@pytest.mark.extended
def test_the_whole_trained_state_changes_and_the_joiner_compiles():
    """A state that stayed equal would not be sent, and would make a join look cheap."""
    words = "bench join --groups 2 --trained-mib 32 --layers 4 --compile-s 2 --trials 1 --json"
    found = json.loads(subprocess.check_output([sys.executable, "-m", "ftkit.cli.main", *words.split()]))
    (row,) = found["rows"]
    assert row["bytes_ahead"] + row["bytes_healed"] + row["bytes_streamed"] >= 32 * 2**20
    assert row["rejoin_s"] > 2
    assert row["step_before_ms"] > found["period_ms"]
