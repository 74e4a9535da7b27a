"""Find and shut down the sockets of one gloo device or store, and close them in forked child processes.

gloo and torch's store each watch their sockets with an epoll instance. Linux lists the files that an epoll
instance watches in `/proc/self/fdinfo`, with their inode numbers. That list identifies the sockets of one
process group, even while other threads open and close files.

A descriptor number can be reused for another file at any time. Each descriptor is therefore duplicated, and
the duplicate's inode is checked before use. This module knows nothing about ranks, quorums or torch.
"""

from __future__ import annotations

import array
import ctypes
import fcntl
import logging
import os
import platform
import select
import socket
import stat
import termios
import weakref
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple, Protocol

from ftkit.groups.forks import keep_garbage_in_children

logger = logging.getLogger(__name__)

_FD = "/proc/self/fd"
_TASK = "/proc/self/task"
_SOCKET = "socket:["
_EPOLL_CTL_MOD = 3
_GLOO_THREAD = "pt_gloo_runloop"


class Descriptor(NamedTuple):
    """An open file, identified by its descriptor number and its inode.

    The inode reveals whether the descriptor number has since been reused for another file.
    """

    fd: int
    inode: int


@lru_cache(maxsize=1)
def supported() -> bool:
    """Return True if the system can list the files that an epoll instance watches.

    Linux can list them, but gVisor cannot.
    """
    if not os.path.isdir(_FD) or not hasattr(select, "epoll"):
        return False
    one, other = socket.socketpair()
    with one, other, select.epoll() as poller:
        poller.register(one)
        inode = os.fstat(one.fileno()).st_ino
        return targets(poller.fileno()) == [Descriptor(one.fileno(), inode)]


def socket_inodes() -> set[int]:
    """Return the inodes of all sockets that this process has open."""
    return {d.inode for d in open_sockets()}


def open_sockets() -> list[Descriptor]:
    """Return all sockets that this process has open."""
    links = ((int(name), _link(name)) for name in os.listdir(_FD))
    return [Descriptor(fd, int(link[len(_SOCKET) : -1])) for fd, link in links if link.startswith(_SOCKET)]


def pollers() -> list[int]:
    """Return the descriptor numbers of all epoll instances that this process has open."""
    return [int(name) for name in os.listdir(_FD) if _link(name) == "anon_inode:[eventpoll]"]


def targets(poller: int) -> list[Descriptor]:
    """Return the files that an epoll instance watches, or an empty list if the instance does not exist."""
    return [descriptor for descriptor, _ in _watched(poller)]


def _watched(poller: int) -> list[tuple[Descriptor, int]]:
    """Return the files that an epoll instance watches.

    Each file comes with the 64-bit value that was registered for it through `epoll_ctl`.
    """
    found = []
    for line in _read(f"/proc/self/fdinfo/{poller}").splitlines():
        if not line.startswith("tfd:"):
            continue
        words = line.split()
        inode = next((int(w[4:], 16) for w in words if w.startswith("ino:")), None)
        if inode is not None:
            data = int(words[words.index("data:") + 1], 16)
            found.append((Descriptor(int(words[1]), inode), data))
    return found


def borrow(descriptor: Descriptor) -> socket.socket | None:
    """Return a Python socket for a connection that other code, such as gloo, owns.

    The socket uses a duplicate of the descriptor, so closing it leaves the original open. Return None if the
    file has been closed or is not a socket.
    """
    try:
        copy = os.dup(descriptor.fd)
    except OSError:
        return None
    status = os.fstat(copy)
    if status.st_ino == descriptor.inode and stat.S_ISSOCK(status.st_mode):
        with suppress(OSError):
            return socket.socket(fileno=copy)
    os.close(copy)
    return None


def is_listening(descriptor: Descriptor) -> bool:
    """Return True if the descriptor is a listening socket."""
    sock = borrow(descriptor)
    if sock is None:
        return False
    with sock:
        return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))


def shut_down(descriptor: Descriptor) -> int | None:
    """Shut down a connection in both directions, and return the number of received but unread bytes.

    Return None if the connection does not exist.
    """
    sock = borrow(descriptor)
    if sock is None:
        return None
    with sock:
        with suppress(OSError):  # The socket is not connected.
            sock.shutdown(socket.SHUT_RDWR)
        size = array.array("i", [0])
        fcntl.ioctl(sock, termios.FIONREAD, size)
        return size[0]


def is_open(descriptor: Descriptor) -> bool:
    """Return True if the file is open in this process.

    A forked child shares its parent's epoll instances, so epoll may list files that are not open here.
    """
    try:
        return os.fstat(descriptor.fd).st_ino == descriptor.inode
    except OSError:
        return False


def close_on_exec(descriptors: Iterable[Descriptor]) -> None:
    """Prevent programs that this process starts from inheriting these descriptors.

    Such a program would keep the connections open after this process dies, so peers would not notice the
    death.
    """
    for descriptor in descriptors:
        if is_open(descriptor):
            with suppress(OSError):
                os.set_inheritable(descriptor.fd, False)


