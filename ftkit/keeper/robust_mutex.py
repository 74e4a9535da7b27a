"""A mutex in shared memory that wakes its waiter as soon as the holder's process starts to exit.

This is a robust, process-shared POSIX mutex. When a process is killed, the kernel releases its robust mutexes
first. It then frees the memory, and only afterwards closes the sockets and makes the pidfd readable. For a
small trainer, the mutex reported the kill after 0.1 ms, and the pidfd after 15 to 35 ms. The gap grows with
the memory size.

A released mutex does not prove that the process has exited. The mutex belongs to one thread, and that thread
may exit on its own.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import time

SIZE = 64
"""The bytes reserved for a mutex. The C library's mutexes take 40 or 48 bytes."""
_SHARED = _ROBUST = 1
_C = ctypes.CDLL(None)
_C.mmap.restype = ctypes.c_ssize_t
_C.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long)


class _Time(ctypes.Structure):
    _fields_ = (("seconds", ctypes.c_long), ("nanoseconds", ctypes.c_long))


class RobustMutex:
    """The mutex at offset `at` in `memory`, which must stay mapped while this object is in use.

    Each method raises OSError or AttributeError if the C library does not support robust mutexes.
    """

    def __init__(self, memory: mmap.mmap | ctypes.Array[ctypes.c_char], at: int) -> None:
        self._memory = memory
        self._here = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(memory, at)))

    def make(self) -> None:
        """Initialize the mutex. Call this method once, before any process uses the mutex."""
        attributes = ctypes.create_string_buffer(SIZE)
        _check(_C.pthread_mutexattr_init(attributes))
        _check(_C.pthread_mutexattr_setpshared(attributes, _SHARED))
        _check(_C.pthread_mutexattr_setrobust(attributes, _ROBUST))
        _check(_C.pthread_mutex_init(self._here, attributes))

    @classmethod
    def hold(cls, descriptor: int, at: int) -> None:
        """Lock the mutex at offset `at` of a shared memory file until this process exits.

        The kernel needs the memory to release the mutex, so it stays mapped. Python's `mmap` would also keep
        a descriptor open, and a process may create thousands of managers.
        """
        size = at + SIZE
        address = _C.mmap(None, size, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, descriptor, 0)
        _check(errno.ENOMEM if address == -1 else 0)
        cls((ctypes.c_char * size).from_address(address), at)._lock(1.0)

    def wait(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds for the holder to exit, and return True if it did.

        The GIL is released during the wait. If the mutex has no holder, the method sleeps briefly.
        """
        try:
            has_ended = self._lock(timeout)
        except TimeoutError:
            return False
        _check(_C.pthread_mutex_unlock(self._here))
        if not has_ended:
            time.sleep(min(timeout, 0.5))
        return has_ended

    def _lock(self, timeout: float) -> bool:
        """Lock the mutex, and return whether its last holder died while holding it.

        Raise TimeoutError if the mutex is still held after `timeout` seconds.
        """
        until = time.time() + timeout  # pthread_mutex_timedlock() uses CLOCK_REALTIME.
        when = _Time(int(until), int(until % 1 * 1_000_000_000))
        code = _C.pthread_mutex_timedlock(self._here, ctypes.byref(when))
        _check(_C.pthread_mutex_consistent(self._here) if code == errno.EOWNERDEAD else code)
        return bool(code)


def _check(code: int) -> None:
    if code:
        raise OSError(code, "an operation on a robust pthread mutex failed")
