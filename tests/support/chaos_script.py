"""Run scripts/chaos.py."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "chaos.py"
LONG_S = 170.0


def chaos(*words: object, timeout_s: float = LONG_S) -> subprocess.CompletedProcess[str]:
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("FTKIT_", "ETCDCTL_"))}
    return subprocess.run(
        [sys.executable, str(SCRIPT), *map(str, words)],
        env=kept,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
