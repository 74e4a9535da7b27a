"""Manage one HTTP connection from a fetching process (a joiner) to a source.

This module handles HTTP headers and timeouts, and does not know what is being fetched. A blocking call ends
early in three cases: the source sends nothing for `stall_s` seconds, the `check` callback raises, or another
thread calls `abort`. The `check` callback is called several times per second.
"""

from __future__ import annotations

import contextlib
import hmac
import secrets
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final
from urllib.parse import urlsplit

from transport import net, wire
from transport.errors import TokenRefused
from transport.source.routes import CHALLENGE, PROOF, proof_of, token_for
from transport.source.visits import FETCH

SLICE_S: Final = 0.2
"""The longest time in seconds that one socket read may block.

Between two reads, the thread checks whether it has timed out or should stop.
"""


class Lost(Exception):
    """The connection was refused, reset, or closed in the middle of a response."""

    def __init__(self, why: str, *, refused: bool = False) -> None:
        super().__init__(why)
        self.refused = refused


class Garbled(Exception):
    """The source's response is not valid HTTP or does not match the request."""


@dataclass(frozen=True, slots=True)
class Reply:
    """The status, headers and body length of a response."""

    status: int
    headers: dict[str, str]
    length: int


class Link:
    """One HTTP connection to a process that serves a state.

    The connection is opened by the first request. It belongs to one thread. Other threads may call only
    `abort`, which interrupts that thread.
    """

    def __init__(
        self,
        address: str,
        token: str,
        *,
        tls: ssl.SSLContext | None,
        stall_s: float,
        check: Callable[[], None],
        fetch: str = "",
        hides_token: bool = False,
    ) -> None:
        """Store the source's address and the settings. The first request opens the connection.

        `fetch` is an ID that is sent with every request, so that the source can tell which connections belong
        to the same fetch. With `hides_token`, the source gets a substitute for the token, and must prove in
        each successful response that it knows the token.
        """
        url = urlsplit(address)
        if url.scheme not in ("http", "https") or not url.hostname:
            raise ValueError(f"the address of a source must look like http://host:port, not {address!r}")
        self._host, self._port = url.hostname, url.port or (443 if url.scheme == "https" else 80)
        self._tls = (tls or ssl.create_default_context()) if url.scheme == "https" else None
        self._stall_s = stall_s
        self._check = check
        self._proof = partial(proof_of, token, address) if hides_token else None
        sent = token_for(token, address) if hides_token else token
        self._headers = {"Host": url.netloc.rpartition("@")[2], "Authorization": f"Bearer {sent}"}
        if fetch:
            self._headers[FETCH] = fetch
        self._sock: socket.socket | None = None
        self._is_aborted = False
        self._ahead = b""  # Body bytes that arrived together with the headers.

    @property
    def is_local(self) -> bool:
        """Return True if the source is on this host."""
        try:
            return self._sock is not None and wire.is_local(self._sock)
        except OSError:  # The connection has just closed.
            return False

    def gone(self) -> bool:
        """Return True if the connection is closed, for example because the source has exited."""
        return self._sock is None or wire.is_gone(self._sock)

    def open(self) -> None:
        """Connect to the source."""
        deadline = time.monotonic() + self._stall_s
        try:
            sock = self._sock = net.dial(self._host, self._port, deadline=deadline, check=self._go_on)
            net.set_options(sock)
            if self._tls is not None:
                sock = self._shake_hands(sock, self._tls)
            net.set_timeouts(sock, recv_s=SLICE_S, send_s=self._stall_s)
            self._go_on()
        except TimeoutError:
            self.close()
            raise wire.PeerStalled from None
        except OSError as error:
            self.close()
            self._check()
            refused = isinstance(error, ConnectionRefusedError)
            raise Lost(f"cannot connect: {error.strerror or error}", refused=refused) from error
        except BaseException:
            self.close()
            raise

    def _go_on(self) -> None:
        self._check()
        if self._is_aborted:
            raise Lost("the connection was aborted by this process")

    def _shake_hands(self, sock: socket.socket, tls: ssl.SSLContext) -> socket.socket:
        sock.settimeout(self._stall_s)
        secure = tls.wrap_socket(sock, server_hostname=self._host, do_handshake_on_connect=False)
        self._sock = secure  # Set before the handshake, so that `abort` can interrupt the handshake.
        if self._is_aborted:
            raise Lost("the connection was aborted by this process")
        secure.do_handshake()
        secure.settimeout(None)
        return secure

    def request(self, method: str, path: str, headers: dict[str, str], *, patience_s: float = 0.0) -> Reply:
        """Send a request, and return the status and headers of the response.

        The source has `stall_s` plus `patience_s` seconds to respond.
        """
        if self._sock is None:
            self.open()
        sock = self._sock
        assert sock is not None
        if self._proof is not None:
            headers = headers | {CHALLENGE: secrets.token_hex(16)}
        try:
            head = wire.format_head(f"{method} {path} HTTP/1.1", self._headers | headers)
            wire.send_all(sock, head, self._stall_s)
        except OSError as error:
            raise Lost(f"the connection broke: {error}") from error
        reply = self._read_head(method, self._stall_s + patience_s)
        if self._proof is not None and reply.status < 400:
            theirs = reply.headers.get(PROOF, "").encode()
            if not hmac.compare_digest(theirs, self._proof(headers[CHALLENGE]).encode()):
                self.close()
                raise TokenRefused("the source did not prove that it knows the token")
        return reply

    def _read_head(self, method: str, stall_s: float) -> Reply:
        data = bytearray(self._ahead)
        piece = bytearray(4096)
        deadline = time.monotonic() + stall_s  # One deadline covers all headers, which are small.
        while (end := data.find(b"\r\n\r\n")) < 0:
            if len(data) > wire.MAX_HEAD:
                raise Garbled("the headers of the source's response are too long")
            n = self._recv([memoryview(piece)], deadline, whole=False)
            data += piece[:n]
            self._check()
            if time.monotonic() >= deadline and b"\r\n\r\n" not in data:
                raise wire.PeerStalled  # The source is sending the headers too slowly.
        self._ahead = bytes(data[end + 4 :])
        try:
            first, headers = wire.parse_head(bytes(data[:end]))
            protocol, code, *_ = first.split(" ")
            length = int(headers.get("content-length", ""))
            status = int(code)
        except ValueError as error:
            raise Garbled(f"the headers of the source's response are malformed: {error}") from error
        if not protocol.startswith("HTTP/1.") or length < 0:
            raise Garbled("the headers of the source's response are malformed")
        return Reply(status, headers, 0 if method == "HEAD" else length)

    def read_body(self, reply: Reply, limit: int) -> bytes:
        """Read and return a whole response body of at most `limit` bytes."""
        if reply.length > limit:
            raise Garbled(f"the source's response has {reply.length} bytes, more than the limit of {limit}")
        body = bytearray(reply.length)
        view = memoryview(body)
        while view:
            view = view[self.read_into([view]) :]
            self._check()
        return bytes(body)

    def read_into(self, views: Sequence[memoryview]) -> int:
        """Read part of a response body into the buffers `views`, filling them in order.

        Return the number of bytes read, which is at least one. After `SLICE_S` seconds, the call may return
        with the buffers only partly filled. Raise `wire.PeerStalled` if the source stays silent, and `Lost`
        if the connection breaks.
        """
        if self._ahead:
            taken = 0
            for view in views:
                n = min(len(view), len(self._ahead) - taken)
                view[:n] = self._ahead[taken : taken + n]
                taken += n
                if taken == len(self._ahead):
                    break
            self._ahead = self._ahead[taken:]
            return taken
        return self._recv(views, time.monotonic() + self._stall_s, whole=True)

    def _recv(self, views: Sequence[memoryview], deadline: float, *, whole: bool) -> int:
        sock = self._sock
        assert sock is not None
        while True:
            try:
                n = wire.recv_views(sock, views) if whole else sock.recv_into(views[0])
            except wire.TIMED_OUT:
                self._check()
                if time.monotonic() >= deadline:
                    raise wire.PeerStalled from None
                continue
            except OSError as error:
                self._check()
                raise Lost(f"the connection broke: {error}") from error
            if n == 0:
                self._check()
                raise Lost("the source closed the connection in the middle of a response")
            return n

    def abort(self) -> None:
        """Interrupt the thread that is using this link, which then gets an error."""
        self._is_aborted = True
        sock = self._sock
        if sock is not None:
            net.shut_down(sock)

    def close(self) -> None:
        """Close the connection if it is open. The link can be used again afterwards."""
        sock = self._sock
        self._sock = None
        self._ahead = b""
        if sock is not None:
            net.shut_down(sock)
            with contextlib.suppress(OSError):
                sock.close()
