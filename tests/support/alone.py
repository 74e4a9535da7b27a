"""Run a script in one process, without etcd."""

import os
import subprocess
import sys
from pathlib import Path


def run_alone(script: str, folder: Path) -> subprocess.CompletedProcess[str]:
    (folder / "train.py").write_text(script, encoding="utf-8")
    words, env = [sys.executable, "train.py"], {**os.environ, "FTKIT_ALONE": "1"}
    return subprocess.run(
        words, cwd=folder, env=env, capture_output=True, text=True, check=False, timeout=100
    )
