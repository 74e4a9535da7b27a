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


@pytest.mark.slow
def test_the_exit_waits_for_a_thread_that_starts_during_the_exit() -> None:
    script = """
import time
from ftkit.groups.threads import TorchThread, process_ends

def first():
    while not process_ends():
        time.sleep(0.01)
    time.sleep(0.1)
    TorchThread(lambda: time.sleep(0.5) or print("second"), "second").start()

TorchThread(first, "first").start()
"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=100)
    assert ended.stdout == "second\n" or "can't create new thread at interpreter shutdown" in ended.stderr
