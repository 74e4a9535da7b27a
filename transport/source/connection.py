"""Serve one connection: read requests and send responses, within size and time limits.

Data is sent in small pieces, each within a few milliseconds. A caller that wants to modify the published
tensors therefore waits only for the current piece, not for a slow client's whole download. A client on the
same host receives the memory addresses of the data and reads the data directly. `routes.py` decides the
content of each response.
"""

from __future__ import annotations

import logging
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final

from transport import near, net, wire
from transport.source.memory import Memory, Withdrawn
from transport.source.publication import Content, Publication, Publications
from transport.source.routes import (
    CHALLENGE,
    PROOF,
    REASONS,
    Request,
    Response,
    authorized,
    error,
    parse_request,
    respond,
)
from transport.source.visits import FETCH, HAVE
from transport.state.dense import read_dense
from transport.threadpool import Task

logger = logging.getLogger(__name__)

PIECE: Final = 8 << 20
LIVE_S: Final = 0.004
"""How many seconds one socket send may block while it reads from the published tensors.

The tensors must not change during a send, so `withdraw` waits for the send to end. A slow client usually
delays `withdraw` by this time, and at most by twice this time.
"""
_NOTHING: Final = Request("", "", {}, {})
_SMALL_ROUTES: Final = ("hashes", "probes", "pieces", "sums", "sent", "answer")
"""The routes that are served beyond the limit, because the downloads within the limit may wait for them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The connection limit and the timeouts of the HTTP server that serves a state."""

    connections: int = 256
    head_s: float = 5.0
    """The number of seconds that a client has to send the headers of a request.

    For the first request, the time starts when the client connects. For later requests, it starts at the
    request's first byte.
    """
    idle_s: float = 60.0
    """The seconds that a connection may be idle between two requests."""
    stall_s: float = 10.0
    """The seconds that a client may go without reading any byte of a response."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """The settings and state that all connections of one server share."""

    board: Publications
    token: Callable[[], str]
    limits: Limits
    tls: ssl.SSLContext | None
    same_host: bool
    """Whether clients on the same host may read this process's memory directly."""
    substitute: Callable[[], str] = str
    """A function that returns a second token that is accepted, or an empty string."""
    prove: Callable[[str], str] = lambda challenge: ""
    """A function that returns this source's answer to a client's challenge."""


