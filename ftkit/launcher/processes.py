"""Start, signal and reap the processes of ranks, and receive the signals that ask a launcher to stop.

Each rank is started in its own POSIX session. Ctrl-C in the terminal therefore reaches only the launcher.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import IO

from ftkit.config import KEEPER_AHEAD
from ftkit.launcher.spool import descriptor_for_ranks

POLL_S = 0.05
"""The polling interval of a launcher's main loop, in seconds."""
SAME_S = 1.0
"""Stop signals that arrive within this many seconds count as one signal.

A wrapper such as `timeout` may send two signals for a single request to stop.
"""
NOT_STARTED = 127
"""The exit code for a rank that could not be started, following the shell's convention."""


class Adopted:
    """A child that another child has forked and left to this process. It offers a part of `Popen`."""

    def __init__(self, stdout: IO[str], stderr: IO[str] | None) -> None:
        self.pid = 0
        """The process id, or 0 until the child has told it."""
        self.stdout: IO[str] | None = stdout
        self.stderr = stderr
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Return the exit status if the child has exited."""
        try:
            if self.pid and self.returncode is None and (ended := os.waitpid(self.pid, os.WNOHANG))[0]:
                self.returncode = os.waitstatus_to_exitcode(ended[1])
        except ChildProcessError:  # `exited` has reaped it, which it never does with a rank.
            self.returncode = 0
        return self.returncode

    def wait(self, timeout: float = math.inf) -> int:
        """Wait for the child's exit status, and raise `TimeoutExpired` after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while (status := self.poll()) is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(str(self.pid), timeout)
            time.sleep(0.001)
        return status


Child = subprocess.Popen[str] | Adopted


def with_early_keeper(env: Mapping[str, str]) -> Mapping[str, str]:
    """Add the variable that makes rank 0 start its keeper while the script is still importing torch."""
    return {**env, KEEPER_AHEAD: "1"} if env.get("RANK", "0") == "0" else env


def start_rank(
    argv: Sequence[str],
    env: Mapping[str, str],
    *,
    stdin: int = subprocess.DEVNULL,
    piped: bool = True,
    merged: bool = True,
) -> subprocess.Popen[str]:
    """Start a process whose output and errors go to pipes, or else where the launcher's go."""
    # In the middle of a deployment the script may be missing, and Python's code for that is the final one.
    if argv[0] == sys.executable and argv[1:] and argv[1].endswith(".py"):
        os.stat(argv[1])
    return subprocess.Popen(
        argv,
        env=env,
        stdin=stdin,
        stdout=subprocess.PIPE if piped else descriptor_for_ranks(sys.stdout),
        stderr=(subprocess.STDOUT if merged else subprocess.PIPE)
        if piped
        else descriptor_for_ranks(sys.stderr),
        encoding="utf-8",
        errors="replace",
        start_new_session=True,
    )


def kill(process: Child | subprocess.Popen[bytes]) -> None:
    """Send SIGKILL to the rank and to the other processes in its POSIX process group.

    The id of the process group is the rank's process id. Once all its processes are reaped, the system
    eventually gives that id to an unrelated process, so do not call this function much later.
    """
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)


def discard(*processes: Child | subprocess.Popen[bytes]) -> None:
    """Kill and reap processes. One that hangs in a GPU's driver survives SIGKILL, so the wait is short."""
    for process in processes:
        kill(process)
    deadline = time.monotonic() + 1.0
    for process in processes:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(deadline - time.monotonic())


def exited(ranks: Container[int | None]) -> Iterator[int]:
    """Yield the process id of each rank that has exited.

    `ranks` holds the process ids of the ranks. The caller must call `wait()` on each yielded process before
    continuing the iteration. Otherwise the same id is yielded again.
    """
    with contextlib.suppress(ChildProcessError):  # No child process is left.
        while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            if ended.si_pid in ranks:
                yield ended.si_pid
            else:  # This is a guardian, or an orphan inherited as a container's first process.
                os.waitpid(ended.si_pid, 0)


@contextlib.contextmanager
def stop_signals(received: list[signal.Signals], further: Sequence[signal.Signals] = ()) -> Iterator[None]:
    """Catch the signals that ask for a stop within the `with` block, and append them to `received`.

    Call this function on the main thread, because Python installs signal handlers only there.
    """
    last = -SAME_S

    def note(number: int, _frame: object) -> None:
        nonlocal last
        if (now := time.monotonic()) >= last + SAME_S:
            received.append(signal.Signals(number))
            last = now

    # Slurm's users send SIGUSR1 or SIGUSR2 before a time limit.
    stops = [signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # Under nohup, SIGHUP must not stop the ranks.
        stops.append(signal.SIGHUP)
    before = {number: signal.signal(number, note) for number in {*stops, *further}}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
