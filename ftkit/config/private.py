"""Provide the folder in which one user's processes on a host keep their shared secrets and locks."""

from __future__ import annotations

import fcntl
import os
import secrets
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

from ftkit.config.settings import STATUS_PIPE, child_environment
from ftkit.errors import ConfigError


def private_folder() -> Path:
    """Return a folder that only this user can open, and create it if necessary.

    `TMPDIR` comes last, because a scheduler gives a job another value than the user's shell has.
    """
    name = f"ftkit-private-{os.getuid()}"
    for parent in ("/tmp", "/dev/shm", None):
        with suppress(OSError):
            folder = Path(parent or tempfile.gettempdir(), name)
            folder.mkdir(mode=0o700, exist_ok=True)
            found = folder.lstat()
            if stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o077:
                return folder
    raise ConfigError(f"cannot create the private folder {name}; set TMPDIR to a folder of your own")


def host_secret() -> str:
    """Return a secret that the ranks of one launcher share, or "" if they may not see the same files."""
    if child_environment().keys().isdisjoint([STATUS_PIPE, "TORCHELASTIC_RUN_ID"]):
        return ""  # Each rank may have a container of its own.
    with suppress(OSError, ConfigError):
        return user_secret()
    return ""


def user_secret() -> str:
    """Return the random secret in the private folder, and create it if necessary."""
    with (private_folder() / "secret").open("a+", encoding="ascii") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if not file.seek(0, os.SEEK_END):
            file.write(secrets.token_hex(32))
        file.seek(0)
        return file.read()
