"""Run the key-value store through which the members of a quorum find each other (the rendezvous).

The store keeps the values that the members publish, separately for each rendezvous. A prefix identifies the
rendezvous. The store notifies the members when all have joined, and when one disconnects. It deletes the
values when the last member has left.

torch's TCPStore is not used because it does a DNS lookup for every client, so each connection takes seconds
when DNS is slow or absent. This module knows nothing about torch, gloo or etcd.

Only clients that know the store's token may join (see `transport.net`). The token is part of the address,
which members read from etcd. A member's hello message is `prefix rank size`. All messages are msgpack lists
whose first item is the message type. A member sends `set key value`, `get key`, `missing` and `done`. The
store sends `all`, `log bytes`, `value key value`, `missing ranks`, `lost rank` and `refused why`.

With gloo, each of N ranks reads the value of every peer, and a value has 8 N bytes. Before each `value`, the
store therefore sends all other values that the member has not received. They form the log, a zlib stream of
framed `key value` pairs. gloo's values are almost equal, so each takes about a hundredth of its size there.

The store can also test whether a client is reachable; `ftkit.groups.reach` uses this. Such a client sends an
empty hello message and then a list of addresses. The store tries to connect to each address, and reports the
first failure.
"""

from __future__ import annotations

import secrets
import socket
import threading
import time
import zlib
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ftkit.errors import ConfigError
from transport.closing import Closing
from transport.net import Peer, Server, dial, frame, raise_file_limit

MOST_RANKS = 1 << 20
_WILDCARDS = ("", "0.0.0.0", "::")
_TOKEN_BYTES = 16
_LOG_MESSAGE_BYTES = 1 << 20
DIAL_S = 2.5
"""How many seconds a connection attempt may take when an address is tested.

The time is long enough for TCP to resend one lost packet.
"""


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port` into the host and the port.

    A `#token` suffix is ignored. Any other form raises ConfigError.
    """
    address = without_token(address)
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not port.isdigit() or not 0 < int(port) < 65536:
        raise ConfigError(f"{address!r} is not a valid store address; use the form host:port")
    return host, int(port)


def without_token(address: str) -> str:
    """Remove the secret `#token` suffix from a store's address, so that the address is safe to log."""
    return address.partition("#")[0]


def host_of(address: str) -> str:
    """Return the host of an address or a URL, without its port and token."""
    return without_token(address).rpartition("://")[2].rpartition(":")[0].strip("[]")


def join_address(host: str, port: int) -> str:
    """Format a host and a port as `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@dataclass(eq=False, slots=True)
class _Member:
    peer: Peer
    room: _Room
    rank: int
    is_done: bool = False
    log_sent: int = 0
    """How many bytes of the room's log this member has been sent."""

    def say(self, *message: Any) -> None:
        self.peer.send(msgspec.msgpack.encode(message))

    def answer(self, key: str) -> None:
        log = self.room.log
        for start in range(self.log_sent, len(log), _LOG_MESSAGE_BYTES):
            self.say("log", log[start : start + _LOG_MESSAGE_BYTES])
        self.log_sent = len(log)
        self.say("value", key, self.room.values[key])


@dataclass(eq=False, slots=True)
class _Room:
    prefix: str
    size: int
    members: dict[int, _Member] = field(default_factory=dict)
    values: dict[str, bytes] = field(default_factory=dict)
    waiting: dict[str, set[_Member]] = field(default_factory=dict)
    log: bytearray = field(default_factory=bytearray)
    compressor: Any = field(default_factory=zlib.compressobj)
    is_complete: bool = False
    lost: int | None = None

    def publish(self, key: str, value: bytes) -> None:
        self.values[key] = value
        self.log += self.compressor.compress(frame(msgspec.msgpack.encode((key, value))))
        self.log += self.compressor.flush(zlib.Z_SYNC_FLUSH)
        for member in self.waiting.pop(key, ()):
            member.answer(key)


