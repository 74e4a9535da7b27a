"""List the IP addresses of this host's network interfaces.

The standard library has no call for this, so the module asks the Linux kernel through a netlink socket. No
packet leaves the host.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress

IP = ipaddress.IPv4Address | ipaddress.IPv6Address

# The layouts and constants are described in rtnetlink(7).
_MESSAGE = struct.Struct("=IHHII")
_ADDRESS = struct.Struct("=BBBBI")
_ATTRIBUTE = struct.Struct("=HH")
_NEW_ADDRESS = 20
_GET_ADDRESSES = 22
_DUMP = 0x301
_PEER = 1
_LOCAL = 2
_SECONDARY = 0x01
_DUPLICATE = 0x08
_DEPRECATED = 0x20


def interfaces() -> dict[str, list[IP]]:
    """Return the addresses of each interface, with the most suitable address first.

    IPv4 comes before IPv6, and lasting addresses come before temporary ones. Link-local IPv6 addresses are
    left out, because a peer cannot use them without naming an interface of its own.
    """
    found: dict[str, list[IP]] = {}
    with suppress(AttributeError, OSError):  # A sandbox may forbid netlink. Plain addresses still work there.
        names = dict(socket.if_nameindex())
        found = {name: [] for name in names.values()}
        ranked = sorted(
            _assigned(), key=lambda entry: (entry[1] & (_SECONDARY | _DEPRECATED), entry[2].version)
        )
        for index, flags, address in ranked:
            if index in names and not (
                address.version == 6 and (address.is_link_local or flags & _DUPLICATE)
            ):
                found[names[index]].append(address)
    return found


def _assigned() -> Iterator[tuple[int, int, IP]]:
    """Ask the kernel for this host's IP addresses. Yield `(interface index, flags, address)` for each."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        header = _MESSAGE.pack(_MESSAGE.size + _ADDRESS.size, _GET_ADDRESSES, _DUMP, 0, 0)
        kernel.send(header + bytes(_ADDRESS.size))
        while True:
            for kind, body in _split(kernel.recv(1 << 16), _MESSAGE):
                if kind != _NEW_ADDRESS:  # This is the end of the list, or an error.
                    return
                family, _, flags, _, index = _ADDRESS.unpack_from(body)
                if family in (socket.AF_INET, socket.AF_INET6):
                    attributes = dict(_split(body[_ADDRESS.size :], _ATTRIBUTE))
                    yield index, flags, ipaddress.ip_address(attributes.get(_LOCAL) or attributes[_PEER])


def _split(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Split netlink data into records, and yield `(type, body)` for each.

    `header` is the layout of a record's header. Its first two fields must be the length and the type.
    """
    start = 0
    while start < len(data):
        length, kind, *_ = header.unpack_from(data, start)
        yield kind, data[start + header.size : start + length]
        start += (length + 3) & ~3
