"""Kill every remaining process of a launch, whether the launcher exited normally or was killed.

The cleanup is done by a separate process, the guardian. `Guardian` runs this file as a script that imports
only the standard library, which keeps the process cheap.

Each launch has its own folder, and the guardian finds the launch's processes by searching for that path. The
embedded etcd has the path on its command line. The ranks and their helper processes have it in an environment
variable.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path

KEEPER_GRACE_S = 3.0
"""How many seconds the leftover processes of a launch get to exit before they are killed.

Each replica group has a helper process, the keeper. The keeper needs this time to record in etcd that its
training process has died.
"""


class Guardian:
    """A context manager that runs a separate cleanup process.

    When the launcher exits, that process kills whatever the launch has left running. It also deletes the
    launch's folder. This works even if the launcher itself was killed.
    """

    def __init__(self, folder: str, env: Mapping[str, str]) -> None:
        """Start the guardian process with the environment `env`.

        A guardian kills every process whose environment contains the path of its launch's folder. `env` must
        therefore not contain such a path. Otherwise the guardian of an enclosing launch would kill this
        guardian too early.
        """
        self._folder = folder
        self._env = env
        self._process = self._start()

    def __enter__(self) -> Guardian:
        return self

    def __exit__(self, *error: object) -> None:
        self.end()

    def check(self) -> None:
        """Start a new guardian process if the current one was killed."""
        if self._process.poll() is not None:
            with contextlib.suppress(OSError):  # A deployment may be replacing Python or this file.
                os.stat(__file__)
                self._process = self._start()

    def end(self) -> int:
        """Wait for the guardian to clean up and exit. Return the number of processes that it had to kill."""
        if self._process.stdin is None or self._process.stdin.closed:
            return 0
        self.check()
        try:
            return int(self._process.communicate(b"all ranks have ended", 10 * KEEPER_GRACE_S)[0] or 0)
        except subprocess.TimeoutExpired:  # Reading from /proc may block on a process that hangs in a driver.
            return 0

    def _start(self) -> subprocess.Popen[bytes]:
        return subprocess.Popen(
            [sys.executable, "-I", "-S", __file__, self._folder],
            env=self._env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )


def die_with_parent() -> Callable[[], None]:
    """Return a `preexec_fn` that makes the kernel kill the child when this process exits.

    The kernel watches the thread that started the child, so start children from a long-lived thread.
    """
    import ctypes

    # Resolve this now, because a forked child should not load libraries.
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    parent = os.getpid()

    def before_exec() -> None:
        prctl(1, int(signal.SIGKILL), 0, 0, 0)  # PR_SET_PDEATHSIG
        if os.getppid() != parent:  # The parent died before prctl(), so the signal would never arrive.
            os._exit(1)

    return before_exec


def main() -> None:
    """Wait for the launcher to exit, give its child processes time to exit too, and kill the rest."""
    for name in ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"):
        signal.signal(signal.Signals[name], signal.SIG_IGN)  # These signals are meant for the launcher.
    folder = sys.argv[1]
    if not sys.stdin.read():  # The launcher was killed, so its ranks are still running.
        for pid in set(processes("environ", folder)) - set(processes("cmdline", "ftkit.keeper")):
            kill(pid)
    deadline = time.monotonic() + KEEPER_GRACE_S
    while processes("environ", folder) and time.monotonic() < deadline:
        time.sleep(0.1)
    killed: set[int] = set()
    for _ in range(20):  # Repeat, because a process may have forked during the scan.
        if not (left := processes("environ", folder)):
            break
        killed |= {pid for pid in left if kill(pid)}
        time.sleep(0.02)
    for pid in processes("cmdline", f"--data-dir={folder}"):
        kill(pid)
    shutil.rmtree(folder, ignore_errors=True)
    print(len(killed))


def processes(where: str, text: str) -> list[int]:
    """Return the ids of all other processes whose `environ` or `cmdline` file contains `text`."""
    pids = (int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit())
    return [pid for pid in pids if pid != os.getpid() and contains(pid, where, text)]


def contains(pid: int, where: str, text: str) -> bool:
    """Return whether a process's `environ` or `cmdline` file contains `text`."""
    try:
        return os.fsencode(text) in Path(f"/proc/{pid}/{where}").read_bytes()
    except OSError:  # The process has exited or belongs to another user.
        return False


def kill(pid: int) -> bool:
    """Send SIGKILL to a process, and return True if the signal could be sent."""
    try:
        os.kill(pid, signal.SIGKILL)
    except (ProcessLookupError, PermissionError):
        return False
    return True


if __name__ == "__main__":
    main()
