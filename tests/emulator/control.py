"""Let a test observe the emulator and inject faults into it. run.py's docstring lists the faults."""

from __future__ import annotations

import ctypes
import os
from pathlib import Path

import pytest

emulated = pytest.mark.skipif("EMULATED_NETWORK" not in os.environ, reason="needs tests/emulator")
"""The marker for a test that cannot run on a real GPU."""


def inject(fault: str, pid: int | None = None) -> None:
    """Make a fault happen once in a process (by default, this one), at the next opportunity."""
    Path(os.environ["EMULATED_NETWORK"], f"{fault}.{os.getpid() if pid is None else pid}").touch()


def host_syncs() -> int:
    """Return how often the threads of this process have made a call that waits for a real GPU.

    The count includes the synchronization of a stream, an event or a device, `item()`, blocking copies
    between host and device, and operators such as `nonzero`. It does not include `query()`.
    """
    return int(ctypes.CDLL(None).emulated_host_syncs())
