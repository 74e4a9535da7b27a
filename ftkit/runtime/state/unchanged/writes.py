"""Ask Linux whether anything has written to a range of this process's memory.

The kernel write-protects the pages, using userfaultfd in asynchronous mode. At the first write to a page, the
kernel removes the protection and lets the write proceed. A scan of the page tables (`PAGEMAP_SCAN`) then
shows which pages were written to. The scan detects every write by the CPU, whether it comes from torch,
`.data`, numpy or a C extension. It takes up to 1 ms per GiB.

The feature needs Linux 6.7 and a seccomp profile that allows `userfaultfd`. Otherwise nothing is watched.
"""

from __future__ import annotations

import ctypes
import fcntl
import logging
import mmap
import os
import platform
import struct
import threading
from contextlib import ExitStack
from pathlib import Path

logger = logging.getLogger(__name__)

# These numbers are from <linux/userfaultfd.h> and <linux/fs.h>.
_USERFAULTFD = {"x86_64": 323, "aarch64": 282}
_USER_MODE_ONLY = 1
_API, _REGISTER, _WRITEPROTECT, _PAGEMAP_SCAN = 0xC018AA3F, 0xC020AA00, 0xC018AA06, 0xC0606610
_API_VERSION, _WP_UNPOPULATED, _WP_ASYNC = 0xAA, 1 << 13, 1 << 15
_REGISTER_WP, _PROTECT = 2, 1
_CHECK_WPASYNC, _PAGE_IS_WRITTEN = 2, 2


def inner_pages(address: int, nbytes: int) -> tuple[int, int]:
    """Return the start and end address of the memory pages that lie completely inside a range.

    If the range contains no whole page, the two addresses are equal.
    """
    start = min(-(-address // mmap.PAGESIZE) * mmap.PAGESIZE, address + nbytes)
    return start, max(start, (address + nbytes) // mmap.PAGESIZE * mmap.PAGESIZE)


def shared_mappings() -> list[tuple[int, int]]:
    """Return the address ranges of this process's shared memory mappings.

    Another process or a device can write to such memory. `WriteWatch` would not detect those writes.
    """
    lines = (line.split(None, 2) for line in Path("/proc/self/maps").read_bytes().splitlines())
    places = (place.partition(b"-") for place, permissions, _ in lines if permissions.endswith(b"s"))
    return [(int(start, 16), int(end, 16)) for start, _, end in places]


class WriteWatch:
    """Detects writes to ranges of whole pages. Any thread may call the methods."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._opened = ExitStack()
        self._faults = self._pagemap = -1
        try:
            self._open()
        except OSError as error:
            self.close()
            logger.info(
                "the kernel cannot report writes to memory (%s), so large frozen tensors are hashed again "
                "whenever replicas compare them. To avoid that, use Linux 6.7 and allow userfaultfd",
                error,
            )

    def _open(self) -> None:
        number = _USERFAULTFD.get(platform.machine())
        if number is None:
            raise OSError(f"unknown architecture {platform.machine()}")
        arguments = map(ctypes.c_long, (number, os.O_CLOEXEC | _USER_MODE_ONLY))
        faults = ctypes.CDLL(None, use_errno=True).syscall(*arguments)
        if faults < 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        self._opened.callback(os.close, faults)
        _control(faults, _API, _API_VERSION, _WP_ASYNC | _WP_UNPOPULATED, 0)
        self._faults, self._pagemap = faults, os.open("/proc/self/pagemap", os.O_RDONLY)
        self._opened.callback(os.close, self._pagemap)

    @property
    def is_available(self) -> bool:
        """Whether this system can report writes."""
        return self._faults >= 0

    def start(self, start: int, end: int) -> bool:
        """Start recording writes to the pages between two addresses.

        Earlier writes to these pages are forgotten. Return False if the pages cannot be watched.
        """
        try:
            with self._lock:
                faults = os.dup(self._faults)  # protecting is slow, and must not block a scan
        except OSError:
            return False
        try:
            _control(faults, _REGISTER, start, end - start, _REGISTER_WP, 0)
            _control(faults, _WRITEPROTECT, start, end - start, _PROTECT)
        except OSError:
            return False
        finally:
            os.close(faults)
        return True

    def is_written(self, start: int, end: int) -> bool:
        """Return whether the pages between two addresses may have been written to.

        Only writes since the call of the `start` method for those pages count. If the kernel cannot tell, the
        result is True.
        """
        found = (ctypes.c_uint64 * 3)()
        where = (start, end, 0, ctypes.addressof(found), 1, 1)  # stop at the first written page
        masks = (0, _PAGE_IS_WRITTEN, 0, _PAGE_IS_WRITTEN)
        try:
            with self._lock:
                return _control(self._pagemap, _PAGEMAP_SCAN, 96, _CHECK_WPASYNC, *where, *masks) != 0
        except (OSError, ValueError):  # the pages were remapped, or the watch is closed
            return True

    def close(self) -> None:
        """Stop watching all memory."""
        with self._lock:
            self._faults = self._pagemap = -1
            self._opened.close()


def _control(descriptor: int, request: int, *words: int) -> int:
    return int(fcntl.ioctl(descriptor, request, bytearray(struct.pack(f"{len(words)}Q", *words))))
