"""Decide which device a process uses, and which process does the work that Lightning leaves to rank zero."""

from __future__ import annotations

import fcntl
import os
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist


def device_at(devices: list[torch.device] | None, index: int) -> torch.device:
    """Return the device of this process: that of its local rank, counted from `index`."""
    if devices == [torch.device("cuda", 0)]:  # `devices=1` means one device for each process
        devices = [torch.device("cuda", at) for at in range(torch.cuda.device_count())]
        index = 0
    return devices[(index + dist.get_node_local_rank(0)) % len(devices)] if devices else torch.device("cpu")


def tell_rank(rank: int) -> None:
    """Set the rank that Lightning's `rank_zero_only` functions check."""
    from lightning_utilities.core.rank_zero import rank_zero_only  # all Lightning packages use this

    vars(rank_zero_only)["rank"] = rank


def one_at_a_time(trainer: Any, job: str, prepare_data: Callable[[], None]) -> None:
    """Run the `prepare_data` hooks under a file lock, so that the replicas on one host take turns.

    DDP runs these hooks on one process and lets the others wait. Here every replica runs them, because a
    replica may start on its own at any time.
    """
    owners = (trainer.lightning_module, trainer.datamodule)
    hooks = [type(owner).prepare_data for owner in owners if hasattr(type(owner), "prepare_data")]
    is_default = all(hook.__qualname__ == "DataHooks.prepare_data" for hook in hooks)
    with nullcontext() if is_default else host_lock(job):
        prepare_data()


@contextmanager
def host_lock(job: str) -> Iterator[None]:
    """Let the job's processes on this host run the block one after another."""
    path = Path(tempfile.gettempdir(), f"ftkit-prepare-{os.getuid()}-{zlib.crc32(job.encode()):08x}.lock")
    with os.fdopen(os.open(path, os.O_CREAT | os.O_RDWR | os.O_NOFOLLOW, 0o600), "r+b") as file:
        fcntl.lockf(file, fcntl.LOCK_EX)  # unlike flock, a child process does not inherit this lock
        yield
