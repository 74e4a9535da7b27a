"""`scripts/lives.py` repeatedly kills and resumes a job, and its combined history must be consistent."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.usefixtures("fork_server")

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "lives.py"


def live(folder: Path, rounds: int, timeout_s: float) -> None:
    """Kill and resume a job `rounds` times, and assert that no guarantee is violated."""
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    words = [
        sys.executable,
        str(SCRIPT),
        "--rounds",
        str(rounds),
        "--seed",
        "1",
        "--out",
        str(folder / "lives"),
    ]
    done = subprocess.run(words, env=kept, capture_output=True, text=True, timeout=timeout_s, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "no violation" in done.stdout


@pytest.mark.timeout(900)
@pytest.mark.long
def test_a_job_keeps_its_guarantees_across_restarts(tmp_path: Path) -> None:
    """The job resumes on the same and on a wiped etcd, while frozen members of the previous run wake up."""
    live(tmp_path, 12, 890.0)
