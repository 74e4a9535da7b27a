"""Choose the address on which a process listens, and the address that it announces to its peers.

The settings `bind` and `advertise` may name an interface or a subnet instead of an address. By default, the
address is the one through which this host reaches etcd. In both cases the address can change while the
process runs. Call `AddressRule.find` again to get the current address.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import logging
import queue
import socket
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit

from ftkit.config import values
from ftkit.config.interfaces import interfaces
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

LOOPBACK = "127.0.0.1"
GLOO_INTERFACES = "GLOO_SOCKET_IFNAME"
"""torch's variable that lists the network interfaces for gloo."""
_HEAD_START_S = 0.5


class Address(NamedTuple):
    """Where a process listens (`bind`), and the host to which its peers connect (`advertise`)."""

    bind: str
    advertise: str


@dataclasses.dataclass(frozen=True, kw_only=True)
class AddressRule:
    """The user's settings from which this process's network address is chosen.

    An empty value means that the setting was not given.
    """

    bind: str = ""
    advertise: str = ""
    gloo: tuple[str, ...] = ()
    """The interfaces in `GLOO_SOCKET_IFNAME`. The first one is the default for `bind`."""
    etcd: tuple[str, ...] = ()

    def find(self, current: Address | None = None) -> Address:
        """Choose the addresses to listen on and to announce, from the interfaces that this host has now.

        `current` is the previous choice, which is kept if it still matches the settings. Raise ConfigError if
        the host has no matching address.
        """
        kept = current or Address("", "")
        check_gloo_interfaces(self.gloo)
        if self.bind in values.WILDCARDS:
            bind = self.bind
        elif self.bind:
            bind = _choose("bind (FTKIT_BIND)", self.bind, kept.bind)
        else:
            bind = self._default(kept.bind)
        if self.advertise and _is_selector(self.advertise):
            advertise = _choose("advertise (FTKIT_ADVERTISE)", self.advertise, kept.advertise)
        elif self.advertise:
            advertise = self.advertise
        elif bind in values.WILDCARDS:
            advertise = self._default(kept.advertise)
        else:  # The peers resolve a host name themselves.
            advertise = self.bind if self.bind and not _is_selector(self.bind) else bind
        return Address(bind, advertise)

    def first(self) -> Address:
        """Choose the initial address like `find`, but never raise ConfigError.

        If this host has no matching address, return the settings as the user gave them. That is harmless for
        programs that read the settings but never listen on a socket.
        """
        try:
            return self.find()
        except ConfigError:
            bind = self.bind or LOOPBACK
            return Address(bind, self.advertise or (LOOPBACK if bind in values.WILDCARDS else bind))

    def _default(self, current: str) -> str:
        """Return the address to use when the user has not chosen one.

        If `GLOO_SOCKET_IFNAME` is set, this is the address of the first interface in it. Otherwise it is the
        local address that this host uses to reach etcd.
        """
        if self.gloo:
            return _choose(GLOO_INTERFACES, self.gloo[0], current)
        hosts = [(url.hostname or "", url.port or values.DEFAULT_PORT) for url in map(urlsplit, self.etcd)]
        if all(values.is_loopback(host) for host, _ in hosts):  # This includes an embedded etcd.
            return LOOPBACK
        address = _source(hosts)
        if address is None and not values.is_loopback(current) and is_assigned(current):
            return current  # DNS or the route may be down for a moment.
        address = address or _source([("192.0.2.1", 9)])  # This finds the default route.
        if address is None and not current:
            logger.warning(
                "no network interface has a route to etcd (%s), so this process listens only on 127.0.0.1",
                ", ".join(self.etcd),
            )
        return address or current or LOOPBACK


def is_assigned(host: str) -> bool:
    """Return whether `host` is an IP address on which this host can listen."""
    try:
        family = (
            socket.AF_INET6 if ipaddress.ip_address(host.partition("%")[0]).version == 6 else socket.AF_INET
        )
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except (OSError, ValueError):
        return False
    return True


