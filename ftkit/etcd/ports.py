"""Find a free port for a server or for the rendezvous of a replica group's ranks.

The port is not reserved, so another process may take it first. To make that unlikely, ports are chosen
outside the kernel's ephemeral range.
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


def free_port(taken: Container[int] = ()) -> int:
    """Return a port that is free now and not in `taken`."""
    low, high = ephemeral_range()
    clear = [p for p in range(10_000, 65_000) if not low <= p <= high] or range(10_000, 65_000)
    while True:
        port = random.SystemRandom().choice(clear)
        if port not in taken and is_free(port):
            return port


def free_ports(count: int) -> list[int]:
    """Return distinct ports that are free now."""
    ports: list[int] = []
    while len(ports) < count:
        ports.append(free_port(ports))
    return ports
