"""Carry results between the ranks that have finished a training together, after they have left the job.

Nothing here waits for a peer. A result that does not arrive only costs the time to compute it again.
"""

from __future__ import annotations

import secrets
import threading
import time
import weakref
from collections import Counter
from contextlib import ExitStack, closing, suppress
from queue import SimpleQueue

import msgspec
import xxhash

from ftkit.manager import Manager, adapter_interface
from ftkit.preparation.evaluation.division import can_exchange, gather_structs, worker_of
from ftkit.preparation.evaluation.passes import MOST_BYTES
from transport import net

_LABEL_BYTES = 16
"""The length of the hash at the start of a message, which names its evaluation and its batch."""


class _Contact(msgspec.Struct, frozen=True, array_like=True):
    """Who a rank is, and where it listens."""

    worker: str
    plane: int
    host: str
    port: int
    token: bytes


def _label(key: str, position: int) -> bytes:
    return xxhash.xxh128_digest(f"{key}/{position}".encode())


class _Inbox:
    """The newest results that have arrived. Only the server's thread changes them."""

    def __init__(self) -> None:
        self.results: dict[bytes, bytes] = {}
        self._size = 0

    def add(self, _: net.Peer, message: bytes) -> None:
        label, result = message[:_LABEL_BYTES], message[_LABEL_BYTES:]
        if label not in self.results:
            self.results[label] = result
            self._size += len(result)
        while self._size > MOST_BYTES:
            self._size -= len(self.results.pop(next(iter(self.results))))


def _deliver(outbox: SimpleQueue[bytes | None], peers: list[_Contact], server: net.Server) -> None:
    """Send each message to the peers that have never failed to take one. None closes all sockets."""
    connections: dict[_Contact, net.Connection] = {}
    with closing(server), ExitStack() as opened:
        for message in iter(outbox.get, None):
            for peer in [*peers]:
                try:
                    if peer not in connections:
                        deadline = time.monotonic() + net.GREETING_S
                        connection = net.connect(peer.host, peer.port, peer.token, deadline=deadline)
                        connections[peer] = opened.enter_context(closing(connection))
                    connections[peer].send(message)
                except OSError:
                    peers.remove(peer)


class Relay:
    """Sends results to all peers, and keeps theirs. Its port and threads end when it is dropped."""

    def __init__(self, own: _Contact, contacts: list[_Contact], server: net.Server, inbox: _Inbox) -> None:
        plane = [contact for contact in contacts if contact.plane == own.plane]
        self.worker = own.worker
        self.workers = [contact.worker for contact in plane]
        self._inbox = inbox
        self._outbox: SimpleQueue[bytes | None] = SimpleQueue()
        self._counts: Counter[str] = Counter()
        arguments = self._outbox, [contact for contact in plane if contact != own], server
        server.start("ftkit-relay-in")
        threading.Thread(target=_deliver, args=arguments, name="ftkit-relay-out", daemon=True).start()
        weakref.finalize(self, self._outbox.put, None)

    def new_key(self, claim: str) -> str:
        """Name an evaluation by what must be equal on all ranks, and by how often this rank has run it."""
        self._counts[claim] += 1
        return f"{claim}/{self._counts[claim]}"

    def send(self, key: str, position: int, result: bytes) -> None:
        """Send a batch's result in the background, unless it is too large for one message."""
        if _LABEL_BYTES + len(result) <= net.MAX_FRAME:
            self._outbox.put(_label(key, position) + result)

    def get(self, key: str, position: int) -> bytes | None:
        """Return a batch's result if a peer has sent it."""
        return self._inbox.results.get(_label(key, position))


def open_relay(manager: Manager, *, by_group: bool = False) -> Relay | None:
    """Return a relay to the other ranks, or None if there are none. All call this after their last step."""
    if not can_exchange(manager):
        return None
    settings = manager.settings
    inbox = _Inbox()
    own = None
    with ExitStack() as opened:
        if manager.num_participants() * (1 if by_group else adapter_interface(manager).copies) > 1:
            with suppress(OSError):  # The host's address may have changed.
                token = secrets.token_bytes()
                server = opened.enter_context(closing(net.Server(token, settings.bind, heard=inbox.add)))
                own = _Contact(*worker_of(manager, by_group=by_group), settings.advertise, server.port, token)
        contacts = gather_structs(manager, own, _Contact)
        if own is None or not contacts:
            return None
        opened.pop_all()
    return Relay(own, contacts, server, inbox)
