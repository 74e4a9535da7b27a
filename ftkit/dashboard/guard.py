"""Reject dashboard requests that use an unknown host name or that come from another web site.

A web site can point its own domain at 127.0.0.1 and then read the responses as same-origin data (DNS
rebinding). The domain in the Host header reveals such a request. IP addresses are allowed, because they
cannot be rebound. This module does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from ftkit.config.values import is_address
from ftkit.errors import ConfigError

DEFAULT_HOST = "127.0.0.1"
DEFAULT_PORT = 8275


_HOST = re.compile(r"(?:\[([0-9a-fA-F:.]+)\]|([^\[\]:]+))(?::([0-9]*))?")
"""The pattern for a bracketed IPv6 address, a host name or an IPv4 address, with an optional port."""


def parse_listen(text: str) -> tuple[str, int]:
    """Parse a --listen value (HOST:PORT, HOST, PORT or [IPv6]:PORT) into a host and a port."""
    if text.isdecimal():
        whole = f"{DEFAULT_HOST}:{text}"
    else:
        whole = f"[{text}]" if ":" in text and is_address(text) else text
    if whole.startswith(":"):
        raise ConfigError(f"--listen {text} has no host; write 0.0.0.0{text} to listen on all addresses")
    found = _HOST.fullmatch(whole)
    port = "" if found is None else found[3] or ("" if whole.endswith(":") else str(DEFAULT_PORT))
    if found is None or not port or int(port[:6]) > 65535:
        raise ConfigError(f"--listen takes HOST:PORT, for example 127.0.0.1:{DEFAULT_PORT}; got {text}")
    return found[1] or found[2], int(port)


def host_of(header: str) -> str | None:
    """Return the host in a Host header, or None if the header is malformed."""
    found = _HOST.fullmatch(header)
    return None if found is None else (found[1] or found[2]).lower().removesuffix(".") or None


class Guard:
    """The allowlist of host names under which the dashboard answers requests."""

    def __init__(self, names: Iterable[str]) -> None:
        self.names = frozenset({"localhost", *(n.lower().removesuffix(".") for n in names if n)})

    def refusal(self, hosts: list[str], fetch_site: str, *, is_page: bool) -> str | None:
        """Return why an HTTP request must be refused, or None to allow it.

        `hosts` holds the request's Host headers. Another web site may link to the dashboard's page
        (`is_page`), but may not read its data.
        """
        if len(hosts) != 1:
            return "the request must have exactly one Host header"
        host = host_of(hosts[0].strip())
        if host is None or not (is_address(host) or host in self.names):
            return "this host name is not allowed; start the dashboard with --allow-host NAME to allow it"
        if fetch_site in ("cross-site", "same-site") and not is_page:
            return "other web sites may not read the dashboard's data"
        return None
