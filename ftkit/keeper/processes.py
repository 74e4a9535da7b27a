"""Read the state of local processes from /proc. This module works only on Linux."""

from __future__ import annotations

import os
import signal
import socket
from pathlib import Path

_PF_EXITING = 0x4
"""The kernel flag of a thread that is exiting and will not run user code again."""


def pid_space() -> str:
    """Return an identifier of this process's pid namespace, which is unique per machine and container.

    The host name is not sufficient, because containers and even machines can share one.
    """
    try:
        kernel = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{kernel} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return socket.gethostname()


def _stat(folder: Path | str) -> list[str]:
    """Return the `stat` fields of a process or thread from the state onward, or [] if it is gone."""
    try:
        with open(f"{folder}/stat", "rb", buffering=0) as file:
            return file.read(4096).rpartition(b")")[2].decode().split()
    except OSError:
        return []


def is_ending(pid: int) -> bool:
    """Return True if every thread of this process is exiting or has exited."""
    try:
        stats = [_stat(thread) for thread in Path(f"/proc/{pid}/task").iterdir()]
    except OSError:
        return True
    return all(not stat or int(stat[6]) & _PF_EXITING for stat in stats)


def process_state(pid: int) -> str:
    """Return the state letter of a process, or "" if the process is gone."""
    return "".join(_stat(f"/proc/{pid}")[:1])


def is_suspended(pid: int) -> bool:
    """Return True if SIGSTOP or a debugger has stopped the process."""
    return process_state(pid) in ("T", "t")


def handles_signal(number: int, pid: int | str = "self") -> bool:
    """Return True if a process has a handler for a signal, even one that a C library has installed."""
    fields = _stat(f"/proc/{pid}")
    return bool(fields) and bool(int(fields[31]) >> (number - 1) & 1)


def parent_of(pid: int) -> int | None:
    """Return the pid of a process's current parent, or None if the process is gone."""
    fields = _stat(f"/proc/{pid}")
    return int(fields[1]) if fields else None


def exit_status(pid: int) -> str:
    """Describe the exit status of a process. Return "ended" if it is unavailable, as after reaping."""
    fields = _stat(f"/proc/{pid}")
    if len(fields) <= 49 or not (fields[0] in ("Z", "X") or int(fields[6]) & _PF_EXITING):
        return "ended"
    status = int(fields[49])
    return describe_code(-os.WTERMSIG(status) or os.WEXITSTATUS(status))


def describe_code(code: int) -> str:
    """Format an exit code, which is negative after a signal, for example as `exit 1` or `SIGKILL`."""
    if code >= 0:
        return f"exit {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:
        return f"signal {-code}"
