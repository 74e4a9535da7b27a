"""Let a test observe the emulator and inject faults into it. run.py's docstring lists the faults."""

from __future__ import annotations

import ctypes
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

emulated = pytest.mark.skipif("EMULATED_NETWORK" not in os.environ, reason="needs tests/emulator")
"""The marker for a test that cannot run on a real GPU."""


def inject(fault: str, pid: int | None = None) -> None:
    """Make a fault happen once in a process (by default, this one), at the next opportunity."""
    Path(os.environ["EMULATED_NETWORK"], f"{fault}.{os.getpid() if pid is None else pid}").touch()


@contextmanager
def busy(*streams: torch.cuda.Stream) -> Iterator[None]:
    """Keep a kernel running on each of these streams of the current device until the block ends."""
    library = ctypes.CDLL(None)
    library.emulated_occupy.restype = ctypes.c_void_p
    kernels = [library.emulated_occupy(ctypes.c_void_p(stream.cuda_stream)) for stream in streams]
    try:
        yield
    finally:
        for kernel in kernels:
            library.emulated_release(ctypes.c_void_p(kernel))


def fill_cache() -> None:
    """Let torch's cache take all free memory of the current device, as batches of varying shapes can."""
    while (size := torch.cuda.mem_get_info()[0] - (32 << 20)) > 32 << 20:
        with torch.cuda.stream(torch.cuda.Stream()):  # torch reuses a block only on its own stream.
            torch.empty(min(size, 1 << 30), dtype=torch.uint8, device="cuda")


def host_syncs() -> int:
    """Return how often the threads of this process have made a call that waits for a real GPU.

    The count includes the synchronization of a stream, an event or a device, `item()`, blocking copies
    between host and device, and operators such as `nonzero`. It does not include `query()`.
    """
    return costs()["waits"]


def costs() -> Counter[str]:
    """Return this process's `host_syncs`, and the bytes that it has copied between host and device.

    "to host" and "to device" count the copies on the default stream, and "beside" those on all others.
    """
    read = ctypes.CDLL(None).emulated_cost
    read.restype = ctypes.c_long
    return Counter(
        {name: read(kind) for kind, name in enumerate(("waits", "to host", "to device", "beside"))}
    )
