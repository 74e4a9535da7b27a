"""Wrappers for pidfds and memfd_create, which some Python builds (such as conda-forge's) do not provide."""

from __future__ import annotations

import ctypes
import os
import signal
import sys

_C = ctypes.CDLL(None, use_errno=True)
_PIDFD_SEND_SIGNAL = 424
_PIDFD_OPEN = 434
_PIDFD_GETFD = 438
"""The system call numbers, which are the same on all architectures. Older C libraries have no wrappers."""

_CLOSE_ON_EXEC = 1


def open_pidfd(pid: int) -> int:
    """Return a pidfd, which keeps referring to the same process even if its pid is reused."""
    return _call(_PIDFD_OPEN, pid, 0)


def send_signal(pidfd: int, number: signal.Signals) -> None:
    """Send a signal through a pidfd. Raise ProcessLookupError if the process has exited."""
    _call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def copy_descriptor(pidfd: int, descriptor: int) -> int:
    """Return a descriptor of this process for a file that another process has open."""
    return _call(_PIDFD_GETFD, pidfd, descriptor, 0)


def signal_thread(pid: int, thread_id: int, number: int) -> None:
    """Send a signal to one thread of a process. Raise OSError if that is not possible."""
    if not hasattr(_C, "tgkill"):
        raise OSError("this C library cannot send a signal to a thread")
    _checked(_C.tgkill(pid, thread_id, number))


def make_memory(name: str) -> int:
    """Create anonymous shared memory and return its descriptor. The name is only for debugging."""
    return _checked(_C.memfd_create(name.encode(), _CLOSE_ON_EXEC))


def _call(number: int, *args: int) -> int:
    if sys.platform != "linux":
        raise OSError("this system has no pidfds")
    return _checked(_C.syscall(*map(ctypes.c_long, (number, *args))))


def _checked(result: int) -> int:
    if result < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))
    return result
