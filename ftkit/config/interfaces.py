"""List the IP addresses of this host's network interfaces."""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

IP = IPv4Address | IPv6Address

_IPV6_TABLE = Path("/proc/net/if_inet6")
_PASSING = 0x01 | 0x08 | 0x20
"""The kernel's flags of an IPv6 address that is temporary, a duplicate or deprecated."""


def interfaces() -> dict[str, list[IP]]:
    """Return the addresses of each interface, with the most suitable address first.

    IPv4 comes before IPv6, and lasting addresses come before temporary ones. Link-local IPv6 addresses are
    left out, because a peer cannot use them without naming an interface of its own.
    """
    import psutil  # Every keeper imports this module, but few of them call this function.

    found: dict[str, list[IP]] = {}
    with suppress(OSError):  # A sandbox may forbid the question. Plain addresses still work there.
        for label, entries in psutil.net_if_addrs().items():
            own = [ip_address(e.address) for e in entries if e.family in (socket.AF_INET, socket.AF_INET6)]
            name = label.partition(":")[0]  # An address of eth0 may have a label such as eth0:1.
            found.setdefault(name, []).extend(one for one in own if one.version == 4 or not one.is_link_local)
    passing = _passing()
    return {name: sorted(own, key=lambda one: (one in passing, one.version)) for name, own in found.items()}


def _passing() -> set[IPv6Address]:
    """Return the IPv6 addresses that will not last, which psutil does not mark."""
    with suppress(OSError):
        rows = map(str.split, _IPV6_TABLE.read_text(errors="replace").splitlines())
        return {IPv6Address(int(row[0], 16)) for row in rows if int(row[4], 16) & _PASSING}
    return set()