def is_this_host(host: str) -> bool:
    """Return whether a host name or an IP address belongs to this host."""
    return values.is_loopback(host) or host == socket.gethostname() or bool(_matches(host, alone=True))


def check_gloo_interfaces(names: Iterable[str]) -> None:
    """Raise ConfigError unless each name is a network interface of this host that has an address."""
    for name in names:
        if not interfaces().get(name):
            raise ConfigError(
                f"{GLOO_INTERFACES} names {name}, but {_no_match('such interface with an address')}"
            )


def _is_selector(text: str) -> bool:
    """Return whether `text` is a comma-separated list, a subnet or an interface name.

    Such a value must be resolved to one of this host's addresses. A single host name or IP address gives
    False.
    """
    return "," in text or "/" in text or text in interfaces()


def _choose(setting: str, text: str, current: str) -> str:
    """Return an address of this host that matches an item of the comma-separated list `text`."""
    found = [address for item in text.split(",") for address in _matches(item, alone=item == text)]
    if not found:
        raise ConfigError(
            f"{setting} is {text}, but {_no_match('address that matches it')}. "
            "Set it to one of these interfaces or addresses, or to a subnet that contains one"
        )
    return current if current in found else found[0]


def _matches(item: str, *, alone: bool) -> list[str]:
    """Return the addresses of this host that match `item`.

    `item` is an interface name, a subnet, an IP address or a host name.

    Pass `alone=False` if `item` comes from a comma-separated list. DNS is then not queried, because an
    unknown name in a list is probably an interface that exists only on other hosts.
    """
    if is_assigned(item):
        return [item]
    known = interfaces()
    if "/" in item:
        subnet = ipaddress.ip_network(item, strict=False)
        inside = [address for addresses in known.values() for address in addresses if address in subnet]
        found = [str(address) for address in sorted(inside, key=lambda address: address.is_loopback)]
    elif item in known:
        found = [str(address) for address in known[item]]
    else:
        try:
            answers = socket.getaddrinfo(
                item, 0, type=socket.SOCK_STREAM, flags=0 if alone else socket.AI_NUMERICHOST
            )
        except (OSError, UnicodeError):
            return []
        found = [
            str(answer[4][0]) for answer in sorted(answers, key=lambda answer: answer[0] != socket.AF_INET)
        ]
    return [address for address in found if is_assigned(address)]


def _no_match(what: str) -> str:
    listed = (f"{name} ({', '.join(map(str, its)) or 'no address'})" for name, its in interfaces().items())
    return f"the host {socket.gethostname()} has no {what}; it has {', '.join(listed)}"


def _source(hosts: Sequence[tuple[str, int]]) -> str | None:
    """Return the local IP address that this host uses to reach one of `hosts`, or None.

    The hosts are tried in order, and loopback addresses are skipped. DNS may take many seconds to fail for a
    server that has been removed. A slow lookup therefore continues in the background while the next host is
    tried.
    """
    answers: queue.SimpleQueue[str | None] = queue.SimpleQueue()

    def look_up(host: str, port: int) -> None:
        answers.put(local_address(host, port))

    waiting = 0
    for number, target in enumerate(hosts, 1):
        threading.Thread(target=look_up, args=target, daemon=True).start()
        waiting += 1
        with suppress(queue.Empty):
            while waiting:
                address = answers.get(timeout=_HEAD_START_S if number < len(hosts) else None)
                waiting -= 1
                if address is not None and not values.is_loopback(address):
                    return address
    return None


def local_address(host: str, port: int) -> str | None:
    """Return the local IP address that the kernel would use to reach `host`, or None.

    The function finds the address by connecting a UDP socket, which sends no packet.
    """
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
    except (OSError, UnicodeError):
        return None
    for family, kind, proto, _, target in found:
        with suppress(OSError), socket.socket(family, kind, proto) as probe:
            probe.connect(target)
            return str(probe.getsockname()[0])
    return None
