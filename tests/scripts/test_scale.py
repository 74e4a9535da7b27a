"""scripts/scale.py reports correct metrics for a small job."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts" / "scale.py"
NUM = 10


@pytest.mark.slow
def test_a_small_job_is_measured() -> None:
    words = ["--members", str(NUM), "--steady", "15", "--deaths", "1", "--joiners", "3", "--json"]
    ran = subprocess.run([sys.executable, str(SCRIPT), *words], capture_output=True, text=True, check=False)
    assert ran.stdout, ran.stderr
    [row] = json.loads(ran.stdout)["rows"]
    assert (row["members"], row["joiners"]) == (NUM, 3)
    assert row["death_p50_s"] > 0
    # Each survivor requests the next quorum once, one survivor publishes it, and the dead member's keeper
    # reports its death.
    assert NUM <= row["death_requests"] < 5 * NUM
    assert row["death_bytes"] > 60 * NUM * NUM, "every member is notified about every member"
    assert row["join_epochs"] >= 1
    assert row["other_requests_per_s"] == 0, "an idle job makes no other requests"
    assert 0.5 < row["keep_alives_of_allowed"] < 1.5, "the allowance counts both leases of a member"


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("ranks", "mib"),
    [pytest.param(70, 1, marks=pytest.mark.slow), pytest.param(1024, 16, marks=pytest.mark.extended)],
)
def test_many_ranks_vote_and_no_replica_of_64_sends_more_than_eight_copies(ranks: int, mib: int) -> None:
    """The script itself compares the results of the votes, and the weights."""
    words = [
        str(SCRIPT.with_name("scale_ranks.py")),
        "--ranks",
        str(ranks),
        "--state-mib",
        str(mib),
        "--json",
    ]
    row = json.loads(subprocess.run([sys.executable, *words], stdout=subprocess.PIPE, check=True).stdout)
    assert (row["ranks"], row["replicas"]) == (ranks, 64)
    assert row["copies_sent"] >= 63
    assert row["most_copies_sent"] <= 8
