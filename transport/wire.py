"""Parse and format HTTP/1.1 headers, and move bytes between sockets and memory.

Sockets stay blocking, with timeouts that the kernel enforces (`net.py`). A single system call can therefore
move a whole byte range between a socket and the tensors' memory, without an intermediate copy.
"""

from __future__ import annotations

import contextlib
import select
import socket
import ssl
from collections.abc import Sequence
from typing import Final

MAX_HEAD: Final = 16 << 10
IOV: Final = 512
_SLICE: Final = 1 << 20
LOCAL_BUFFER: Final = 512 << 10
_RDHUP: Final = getattr(select, "POLLRDHUP", 0x2000)
TIMED_OUT: Final = (BlockingIOError, TimeoutError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class BadHead(ValueError):
    """The first line or the headers of an HTTP request or response are malformed or too long."""


class HeadTooLong(BadHead):
    """The headers of an HTTP request exceed `MAX_HEAD` bytes."""


class PeerStalled(Exception):
    """The peer has neither sent nor accepted any data for too long."""


def parse_head(raw: bytes) -> tuple[str, dict[str, str]]:
    """Parse the start of an HTTP message into its first line and a dict of headers with lowercase names.

    `raw` must not include the empty line that ends the headers.
    """
    lines = raw.decode("latin-1").split("\r\n")
    headers: dict[str, str] = {}
    for line in lines[1:]:
        name, colon, value = line.partition(":")
        name = name.lower()
        if not colon or not name or name != name.strip() or name in headers:
            raise BadHead(f"malformed or repeated header {name[:60]!r}")
        headers[name] = value.strip()
    return lines[0], headers


def format_head(first: str, headers: dict[str, str]) -> bytes:
    """Format the first line and the headers of an HTTP message, followed by the terminating empty line."""
    return "\r\n".join([first, *(f"{k}: {v}" for k, v in headers.items()), "", ""]).encode("latin-1")


def is_local(sock: socket.socket) -> bool:
    """Return whether the peer is on this host."""
    return sock.family == socket.AF_UNIX or sock.getpeername()[0] == sock.getsockname()[0]


def set_local_options(sock: socket.socket) -> None:
    """Tune a socket for sending to a peer on this host."""
    # This buffer fits into the CPU caches. It would be too small between hosts.
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LOCAL_BUFFER)
    if sock.family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError):
            # Loopback has no congestion, and Reno avoids pacing and timers.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")


def send_some(sock: socket.socket, views: Sequence[memoryview]) -> int:
    """Send as much data as possible within the socket's send timeout; return the number of bytes sent."""
    try:
        return sock.sendmsg(views)
    except TIMED_OUT:
        return 0


def send_all(sock: socket.socket, data: bytes | memoryview, stall_s: float) -> None:
    """Send all of `data`; raise `PeerStalled` if the peer accepts nothing for `stall_s` seconds."""
    view = memoryview(data)
    while view:
        try:
            view = view[sock.send(view[:_SLICE]) :]
        except TIMED_OUT:
            wait_writable(sock, stall_s)


def wait_writable(sock: socket.socket, timeout_s: float) -> None:
    """Wait until a socket is writable; raise `PeerStalled` after `timeout_s`."""
    poll = select.poll()
    poll.register(sock, select.POLLOUT)
    if not poll.poll(min(timeout_s * 1000, 2**31 - 1)):
        raise PeerStalled


def is_gone(sock: socket.socket) -> bool:
    """Return whether the peer has closed the connection."""
    poll = select.poll()
    poll.register(sock, _RDHUP)
    try:
        return bool(poll.poll(0))
    except (OSError, ValueError):
        return True


def advance(views: Sequence[memoryview], n: int) -> list[memoryview]:
    """Return the parts of the buffers `views` that remain after a read of `n` bytes.

    The next read can then continue where the last one stopped.
    """
    for index, view in enumerate(views):
        if n < len(view):
            return [view[n:], *views[index + 1 :]]
        n -= len(view)
    return []


def recv_views(sock: socket.socket, views: Sequence[memoryview]) -> int:
    """Receive data into the views in order, and return the number of bytes received (0 at EOF).

    The call returns when the views are full or the socket's receive timeout expires, and may return earlier
    with TLS. If no data arrives before the timeout, it raises one of the exceptions in `TIMED_OUT`.
    """
    if isinstance(sock, ssl.SSLSocket):
        return sock.recv_into(views[0])
    if len(views) == 1:
        return sock.recv_into(views[0], len(views[0]), socket.MSG_WAITALL)
    return sock.recvmsg_into(views[:IOV], 0, socket.MSG_WAITALL)[0]
