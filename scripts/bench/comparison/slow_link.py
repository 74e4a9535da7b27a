"""Limit the rate at which this process receives a training state, from all its sources together.

The HTTP transports of ftkit and torchft both read from Python's sockets into buffers, so the same limit
applies to their real bytes. gloo has its own sockets, and keeps its speed as if it had a faster network.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

READ_BYTES = 1 << 16
"""The most bytes of one read, so that parallel connections take turns."""
BURST_S = 0.05
"""How far a reader may catch up. A busy machine would otherwise slow down a single connection the most."""


def limit(bytes_per_s: float, waited: Callable[[float], None]) -> None:
    """Slow down all later reads into buffers. `waited` is called after each delay with the time it began."""
    read = socket.socket.recv_into
    lock = threading.Lock()
    free_at = 0.0

    def recv_into(sock: socket.socket, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        nonlocal free_at
        count = read(sock, buffer, min(nbytes or memoryview(buffer).nbytes, READ_BYTES), flags)
        with lock:
            now = time.monotonic()
            until = free_at = max(free_at, now - BURST_S) + count / bytes_per_s
        if until > now:
            time.sleep(until - now)
            waited(now)
        return count

    def recvmsg_into(sock: socket.socket, buffers: Sequence[Any], _size: int = 0, flags: int = 0) -> Any:
        return recv_into(sock, next(filter(len, buffers)), 0, flags), [], 0, None

    patched: Any = socket.socket
    patched.recv_into = recv_into
    patched.recvmsg_into = recvmsg_into
