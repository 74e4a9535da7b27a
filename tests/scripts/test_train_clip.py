"""CLIP training with a killed and restarted replica ends with the weights of one uninterrupted process."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.cli.conftest import Running, eventually

pytestmark = pytest.mark.usefixtures("fork_server")

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "train_clip.py"
WORDS = ("--epochs", "15", "--save", "weights.pt")
LONG_S = 90.0

IN_DOUBLE_PRECISION = f"""
import os, runpy, sys, torch
torch.set_default_dtype(torch.float64)
print("pid", os.getpid(), flush=True)
sys.argv[0] = {str(SCRIPT)!r}
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""A wrapper that trains in float64, so that rounding errors are tiny and any larger difference is a bug."""


@pytest.mark.slow
def test_a_replica_death_does_not_change_the_final_weights(tmp_path: Path, etcd_url: str, job: str) -> None:
    """One of two replicas is killed. The other waits for it, so that both finish the run."""
    (tmp_path / "train.py").write_text(IN_DOUBLE_PRECISION)
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    kept |= {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
    together, alone = tmp_path / "together", tmp_path / "alone"
    for folder in (together, alone):
        folder.mkdir()
    words = ["launch", "--groups", "2", "--min-replicas", "2", "--restart-delay", "0.1"]
    words += ["--etcd", etcd_url, "--job", job, "--", "../train.py", *WORDS]
    running = Running(words, together, kept)

    def said(pattern: str) -> list[str]:
        return re.findall(pattern, "\n".join(running.out))

    try:
        eventually(lambda: said(r"trainer-0.* step 50:"), "step 50", LONG_S)
        os.kill(int(said(r"trainer-1.* pid (\d+)")[-1]), signal.SIGKILL)
        undisturbed = [sys.executable, "../train.py", *WORDS]  # This runs while the killed replica restarts.
        subprocess.run(undisturbed, cwd=alone, env=kept | {"FTKIT_ALONE": "1"}, check=True)
        assert running.wait(LONG_S) == 0, running.text
    finally:
        if running.process.poll() is None:
            running.process.kill()
    ends = said(r"(\d+) steps, sha256 (\w+)")
    assert len(ends) == 2, running.text
    assert ends[0] == ends[1]
    assert len(said(r"trainer-\d.* pid ")) == 3, running.text
    ours, theirs = (torch.load(folder / "weights.pt", weights_only=True) for folder in (together, alone))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-7)
