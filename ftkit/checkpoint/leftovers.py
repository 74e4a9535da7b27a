"""Find the snapshots that dead runs have left on this host.

A running rank holds a shared lock on its group's folder, which the kernel releases at its death. Nothing is
deleted, because a run may start again, and because version 0.4.0 takes no lock.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

_ROOT = "ftkit-" + "[0-9a-f]" * 16


@contextmanager
def locked(root: Path, mode: int = fcntl.LOCK_SH) -> Iterator[None]:
    """Mark a group's folder as in use within the block."""
    descriptor = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, mode)
        owner = os.getpid()
        try:
            yield
        finally:
            if os.getpid() == owner:  # A forked worker shares the lock, and must neither keep nor end it.
                fcntl.flock(descriptor, fcntl.LOCK_UN)
    finally:
        os.close(descriptor)


def describe_leftovers(own: Path) -> str:
    """Name the unused folders beside `own` and in the siblings of its directory, or return ""."""
    directory = own.parent.resolve()
    found = []
    is_top = os.path.ismount(directory) or len(directory.parents) < 2  # Its siblings are unrelated.
    with suppress(OSError):
        for root in sorted(directory.glob(_ROOT) if is_top else directory.parent.glob(f"*/{_ROOT}")):
            with suppress(OSError), locked(root, fcntl.LOCK_EX | fcntl.LOCK_NB):
                files = [file.stat() for file in root.rglob("*.safetensors")]
                if files and not root.samefile(own):
                    minutes = (time.time() - max(file.st_mtime for file in files)) / 60
                    size = sum(file.st_size for file in files)
                    found.append(f"{root} ({size / 1e6:.0f} MB, written {minutes:.0f} min ago)")
    text = "other runs have left snapshots in {}; delete those whose run will not continue on this host"
    return text.format(", ".join(found)) if found else ""