class RendezvousStore(Closing):
    """A small key-value server through which the ranks of a new process group find each other.

    The server runs in this process and listens only on `bind`. `advertise` is the host name that peers
    connect to. It defaults to `bind`, or to this host's name if `bind` is a wildcard.

    Give the attribute `address` to the peers. It has the form `host:port#token`. The token grants access, so
    only the job's members may know it.
    """

    def __init__(self, bind: str = "127.0.0.1", advertise: str | None = None, port: int = 0) -> None:
        raise_file_limit()  # Each rank of the job opens up to two connections.
        token = secrets.token_hex(_TOKEN_BYTES)
        self._rooms: dict[str, _Room] = {}
        self._members: dict[Peer, _Member] = {}
        self._testers: set[Peer] = set()
        try:
            self._server = Server(
                token.encode(), bind, port, joined=self._join, heard=self._hear, left=self._part
            )
        except OSError as error:
            raise ConfigError(f"the rendezvous store cannot listen on {bind!r}: {error}") from error
        host = advertise or (socket.gethostname() if bind in _WILDCARDS else bind)
        self.address = f"{join_address(host, self._server.port)}#{token}"
        self._server.start("ftkit-rendezvous-store")

    def close(self) -> None:
        """Stop serving. Members that are in the middle of a rendezvous at this store get an error."""
        self._server.close()

    def keep_only(self, prefixes: Container[str]) -> None:
        """Disconnect the members of every other rendezvous. A frozen member would stay connected forever."""
        for peer, member in self._members.copy().items():
            if member.room.prefix not in prefixes:
                peer.close()

    def num_keys(self) -> int:
        """Return how many values the store holds."""
        return sum(len(room.values) for room in list(self._rooms.values()))

    # -- on the server's thread ----------------------------------------------------------------------

    def _join(self, peer: Peer, hello: bytes) -> None:
        if not hello:
            self._testers.add(peer)
            return
        prefix, rank, size = msgspec.msgpack.decode(hello, type=tuple[str, int, int])
        if not 0 <= rank < size <= MOST_RANKS:
            raise ValueError(f"rank {rank} of {size} cannot join: the rank or the group size is out of range")
        room = self._rooms.setdefault(prefix, _Room(prefix, size))
        member = _Member(peer, room, rank)
        if room.size != size:
            member.say("refused", f"rank {rank} expects {size} ranks, but another expects {room.size}")
        elif rank in room.members:
            member.say("refused", f"rank {rank} has already joined")
        else:
            room.members[rank] = self._members[peer] = member
            if room.lost is not None:
                member.say("lost", room.lost)
            elif len(room.members) == size:
                room.is_complete = True
                for other in room.members.values():
                    other.say("all")

    def _hear(self, peer: Peer, body: bytes) -> None:
        if peer in self._testers:
            self._testers.remove(peer)
            addresses = msgspec.msgpack.decode(body, type=list[tuple[str, int]])
            threading.Thread(target=_connect_back, args=(peer, addresses), daemon=True).start()
            return
        member = self._members.get(peer)
        if member is None:  # The peer was refused and will shortly read the refusal.
            return
        kind, *rest = msgspec.msgpack.decode(body, type=list)
        room = member.room
        if kind == "set":
            room.publish(*msgspec.convert(rest, tuple[str, bytes]))
        elif kind == "get":
            (key,) = msgspec.convert(rest, tuple[str])
            if key in room.values:
                member.answer(key)
            else:
                room.waiting.setdefault(key, set()).add(member)
        elif kind == "missing":
            member.say("missing", [r for r in range(room.size) if r not in room.members])
        elif kind == "done":
            member.is_done = True
        else:
            raise ValueError(f"the store received the unknown message {kind!r}")

    def _part(self, peer: Peer, why: str) -> None:
        self._testers.discard(peer)
        member = self._members.pop(peer, None)
        if member is None:
            return
        room = member.room
        if not room.is_complete:  # The rank may join again.
            del room.members[member.rank]
        elif not member.is_done and room.lost is None:
            room.lost = member.rank
            for other in room.members.values():
                other.say("lost", member.rank)
        if not any(other.peer in self._members for other in room.members.values()):
            self._rooms.pop(room.prefix, None)


def _connect_back(peer: Peer, addresses: list[tuple[str, int]]) -> None:
    """Test whether this host can connect to the addresses that a client has sent.

    The reply holds the first address that fails and its error. It is None if all addresses work.
    """
    failure = None
    for host, port in addresses:
        try:
            dial(host, port, deadline=time.monotonic() + DIAL_S).close()
        except (OSError, OverflowError, UnicodeError) as error:
            failure = join_address(host, port), str(error), isinstance(error, socket.gaierror | UnicodeError)
            break
    peer.send(msgspec.msgpack.encode(failure))
