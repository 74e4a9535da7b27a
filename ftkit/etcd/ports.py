"""Find a free port for a server or for the rendezvous of a replica group's ranks.

Seconds may pass between the choice of a port and the start of its server. Ports are chosen outside the
kernel's ephemeral range, so that no outgoing connection takes them, and are reserved against other callers.
"""

from __future__ import annotations

import random
import socket
from collections.abc import Container
from pathlib import Path

_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def ephemeral_range() -> tuple[int, int]:
    """Return the first and last port of the kernel's ephemeral range."""
    try:
        low, high = _RANGE_FILE.read_text().split()
        return int(low), int(high)
    except (OSError, ValueError):
        return 32768, 60999


def is_free(port: int) -> bool:
    """Return whether a server could listen on the port now."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


def reserve(port: int) -> bool:
    """Reserve a port for a minute, and return False if it is in use on any address or is reserved already.

    The reservation is a closed connection in TCP's state TIME_WAIT, so it needs no cleanup. It stops only a
    socket without SO_REUSEADDR, such as this function's. Servers set that option, and can bind the port.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as listener:
        try:
            listener.bind(("", port))
        except OSError:
            return False
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.listen()
        with socket.create_connection(("127.0.0.1", port)):
            listener.accept()[0].close()  # The end that closes first remains in TIME_WAIT.
    return True


def free_port(taken: Container[int] = ()) -> int:
    """Reserve and return a port that is not in `taken`."""
    low, high = ephemeral_range()
    clear = [p for p in range(10_000, 65_000) if not low <= p <= high] or range(10_000, 65_000)
    while True:
        port = random.SystemRandom().choice(clear)
        if port not in taken and reserve(port):
            return port


def free_ports(count: int) -> list[int]:
    """Reserve and return distinct ports."""
    ports: list[int] = []
    while len(ports) < count:
        ports.append(free_port(ports))
    return ports