def threads() -> set[int]:
    """Return the IDs of this process's threads, including threads that Python does not know about."""
    return {int(name) for name in os.listdir(_TASK)}


def thread_name(thread: int) -> str:
    """Return a thread's name, or an empty string if the thread has exited."""
    return _read(f"{_TASK}/{thread}/comm").strip()


def ran_s(thread: int) -> float:
    """Return the CPU seconds that a thread has used, or 0 if the thread has exited."""
    precise = _read(f"{_TASK}/{thread}/schedstat").split()
    if precise:
        return int(precise[0]) / 1e9
    fields = _read(f"{_TASK}/{thread}/stat").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK") if fields else 0.0


def hush(poller: int, descriptor: Descriptor) -> None:
    """Stop an epoll instance from reporting this descriptor over and over.

    A thread that polls a stuck connection would otherwise spin. The descriptor is reported at most once more,
    until it is rearmed with `epoll_ctl`. The user data that was registered with the descriptor stays
    unchanged.
    """
    for watched, data in _watched(poller):
        if watched == descriptor:
            event = _EpollEvent(select.EPOLLONESHOT, data)
            ctypes.CDLL(None).epoll_ctl(poller, _EPOLL_CTL_MOD, descriptor.fd, ctypes.byref(event))


class _EpollEvent(ctypes.Structure):
    # The struct is packed only on x86-64, for compatibility with 32-bit programs.
    if platform.machine() in ("x86_64", "AMD64"):
        _pack_ = 1
        _layout_ = "ms"  # `_pack_` has always implied this, but Python 3.14 warns unless it is stated.
    _fields_ = (("events", ctypes.c_uint32), ("data", ctypes.c_uint64))


def gloo_thread_states() -> set[str]:
    """Return the states of the threads that run gloo's collectives: "R" can run, and "S" sleeps."""
    states = set()
    for thread in threads():
        head, _, tail = _read(f"{_TASK}/{thread}/stat").rpartition(")")
        if head.partition("(")[2] == _GLOO_THREAD:
            states.add(tail[1:2])
    return states


def is_gloo_thread() -> bool:
    """Return whether the calling thread is one that runs gloo's collectives."""
    try:
        return _read("/proc/thread-self/comm").strip() == _GLOO_THREAD
    except Exception:  # Python is shutting down.
        return False


def leak(thing: object) -> None:
    """Prevent an object from ever being freed, even at interpreter shutdown.

    In a forked child, the destructors of torch's objects would wait for threads that do not exist there.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(thing))


def _read(path: str) -> str:
    try:
        with open(path, encoding="ascii", errors="replace") as file:
            return file.read()
    except OSError:  # The thread or file is gone.
        return ""


def _link(name: str) -> str:
    try:
        return os.readlink(f"{_FD}/{name}")
    except OSError:  # The descriptor has been closed.
        return ""


class Hideable(Protocol):
    """An object that owns connections which forked child processes must not keep open."""

    def hidden_fds(self) -> list[int]:
        """Return the file descriptors that a forked child process must not keep open.

        This method runs in the child and must not take locks, which may have been held during the fork.
        """

    def forget_in_child(self) -> None:
        """Reset the object in a forked child, which no longer has the parent's connections."""


class Hidden:
    """A registry of objects whose connections are closed in every forked child process.

    A child that outlives this process, such as a DataLoader worker, would otherwise keep this process's
    connections open. Calling `close` in the child is not enough, because torch's objects there still hold the
    descriptor numbers. Each descriptor is therefore redirected to `/dev/null`.
    """

    def __init__(self) -> None:
        self._owners: dict[int, weakref.ref[Hideable]] = {}
        os.register_at_fork(after_in_child=self._in_child)

    def add(self, owner: Hideable) -> None:
        """Make sure that the connections of `owner` are closed in every forked child process.

        The registry holds only a weak reference, so it does not keep `owner` alive.
        """
        key = id(owner)
        self._owners[key] = weakref.ref(owner, lambda _: self._owners.pop(key, None) and None)

    def _in_child(self) -> None:
        # Take no locks: only the forking thread exists in the child, and another thread may have held any
        # lock.
        references = list(self._owners.values())
        self._owners = {}
        # Keep all owners alive until each one is reset, so that no owner frees another here.
        owners = [owner for owner in (reference() for reference in references) if owner is not None]
        null = -1
        for owner in owners:
            try:
                for fd in owner.hidden_fds():
                    if null < 0:
                        null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
                    os.dup2(null, fd, inheritable=False)
                owner.forget_in_child()
                self.add(owner)  # The child may use the owner and fork again.
            except Exception:  # The child must be able to run even without its parent's groups.
                logger.exception("a forked child could not release its parent's connections")
        if null >= 0:
            os.close(null)


hidden = Hidden()
"""The process-wide registry of objects whose connections are closed in forked children."""
keep_garbage_in_children()
