"""Check at the start of a job that every rank can write to `checkpoint_dir`, and that all see the same one.

Without this check, such a mistake would show only at the first checkpoint, or after the first total failure.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from typing import Final

from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import ConfigError

VISIBLE_S: Final = 15.0
"""How long a file that one machine has written may take to appear on the others, in seconds."""


def probe(store: CheckpointStore, everyone: Callable[[int], int], *, leads: bool) -> None:
    """Let each rank write a file, and look for the file of the rank that passes `leads`.

    All ranks of all replicas must call this together. `everyone` returns the maximum of their numbers. The
    files have new names, because a network file system may remember that an older name did not exist.

    Raises:
        StorageError: this rank cannot write to the directory.
        ConfigError: the ranks see different directories. All of them raise this error.
    """
    number = secrets.randbits(62)
    with store.probe(number):
        wanted = everyone(number if leads else 0)
        until = time.monotonic() + VISIBLE_S
        while not (is_seen := store.has_probe(wanted)) and time.monotonic() < until:
            time.sleep(VISIBLE_S / 50)
        if everyone(not is_seen):
            raise ConfigError(
                f"checkpoint_dir={store.url} is not the same directory for all replicas: a file that the "
                f"first replica wrote there is not visible {'to another one' if is_seen else 'here'}. Use a "
                "shared file system or an object store, and check that it is mounted on every machine"
            )
