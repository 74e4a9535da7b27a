"""Warn about processes that an earlier start has left on this host, where they may hold memory or a GPU.

Such a process has outlived a killed launcher and its guardian, or has left its rank's process group. It is
not killed, because a script may have started it on purpose.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ftkit.keeper.processes import parent_of
from ftkit.launcher.guardian import contains, processes
from transport.threads import start_daemon

_PREFIX = "ftkit-launch-"


def folder_prefix() -> str:
    """Return how the name of this launcher's folder begins. Other releases look for the process id in it."""
    return f"{_PREFIX}{os.getpid()}_"


def warn_about_leftovers(say: Callable[[str], None]) -> None:
    """Search on a thread, because reading the variables of a process that hangs in a driver may block."""
    start_daemon("ftkit-leftovers", _search, say).join(0.2)


def _is_launcher_of(parent: int | None, pid: int) -> bool:
    """Return whether a process's parent is its launcher, which in any release holds its status pipe open."""
    try:
        descriptors = [*Path(f"/proc/{parent}/fd").iterdir()]
    except OSError:  # Another user's process, such as init, has adopted it.
        return False
    for descriptor in descriptors:
        with suppress(OSError):
            folder = descriptor.readlink().parent.name
            if folder.startswith(_PREFIX) and contains(pid, "environ", folder):
                return True
    return False


def _search(say: Callable[[str], None]) -> None:
    launched = processes("environ", f"/{_PREFIX}")
    orphans = [
        str(pid)
        for pid in launched
        if (parent := parent_of(pid)) not in launched
        and not _is_launcher_of(parent, pid)
        and not contains(pid, "cmdline", "ftkit.keeper")  # A keeper outlives its rank to record the death.
        and contains(pid, "environ", _PREFIX)  # The process may have exited during these checks.
    ]
    if orphans:
        say(f"a launch has left orphaned processes, which may hold memory or a GPU: {' '.join(orphans)}")
