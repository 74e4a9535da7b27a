"""Test whether connections between the hosts of a job work.

`unreachable` finds the hosts that do not respond at all, after a group has failed to form. `falls_silent`
tests one host patiently, during a collective. `check_with` also tests the other direction, by asking peers to
connect back. This module does not use torch.
"""

from __future__ import annotations

import enum
import errno
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from typing import NamedTuple

import msgspec

from ftkit.config.values import is_loopback
from ftkit.core.model import Record
from ftkit.errors import ConfigError
from ftkit.groups.store import DIAL_S, split_address, without_token
from transport import net

MOST = 128
"""The maximum number of hosts to probe, so that the members of a large job do not flood the network."""

_ANSWER_S = 15.0
"""How long a peer may take to connect back. A DNS query for an unknown name can take 10 s."""

_SILENT = {errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN}

_ATTEMPTS = (0.05, 0.05, 0.05, 0.05, 0.1, 0.1, 0.1, 0.5)
"""The share of the time limit for each attempt of `falls_silent` to connect.

The many short attempts get through a link that loses packets, and the last through a link with long queues.
"""


def unreachable(addresses: Mapping[str, str], timeout_s: float) -> tuple[str, ...]:
    """Return the sorted names of the peers that do not respond within `timeout_s`.

    `addresses` maps each name to a `host:port`. A refused connection counts as a response: the host is up,
    even if the process is gone. An address whose host name cannot be resolved is not reported. Only the first
    `MOST` names are probed.
    """
    return _failing(addresses, timeout_s, _is_silence)


def _is_silence(error: Exception) -> bool:
    return isinstance(error, TimeoutError) or (isinstance(error, OSError) and error.errno in _SILENT)


def falls_silent(address: str, limit_s: int) -> bool:
    """Return whether the host of a rendezvous store does not respond for `limit_s` seconds, at least 5.

    The call blocks while the store's process is too busy to accept the connection, and the kernels then
    exchange keep-alives on it. Further connections would fill the store's backlog, and get no response.
    """
    for share in _ATTEMPTS:
        deadline = time.monotonic() + share * limit_s
        try:
            sock = net.dial(*split_address(address), deadline=deadline)
        except (OSError, ConfigError, UnicodeError) as error:
            if not _is_silence(error):
                return False
            time.sleep(max(0.0, deadline - time.monotonic()))  # A missing route fails at once.
            continue
        with sock:
            try:
                net.set_options(sock, limit_s)
                sock.recv(1)  # The store speaks first.
            except OSError as error:
                # A lossy link may drop the few keep-alives, so only further attempts can confirm the silence.
                return _is_silence(error) and falls_silent(address, limit_s)
        return False
    return True


def refusing(addresses: Mapping[str, str]) -> tuple[str, ...]:
    """Return the sorted names of the peers whose hosts answer that nothing listens at their `host:port`."""
    return _failing(addresses, DIAL_S, lambda error: error.errno == errno.ECONNREFUSED)


def _failing(
    addresses: Mapping[str, str], timeout_s: float, counts: Callable[[OSError], bool]
) -> tuple[str, ...]:
    deadline = time.monotonic() + timeout_s

    def fails(name: str) -> bool:
        try:
            net.dial(*split_address(addresses[name]), deadline=deadline).close()
        except (ConfigError, UnicodeError):
            return False
        except OSError as error:
            return counts(error)
        return False

    names = sorted(addresses)[:MOST]
    with ThreadPoolExecutor(MOST) as pool:
        try:
            results = pool.map(fails, names)
        except RuntimeError:  # Python accepts no new work once the script has ended, so nothing is known.
            return ()
        return tuple(name for name, failed in zip(names, results, strict=True) if failed)


class ProbeResult(enum.Enum):
    """The possible results of testing the network connection to one peer."""

    BOTH_WAYS = "each side can connect to the other"
    NOT_BACK = "this host can connect to the peer, but the peer cannot connect back"
    NO_CONNECTION = "this host cannot connect to the peer"
    UNKNOWN = "the peer's host accepts connections, but its process is busy or exiting"


class ReachResult(NamedTuple):
    """The result of testing the network connection to one peer, with details of any failure."""

    outcome: ProbeResult
    address: str = ""
    """The address (host:port) to which a connection failed."""
    error: str = ""
    is_unknown_name: bool = False
    """Whether the peer could not resolve the host name."""
    source: str = ""
    """The local address from which this host has connected to the peer."""


def check_with(stores: Mapping[str, str], own: Record) -> dict[str, ReachResult]:
    """Test whether other hosts can connect to the hosts of the replica group `own`.

    The test asks the rendezvous servers of some peers to open those connections.
    """
    addresses = _addresses(own)
    with ThreadPoolExecutor(len(stores)) as pool:
        return dict(zip(stores, pool.map(lambda store: _ask(store, addresses), stores.values()), strict=True))


def is_surely_wrong(own: Record) -> bool:
    """Return whether the replica group `own` has announced an address that peers cannot use.

    That is the case for a loopback address, and for an address to which even this process cannot connect.
    """
    for host, port in _addresses(own):
        try:
            with net.dial(host, port, deadline=time.monotonic() + DIAL_S) as sock:
                if is_loopback(sock.getpeername()[0]):
                    return True
        except (OSError, UnicodeError):
            return True
    return False


def _addresses(own: Record) -> list[tuple[str, int]]:
    """Return one `(host, port)` pair to test for each machine of a replica group."""
    ports: dict[str, int] = {}
    for address in (own.rendezvous, *own.transports):
        with suppress(ConfigError):  # The address of a custom transport may have any form.
            if address is own.rendezvous or address.startswith(("http://", "https://")):
                ports.setdefault(*split_address(address.rpartition("://")[2]))
    return list(ports.items())


def _ask(store: str, addresses: list[tuple[str, int]]) -> ReachResult:
    try:
        sock = net.dial(*split_address(store), deadline=time.monotonic() + DIAL_S)
    except (OSError, UnicodeError, ConfigError) as error:
        return ReachResult(ProbeResult.NO_CONNECTION, without_token(store), str(error))
    with closing(net.Connection(sock)) as connection:
        try:
            source = str(sock.getsockname()[0])
            connection.authenticate(store.partition("#")[2].encode(), deadline=time.monotonic() + DIAL_S)
            connection.send(msgspec.msgpack.encode(addresses))
            answer = connection.recv(time.monotonic() + _ANSWER_S)
            failure = msgspec.msgpack.decode(answer, type=tuple[str, str, bool] | None)
        except (OSError, ValueError):
            return ReachResult(ProbeResult.UNKNOWN)
    return (
        ReachResult(ProbeResult.BOTH_WAYS)
        if failure is None
        else ReachResult(ProbeResult.NOT_BACK, *failure, source)
    )