class ServedConnection:
    """An accepted connection. Call `run` on a separate thread to serve it."""

    def __init__(self, service: Service, sock: socket.socket) -> None:
        self.sock = sock
        self.since = time.monotonic()
        self.authorized = False
        self.evicted = False
        """Whether this connection is beyond the server's limit."""
        self._service = service
        self._stopping = False
        self._buffer = bytearray()
        self.span = (0, 0)
        """The byte range of the state's data that the current response has not sent yet."""
        self._visited: Publication | None = None
        self._local = False
        self.task: Task | None = None
        """The task that executes `run`, once it has started."""

    def abort(self) -> None:
        """Abort the connection immediately. Any thread may call this method."""
        net.shut_down(self.sock)

    def evict(self) -> None:
        """Stop waiting for a request, and tell the client to retry. Any thread may call this method."""
        self.evicted = self._stopping = True
        with suppress(OSError):
            socket.socket.shutdown(self.sock, socket.SHUT_RD)

    def stop(self) -> None:
        """Abort the connection immediately and answer no more requests. Any thread may call this method."""
        self._stopping = True
        self.abort()

    def run(self) -> None:
        """Answer requests until the connection closes."""
        service = self._service
        try:
            self.sock.setblocking(True)
            net.set_options(self.sock)
            net.set_timeouts(self.sock, send_s=LIVE_S)
            self._local = wire.is_local(self.sock)
            if self._local:
                wire.set_local_options(self.sock)
            if service.tls is not None:
                self.sock.settimeout(service.limits.head_s)
                secure = service.tls.wrap_socket(self.sock, server_side=True, do_handshake_on_connect=False)
                self.sock = net.private(secure)
                secure.do_handshake()
                secure.settimeout(None)
            while self._serve_one():
                pass
        except (OSError, wire.PeerStalled, ValueError) as err:
            logger.debug("a client connection closed: %r", err)
        except Exception:
            logger.exception("the state server failed to answer a request")
        finally:
            self._visit(None, _NOTHING)
            net.shut_down(self.sock)
            self.sock.close()

    def _serve_one(self) -> bool:
        service = self._service
        try:
            head = self._read_head()
            request = _NOTHING if head is None else parse_request(head)
        except wire.BadHead as err:
            status = 431 if isinstance(err, wire.HeadTooLong) else 400
            self._send(error(status, str(err), close=True), _NOTHING)
            return False
        is_small = request.path.rpartition("/")[2] in _SMALL_ROUTES or "digest" in request.query
        if self.evicted and not is_small:
            busy = error(503, "the server is busy; try again", close=True)
            busy.headers["Retry-After"] = "1"
            self._send(busy, request)
            return False
        if head is None:
            return False
        try:
            substitute = service.substitute()
            token = substitute if authorized(request, substitute) else service.token()
            response = respond(request, token, service.board)
            if response.status != 401:
                self.authorized = True
                if CHALLENGE in request.headers:
                    response.headers[PROOF] = service.prove(request.headers[CHALLENGE])
            if not request.keep_alive:
                response.close = True
            self._visit(response.asked, request)
            if response.content is not None and not response.content.has(response.start, response.end):
                raise Withdrawn
            try:
                self._send(response, request)
            finally:
                response.afterwards(self.gone)
        except Withdrawn:
            response = error(404, "nothing is published", latest=None)
            self._send(response, request)
        return not response.close and not self._stopping

    def _read_head(self) -> bytes | None:
        """Read the next request's headers; return None if the client disconnected or timed out."""
        limits = self._service.limits
        begun = bool(self._buffer) or not self.authorized
        deadline = time.monotonic() + (limits.head_s if begun else limits.idle_s)
        while (end := self._buffer.find(b"\r\n\r\n")) < 0:
            if len(self._buffer) > wire.MAX_HEAD:
                raise wire.HeadTooLong("the headers of the request are too long")
            left = deadline - time.monotonic()
            if left <= 0:
                return None
            net.set_timeouts(self.sock, recv_s=left)
            try:
                data = self.sock.recv(4096)
            except wire.TIMED_OUT:
                return None
            if not data:
                return None
            if not begun:
                begun = True
                deadline = time.monotonic() + limits.head_s
            self._buffer += data
        head = bytes(self._buffer[:end])
        del self._buffer[: end + 4]
        return head

    def _send(self, response: Response, request: Request) -> None:
        """Send the headers and `response.body`, followed by the requested bytes of the state, if any."""
        stall_s = self._service.limits.stall_s
        content = response.content
        if content is None or response.start == response.end or request.method == "HEAD":
            body = b"" if request.method == "HEAD" else response.body
            wire.send_all(self.sock, _head(response, response.content_length) + body, stall_s)
            return
        with content.memory.answering():
            at = response.start
            self.span = (at, response.end)
            try:
                if response.converted is not None:
                    self._send_converted(response, content, *response.converted)
                    return
                if self._hand_over(response, request, content):
                    return
                wire.send_all(self.sock, _head(response, response.content_length) + response.body, stall_s)
                while at < response.end:
                    with content.memory.reading(self.abort) as memory:
                        n = self._send_some(content, memory, at, response.end)
                    if not n:
                        wire.wait_writable(self.sock, stall_s)
                    at += n
                    self.span = (at, response.end)
            except Withdrawn as err:
                raise ConnectionAbortedError("the state was withdrawn in the middle of a response") from err
            finally:
                self.span = (0, 0)

    def _send_converted(self, response: Response, content: Content, start: int, end: int) -> None:
        """Send part of the state as it would appear in a safetensors file.

        This method is needed when the file's bytes differ from the bytes in memory, as with tied or
        transposed tensors. The data is copied and converted in small pieces.
        """

        def read(low: int, high: int) -> Iterator[memoryview]:
            for at in range(low, high, PIECE):
                piece = bytearray()
                with content.memory.reading(self.abort) as memory:
                    for view in memory.views(at, min(high, at + PIECE)):
                        piece += view
                yield memoryview(piece)

        stall_s = self._service.limits.stall_s
        wire.send_all(self.sock, _head(response, response.content_length) + response.body, stall_s)
        for view in read_dense(content.manifest, read, start, end):
            wire.send_all(self.sock, view, stall_s)

    def _hand_over(self, response: Response, request: Request, content: Content) -> bool:
        """Let a client on the same host read the data directly from this process's memory.

        Send the memory addresses, and wait until the client reports that it has finished reading. Return
        False if direct reading is not possible.
        """
        if near.MEMORY not in request.headers or not (self._local and self._service.same_host):
            return False
        if request.headers.get("host", "").rpartition(":")[2] != str(self.sock.getsockname()[1]):
            return False  # The client connected to a different port, so there is a proxy in between.
        with content.memory.reading(self.abort) as memory:
            direct = memory.direct or memory
            views = list(content.views(direct, *self.span)) if direct.on_cpu else []  # They keep the memory.
            place = near.place_of(views) if views else None
            if place is None or response.body:
                return False
            response.headers[near.MEMORY] = "1"
            wire.send_all(self.sock, _head(response, len(place)) + place, self._service.limits.stall_s)
            net.set_timeouts(self.sock, recv_s=self._service.limits.stall_s)
            if self.sock.recv(len(near.DONE), socket.MSG_WAITALL) != near.DONE:
                raise ConnectionAbortedError("the joiner closed the connection")
        return True

    def _send_some(self, content: Content, memory: Memory, start: int, end: int) -> int:
        """Send as much as the client accepts within a few milliseconds, and return the number of bytes."""
        if (direct := memory.direct or memory).on_cpu and self._service.tls is None:
            views = content.views(direct, start, min(end, start + PIECE))
            return wire.send_some(self.sock, list(islice(views, wire.IOV)))
        at = start
        for view in content.views(memory, start, end):
            for low in range(0, len(view), PIECE):
                wire.send_all(self.sock, view[low : low + PIECE], self._service.limits.stall_s)
                at += len(view[low : low + PIECE])
                if memory.leaving:
                    return at - start
        return at - start

    def _visit(self, publication: Publication | None, request: Request) -> None:
        if publication is not self._visited and self._visited is not None:
            self._visited.visits.leave(self)
        self._visited = publication
        if publication is not None:
            publication.visits.see(self, request.headers.get(FETCH, ""), request.headers.get(HAVE, ""))

    def gone(self) -> bool:
        """Return True if the client has closed the connection."""
        return wire.is_gone(self.sock)


def _head(response: Response, length: int) -> bytes:
    headers = {**response.headers, "Content-Length": str(length)}
    if response.close:
        headers["Connection"] = "close"
    if response.status == 401:
        headers["WWW-Authenticate"] = "Bearer"
    return wire.format_head(f"HTTP/1.1 {response.status} {REASONS[response.status]}", headers)
