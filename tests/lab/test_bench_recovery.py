"""`ftkit bench recovery`, run as a user would run it. No upper bound on any duration is asserted."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.mark.slow
@pytest.mark.extended
def test_a_sharded_group_is_killed_in_its_backward_pass() -> None:
    """The model's only layer is an FSDP2 unit, whose parameters are unsharded only during forward."""
    words = "bench recovery --groups 2 --nproc-per-group 2 --failure backward --trials 1 --json"
    found = json.loads(subprocess.check_output([sys.executable, "-m", "ftkit.cli.main", *words.split()]))
    assert (found["ranks"], len(found["each"]), found["failed_steps"]) == (2, 1, 0)
    assert found["pause_p50_ms"] > found["period_ms"]
