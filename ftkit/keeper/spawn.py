"""Start the keeper either on demand or ahead of time.

A new keeper imports gRPC, which takes about 0.3 s, and then waits for its settings on standard input. Under a
launcher, `import ftkit` starts the keeper ahead of time, so that a restart does not wait for that import. A
standby process does the same. The waiting keeper reads from etcd once (`first_contact.py`), and exits when
its standard input is closed.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from ftkit import errors
from ftkit.config import child_environment

_UNREAD = ("MASTER_PORT", "TORCH", "NCCL_", "CUDA_")
"""The prefixes of environment variables that the keeper does not read.

These variables often change while a rank starts. A keeper that was started ahead of time stays usable after
such a change.
"""
_waiting: list[tuple[subprocess.Popen[bytes], dict[str, str]]] = []
"""The keeper that was created ahead of time, if there is one, and the environment that it has inherited."""


def spawn_ahead() -> None:
    """Create the keeper process that the next call of `spawn` returns, unless there is one."""
    if not _waiting:
        _waiting.append((_create(), _environment()))


def forget_ahead() -> None:
    """In a forked child, close the pipes to the keeper that the parent has created ahead of time."""
    while _waiting:
        with _waiting.pop()[0]:  # It is no child of this process, so the wait ends at once.
            pass


def spawn() -> subprocess.Popen[bytes]:
    """Return a keeper process that waits for its `StartRequest`.

    A keeper that was created ahead of time is discarded if the script has changed the environment since then.
    That keeper would miss variables such as `no_proxy`.
    """
    while _waiting:
        process, inherited = _waiting.pop()
        if process.poll() is None and inherited == _environment():
            return process
        with process:
            process.kill()
    return _create()


def _environment() -> dict[str, str]:
    return {name: value for name, value in child_environment().items() if not name.startswith(_UNREAD)}


def _create() -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "ftkit.keeper"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=Path(errors.__file__).parent.parent,  # In this folder, the keeper imports the same ftkit.
        start_new_session=True,
    )
