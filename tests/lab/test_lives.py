"""A job that ends and is resumed, with one history over all its lives, as `scripts/lives.py` does it."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.usefixtures("fork_server")

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "lives.py"


def live(folder: Path, rounds: int, timeout_s: float) -> None:
    """Let a job end so many times; no promise may be broken."""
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


@pytest.mark.timeout(240)  # eight trainers import torch, on a machine that may be busy
@pytest.mark.slow
@pytest.mark.extended
def test_a_job_keeps_its_promises_over_all_its_lives(tmp_path: Path) -> None:
    """Killed and resumed, in the same and in an emptied etcd, while a member of the life before thaws."""
    live(tmp_path, 3, 230.0)


@pytest.mark.timeout(3600)
@pytest.mark.long
def test_a_hundred_lives(tmp_path: Path) -> None:
    live(tmp_path, 100, 3590.0)
