"""Remember the addresses of the etcd servers, so that a client can change servers while DNS is down.

DNS and an etcd server often fail together. They may run on the same host, and some container engines lose DNS
for half a minute after a container has stopped. Without remembered addresses, the client could not reach the
healthy servers and would lose its lease.
"""

from __future__ import annotations

import random
import socket
import threading
import time
from collections.abc import Iterable

from transport.threads import start_daemon

_WAIT_S = 0.2
"""How long DNS may take before a remembered address is used."""
_REFRESH_S, _SOON_S = 60.0, 1.0
"""The seconds between two lookups of a name, usually and after its server has failed."""
_RETURNS_S = 300.0
"""How long a failed server is expected to return, possibly at another address."""


class KnownAddresses:
    """A cache of DNS results, for use while DNS is down. The class is thread-safe."""

    def __init__(self, hosts: Iterable[str]) -> None:
        """Start to resolve the host names in the background. IP addresses are ignored."""
        self._known: dict[str, list[str]] = {}
        self._lookups: dict[str, tuple[threading.Thread, threading.Event]] = {}
        self._asked_at: dict[str, float] = {}
        self._returns_until: dict[str, float] = {}
        self._lock = threading.Lock()
        for host in hosts:
            if not (host.startswith("[") or host.replace(".", "").isdecimal()):
                self._look_up(host)

    def note_failure(self, host: str) -> None:
        """Look up this name more often for a while, because a restarted container gets a new address."""
        self._returns_until[host] = time.monotonic() + _RETURNS_S

    def refresh(self) -> None:
        """Repeat the lookups that are due, in the background. It is too late for that once DNS is down."""
        now = time.monotonic()
        for host, asked_at in self._asked_at.items():
            if now >= asked_at + (_SOON_S if now < self._returns_until.get(host, 0.0) else _REFRESH_S):
                self._look_up(host)

    def instead_of(self, host: str) -> str | None:
        """Return a cached IP address to connect to instead of the name `host`, if DNS fails or is slow.

        The result is None if DNS works, or if no address is cached. The caller should then use the name.
        """
        if host not in self._lookups:
            return None
        thread, answered = self._look_up(host)
        if host not in self._known:
            return None
        thread.join(_WAIT_S)
        return None if answered.is_set() else random.choice(self._known[host])

    def _look_up(self, host: str) -> tuple[threading.Thread, threading.Event]:
        """Start a DNS lookup of `host` in a thread, unless such a lookup is already running.

        Return the thread, and an event that is set when DNS has answered.
        """
        with self._lock:
            if host not in self._lookups or not self._lookups[host][0].is_alive():
                answered = threading.Event()
                self._asked_at[host] = time.monotonic()
                self._lookups[host] = start_daemon("etcd lookup", self._resolve, host, answered), answered
            return self._lookups[host]

    def _resolve(self, host: str, answered: threading.Event) -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except socket.gaierror as error:
            # The address of a name that was deleted may belong to another server by now.
            if error.errno != socket.EAI_AGAIN:
                answered.set()
        except (OSError, UnicodeError):
            pass
        else:
            addresses = [str(entry[4][0]) for entry in found]
            self._known[host] = [a for a in addresses if ":" not in a] or [f"[{a}]" for a in addresses]
            answered.set()
