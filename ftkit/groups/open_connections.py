"""Test whether this process's open TCP connections to a host still work.

A firewall or a full connection table may drop new connections, and leave the open ones alone. Most of those
belong to gloo or NCCL, and are idle while a peer computes. The kernel is therefore made to send a keep-alive
on each, which the peer's kernel answers whatever its process does.
"""

from __future__ import annotations

import os
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial

from ftkit.config.values import is_loopback
from ftkit.errors import ConfigError
from ftkit.groups.store import split_address

ANSWER_S = 0.5
"""How long a keep-alive may take. A close of the connection reaches the peer only after this wait."""
_RECENT_MS = 2000
_INFO = struct.Struct("B55xI")
"""The state and the milliseconds since the last acknowledgement, in Linux's `struct tcp_info`."""
_ESTABLISHED = 1
_AT_ONCE = ((socket.SOL_SOCKET, socket.SO_KEEPALIVE), (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE))
"""With these options at 1, a connection that has been idle for a second sends a keep-alive immediately."""


def still_work(address: str) -> bool:
    """Return whether an open connection shows that the host of `address` (host:port) can be reached.

    The connections to that host may use another of its addresses. If none has this one, the result says
    whether all connections to other hosts work.
    """
    with ExitStack() as stack, suppress(OSError, ConfigError, UnicodeError):
        hosts = {found[4][0] for found in socket.getaddrinfo(*split_address(address))}
        remote = dict(_connections(stack))
        direct = [sock for sock, host in remote.items() if host in hosts]
        tested = direct or [sock for sock, host in remote.items() if not is_loopback(host)]
        for sock in tested:
            for level, option in _AT_ONCE:
                stack.callback(partial(sock.setsockopt, level, option, sock.getsockopt(level, option)))
                sock.setsockopt(level, option, 1)
        time.sleep(ANSWER_S)
        answers = [_has_answered(sock) for sock in tested]
        return any(answers) and (bool(direct) or all(answers))
    return False


def _connections(stack: ExitStack) -> Iterator[tuple[socket.socket, str]]:
    """Yield a copy of each connected TCP socket, and its peer's address. `stack` closes the copies."""
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # The descriptor may have been closed, or belong to another protocol.
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                # Without this flag, a default timeout would make the original descriptor non-blocking too.
                kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
                sock = stack.enter_context(socket.fromfd(int(name), socket.AF_INET6, kind))
                if _info(sock)[0] == _ESTABLISHED:
                    yield sock, sock.getpeername()[0].removeprefix("::ffff:")


def _has_answered(sock: socket.socket) -> bool:
    state, silent_ms = _info(sock)
    return state == _ESTABLISHED and silent_ms < _RECENT_MS


def _info(sock: socket.socket) -> tuple[int, int]:
    state, silent_ms = _INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size))
    return state, silent_ms
