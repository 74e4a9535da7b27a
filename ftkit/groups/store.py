"""Host the store at which the members of a quorum meet.

Each rendezvous has a room, named by its prefix. The store tells all members when the last one has come,
keeps what they publish, tells those that are left when one breaks off, and forgets the room when the last
has gone. It is not torch's TCPStore, because that one looks up the name of every caller in the DNS: with a
slow or absent DNS server each connection costs seconds. Knows nothing of torch, gloo or etcd.

Only who knows the store's token may join (`transport.net`); it is part of the address, which members read in
etcd. A member says hello with its place, `prefix rank size`. All messages are msgpack lists, whose first item
says what they are. From a member: `set key value`, `get key`, `missing`, `done`. To it: `all`, `value key
value`, `missing ranks`, `lost rank`, `refused why`.
"""

from __future__ import annotations

import secrets
import socket
from dataclasses import dataclass, field
from typing import Any

import msgspec

from ftkit.errors import ConfigError
from transport.net import Peer, Server

MOST_RANKS = 1 << 20
_WILDCARDS = ("", "0.0.0.0", "::")
_TOKEN_BYTES = 16


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port`, with or without a token; raise ConfigError when it is neither."""
    address = without_token(address)
    host, _, port = address.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not host or not port.isdigit() or not 0 < int(port) < 65536:
        raise ConfigError(f"{address!r} is no store address; it should read host:port")
    return host, int(port)


def without_token(address: str) -> str:
    """Return an address without the store's token: for messages, which others may read."""
    return address.partition("#")[0]


def join_address(host: str, port: int) -> str:
    """Write `host:port`, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@dataclass(eq=False, slots=True)
class _Member:
    peer: Peer
    room: _Room
    rank: int
    is_done: bool = False
    wanted: set[str] = field(default_factory=set)

    def say(self, *message: Any) -> None:
        self.peer.send(msgspec.msgpack.encode(message))


@dataclass(eq=False, slots=True)
class _Room:
    prefix: str
    size: int
    members: dict[int, _Member] = field(default_factory=dict)
    values: dict[str, bytes] = field(default_factory=dict)
    is_complete: bool = False
    lost: int | None = None


class RendezvousStore:
    """Host a store in this process for as long as it lives, listening on `bind` only.

    `advertise` is the host that the others use; by default `bind` itself, or this machine's name when
    `bind` is a wildcard. `address` is what they are told, `host:port#token`: a secret of the job's members.
    """

    def __init__(self, bind: str = "127.0.0.1", advertise: str | None = None) -> None:
        token = secrets.token_hex(_TOKEN_BYTES)
        self._rooms: dict[str, _Room] = {}
        self._members: dict[Peer, _Member] = {}
        try:
            self._server = Server(token.encode(), bind, joined=self._join, heard=self._hear, left=self._part)
        except OSError as error:
            raise ConfigError(f"the rendezvous store cannot listen on {bind!r}: {error}") from error
        host = advertise or (socket.gethostname() if bind in _WILDCARDS else bind)
        self.address = f"{join_address(host, self._server.port)}#{token}"
        self._server.start("ftkit-rendezvous-store")

    def close(self) -> None:
        """Stop serving; members that are in the middle of a rendezvous here get an error."""
        self._server.close()

    def num_keys(self) -> int:
        """Return how many values the store holds."""
        return sum(len(room.values) for room in list(self._rooms.values()))

    def __enter__(self) -> RendezvousStore:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    # -- on the server's thread ----------------------------------------------------------------------

    def _join(self, peer: Peer, hello: bytes) -> None:
        prefix, rank, size = msgspec.msgpack.decode(hello, type=tuple[str, int, int])
        if not 0 <= rank < size <= MOST_RANKS:
            raise ValueError(f"rank {rank} of {size} cannot join")
        room = self._rooms.setdefault(prefix, _Room(prefix, size))
        member = _Member(peer, room, rank)
        if room.size != size:
            member.say("refused", f"rank {rank} expects {size} ranks, but another expects {room.size}")
        elif rank in room.members:
            member.say("refused", f"there is a rank {rank} here already")
        else:
            room.members[rank] = self._members[peer] = member
            if room.lost is not None:
                member.say("lost", room.lost)
            elif len(room.members) == size:
                room.is_complete = True
                for other in room.members.values():
                    other.say("all")

    def _hear(self, peer: Peer, body: bytes) -> None:
        member = self._members.get(peer)
        if member is None:  # it was refused, as it will read in a moment
            return
        kind, *rest = msgspec.msgpack.decode(body, type=list)
        room = member.room
        if kind == "set":
            key, value = msgspec.convert(rest, tuple[str, bytes])
            room.values[key] = value
            for other in room.members.values():
                if key in other.wanted:
                    other.wanted.discard(key)
                    other.say("value", key, value)
        elif kind == "get":
            (key,) = msgspec.convert(rest, tuple[str])
            if key in room.values:
                member.say("value", key, room.values[key])
            else:
                member.wanted.add(key)
        elif kind == "missing":
            member.say("missing", [r for r in range(room.size) if r not in room.members])
        elif kind == "done":
            member.is_done = True
        else:
            raise ValueError(f"an unknown message {kind!r}")

    def _part(self, peer: Peer, why: str) -> None:
        member = self._members.pop(peer, None)
        if member is None:
            return
        room = member.room
        if not room.is_complete:  # it may come again
            del room.members[member.rank]
        elif not member.is_done and room.lost is None:
            room.lost = member.rank
            for other in room.members.values():
                other.say("lost", member.rank)
        if not any(other.peer in self._members for other in room.members.values()):
            self._rooms.pop(room.prefix, None)
