"""A script that finishes normally exits with its own exit code, whatever ftkit's threads are doing."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
def test_the_process_does_not_end_while_a_thread_is_in_torch() -> None:
    """Python would unwind its stack, which torch forbids: a finished job would look like a crash."""
    script = Path(__file__).with_name("last_thread.py")
    ended = subprocess.run([sys.executable, str(script)], capture_output=True, text=True, timeout=100)
    assert (ended.returncode, ended.stdout, ended.stderr) == (3, "done\n", "")
