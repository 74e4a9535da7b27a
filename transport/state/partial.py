"""Keep an unfinished download in a hidden folder, and remove such folders after a process was killed.

A download holds a lock on its folder. A folder whose lock is free therefore belongs to no running process.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import shutil
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def partial_folder(parent: Path, name: str) -> Iterator[Path]:
    """Yield a new folder in `parent` for the download of `name`, and delete it afterwards."""
    prefix = f".fetch.{zlib.crc32(os.fsencode(name)):08x}."
    for left in parent.glob(f"{prefix}{'[0-9a-f]' * 8}.part"):
        with suppress(OSError), _lock(left) as is_free:
            if is_free:
                shutil.rmtree(left)
    folder = parent / f"{prefix}{secrets.token_hex(4)}.part"
    try:
        folder.mkdir()
    except OSError as error:  # The user has never heard of the hidden folder.
        raise OSError(error.errno, error.strerror, str(parent)) from None
    try:
        with _lock(folder):
            yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _lock(folder: Path) -> Iterator[bool]:
    """Try to lock a folder, and yield whether that has worked. Some file systems have no locks."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    is_locked = False
    try:
        with suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            is_locked = True
        yield is_locked
    finally:
        os.close(descriptor)
