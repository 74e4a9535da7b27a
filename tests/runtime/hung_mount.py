"""Cover a directory with a mount that never answers, like one whose server is gone. This needs root."""

from __future__ import annotations

import ctypes
import os
import subprocess

_CLONE_NEWNS = 0x20000
_RECURSIVELY_PRIVATE = 0x4000 | 0x40000


def can_hang() -> bool:
    """Return whether this process may create such a mount."""
    has_namespaces = not subprocess.run("unshare --mount true", shell=True, check=False).returncode
    return has_namespaces and os.access("/dev/fuse", os.W_OK)


def hang(directory: str) -> None:
    """Mount a FUSE file system that nobody serves. Only this thread and those that it starts see it."""
    libc = ctypes.CDLL(None, use_errno=True)
    assert not libc.unshare(_CLONE_NEWNS), os.strerror(ctypes.get_errno())
    assert not libc.mount(b"none", b"/", None, _RECURSIVELY_PRIVATE, None), os.strerror(ctypes.get_errno())
    options = f"fd={os.open('/dev/fuse', os.O_RDWR)},rootmode=40000,user_id=0,group_id=0".encode()
    assert not libc.mount(b"hung", os.fsencode(directory), b"fuse", 0, options), os.strerror(
        ctypes.get_errno()
    )
