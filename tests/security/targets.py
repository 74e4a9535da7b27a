"""Wrap each parser of external input as a function of bytes that must not raise.

The errors that a parser's caller expects for invalid input are caught here. Any other exception would kill a
thread of a keeper or a trainer. The tests run these functions briefly under hypothesis, with well-formed
prefixes, and `scripts/fuzz.py` runs them under atheris for any length of time.
"""

from __future__ import annotations

import contextlib
import functools
import socket
import time
from collections.abc import Callable

import msgspec

from ftkit.core import events as ev
from ftkit.core.machine import Member
from ftkit.core.model import FRESH, Policy, Record
from ftkit.dashboard import guard
from ftkit.dashboard.job import parse as parse_job
from ftkit.errors import ConfigError
from ftkit.etcd.keys import JobKeys, decode
from ftkit.groups.link import StoreLink
from ftkit.groups.store import RendezvousStore, split_address
from ftkit.keeper.messages import StartReply
from ftkit.keeper.rank_connections import listen_for_ranks
from transport import net
from transport.errors import TransportError
from transport.source.routes import parse_range, parse_request
from transport.state.manifest import parse as parse_manifest
from transport.wire import BadHead

Target = Callable[[bytes], None]
SOON_S = 5.0


def say(sock: socket.socket, data: bytes) -> None:
    """Send only this data, and wait until the server closes the connection."""
    with contextlib.suppress(OSError):
        sock.sendall(data)
        sock.shutdown(socket.SHUT_WR)
        while sock.recv(1 << 16):
            pass


@functools.lru_cache(maxsize=1)
def _ranks() -> net.Server:
    return listen_for_ranks("127.0.0.1", 0, "token", lambda *heard: None, lambda *left: None)


def _rank() -> net.Connection:
    """Connect as a rank does, which fails if the serving thread has died."""
    return net.connect("127.0.0.1", _ranks().port, b"token", deadline=time.monotonic() + SOON_S)


def greeting(data: bytes) -> None:
    """Send the data as an unauthenticated client's handshake to the keeper's port."""
    with socket.create_connection(("127.0.0.1", _ranks().port), SOON_S) as sock:
        say(sock, data)
    _rank().close()


def rank_messages(data: bytes) -> None:
    """Parse a message from a rank to its keeper."""
    with contextlib.closing(_rank()) as connection:
        say(connection.sock, data)
    _rank().close()


@functools.lru_cache(maxsize=1)
def _store() -> RendezvousStore:
    return RendezvousStore()


def _member(room: str, size: int) -> StoreLink:
    """Join as a member does, which fails if the serving thread has died."""
    link = StoreLink(_store().address)
    link.join(room, 0, size, time.monotonic() + SOON_S)
    return link


def store_stranger(data: bytes) -> None:
    """Parse an unauthenticated client's input to the rendezvous store."""
    with socket.create_connection(split_address(_store().address), SOON_S) as sock:
        say(sock, data)
    assert "room" not in _store()._rooms, "a stranger got in"
    _member("another room", 1).close()


def store_member(data: bytes) -> None:
    """Parse a member's message to the rendezvous store."""
    with contextlib.closing(_member("room", 2)) as link:
        assert link._connection is not None
        say(link._connection.sock, data)
    _member("another room", 1).close()


def request_head(data: bytes) -> None:
    """Parse the headers of a request to the transport's server."""
    try:
        request = parse_request(data)
    except BadHead:
        return
    parse_range(request.headers.get("range", ""), 1000)


def manifest(data: bytes) -> None:
    """Read a manifest that a peer has sent."""
    with contextlib.suppress(TransportError):
        parse_manifest(data)


def dashboard_host(data: bytes) -> None:
    """Read the Host header of a request to the dashboard."""
    text = data.decode("latin-1")
    guard.Guard(("board",)).refusal([text], "", is_page=False)
    with contextlib.suppress(ConfigError):
        guard.parse_listen(text)


def etcd_value(data: bytes) -> None:
    """Parse a value written under the job's etcd prefix, and feed it to the state machine."""
    keys = JobKeys("job")
    machine = Member("a", "a1", Policy())
    machine.handle(ev.Ready(record=Record(replica_id="a", incarnation="a1")), now=0.0)
    sections: tuple[ev.Section, ...] = ("members", "tickets", "departed", "control", "abort", "epoch")
    for section in sections:
        machine.handle(ev.Listed(section), now=0.0)
    machine.handle(ev.Want(version=FRESH), now=1.0)
    decode("config", keys.config, data)
    for now, section in enumerate(sections):
        name = {"control": "drain/a", "abort": "", "epoch": ""}.get(section, "b")
        value = decode(section, keys.prefix, data)
        if value is not None:
            machine.handle(ev.Changed(section, name, value, now), now=float(now))
            machine.handle(ev.Tick(), now=now + 100.0)
    places = ("config", "epoch", "abort", *(f"{s}/b" for s in ("members", "tickets", "departed", "stats")))
    parse_job("job", {keys.prefix + place: data for place in places})


def keeper_answer(data: bytes) -> None:
    """Read the line with which a keeper answers its trainer."""
    with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
        msgspec.json.decode(data, type=StartReply)


TARGETS: dict[str, Target] = {
    fn.__name__: fn
    for fn in (
        greeting,
        rank_messages,
        store_stranger,
        store_member,
        request_head,
        manifest,
        dashboard_host,
        etcd_value,
        keeper_answer,
    )
}
