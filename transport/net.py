"""Provide the sockets, framing and authentication that ftkit's servers and clients share.

A server listens only on the address that it is given. Client and server each prove that they know the token,
with HMAC-SHA256 over fresh nonces of both sides. The token itself is never sent.

    server   nonce
    caller   nonce, proof, hello       the hello identifies the caller, and the proof covers it
    server   proof

Every message is a frame: a big-endian length of four bytes, followed by that many bytes. The server limits
unauthenticated connections ("strangers") in number, lifetime and frame size, and closes the oldest one when
there are too many. The state itself is sent over HTTP, where every request carries the token
(`source/server.py`); that server uses only the socket helpers of this module.

This module imports only the standard library, because ftkit's helper process (`ftkit.keeper`) uses it.
"""

from __future__ import annotations

import errno
import hmac
import logging
import os
import resource
import select
import selectors
import socket
import struct
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

logger = logging.getLogger(__name__)

MAX_FRAME: Final = 8 << 20
MAX_GREETING: Final = 1 << 10
MOST_STRANGERS = 8192
"""How many clients may be authenticating at once. All ranks of a job connect to one store together."""
GREETING_S = 10.0
_MOST_FILES: Final = 1 << 17
"""The limit that `raise_file_limit` aims for. Some programs loop over every possible descriptor."""
_LENGTH: Final = struct.Struct("!I")
_NONCE: Final = 32
_PROVEN: Final = _NONCE + 32
"""The length in bytes of the authentication data at the start of a client's first message.

That data is a random nonce and an HMAC. The rest of the message is the client's `hello`, which says who the
client is.
"""
_LONGEST_POLL_S = 86400.0
"""`poll` overflows beyond 24 days, which a timeout that means "never" exceeds."""
_SLICE_S: Final = 0.02
_SEND_S: Final = 10.0
"""The seconds after which a send fails if the peer accepts no data."""
BAD_MESSAGE: Final = (OSError, ArithmeticError, LookupError, RecursionError, TypeError, ValueError)
"""The exceptions that the server treats as a fault of one client.

Handling an invalid message may raise any of them. The server then closes that client's connection and keeps
running.
"""

Sock = TypeVar("Sock", bound=socket.socket)


class HandshakeFailed(ConnectionError):
    """The peer failed to prove that it knows the token, or sent an invalid frame."""


_private: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def private(sock: Sock) -> Sock:
    """Make sure that forked child processes close their copy of this socket, and return the socket.

    A child, such as a DataLoader worker, can outlive this process. Its copy would keep the connection open.
    The other side would then not notice that this process has exited.
    """
    _private.add(sock)
    return sock


def _close_in_child() -> None:
    for sock in list(_private):
        with suppress(OSError):
            sock.close()


os.register_at_fork(after_in_child=_close_in_child)


def raise_file_limit() -> None:
    """Raise this process's soft limit on open files, which is often 1,024, towards the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MOST_FILES if hard == resource.RLIM_INFINITY else min(hard, _MOST_FILES)
    if 0 <= soft < wanted:
        with suppress(OSError, ValueError):  # `accept` names the limit if it is ever reached.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def listen(host: str, port: int = 0) -> socket.socket:
    """Return a non-blocking socket that listens on `host` and `port`; port 0 picks a free port."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    both = family == socket.AF_INET6 and socket.has_dualstack_ipv6()  # `::` means all addresses
    sock = socket.create_server((host, port), family=family, backlog=8192, dualstack_ipv6=both)
    sock.setblocking(False)
    return private(sock)


def accept(listener: socket.socket) -> socket.socket | None:
    """Accept an incoming connection, and return its socket.

    The result is None if the client has already disconnected, or if this process has run out of file
    descriptors or memory.
    """
    try:
        return private(listener.accept()[0])
    except (BlockingIOError, ConnectionError):
        pass
    except OSError as error:
        # The process is out of descriptors or memory, so wait for other connections to close.
        advice = "; raise the hard limit on open files (`ulimit -Hn`)" if error.errno == errno.EMFILE else ""
        logger.warning("cannot accept a connection: %s%s", error, advice)
        time.sleep(0.05)
    return None


def dial(host: str, port: int, *, deadline: float, check: Callable[[], None] | None = None) -> socket.socket:
    """Open a TCP connection and return its socket. `deadline` is a `time.monotonic()` value.

    While waiting, call `check` regularly; it may raise to cancel the attempt. Raise OSError if the connection
    fails, and TimeoutError if the host does not respond before the deadline.
    """
    problem = OSError("the host name does not resolve to an address")
    begun = time.monotonic()
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    deadline += time.monotonic() - begun  # name resolution does not count against the deadline
    for left, (family, kind, protocol, _, address) in zip(range(len(found), 0, -1), found, strict=True):
        # leave time for the other addresses
        until = deadline - (deadline - time.monotonic()) * (left - 1) / left
        sock = private(socket.socket(family, kind, protocol))
        try:
            sock.setblocking(False)
            code = sock.connect_ex(address)
            if code in (0, errno.EINPROGRESS):
                _wait(sock, select.POLLOUT, until, check)
                code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if code:
                raise OSError(code, os.strerror(code))
        except BaseException as error:
            sock.close()
            if not isinstance(error, OSError):
                raise
            problem = error
        else:
            sock.setblocking(True)
            return sock
    raise problem


def _wait(sock: socket.socket, event: int, deadline: float, check: Callable[[], None] | None) -> None:
    poll = select.poll()
    poll.register(sock, event)
    while True:
        left = max(0.0, deadline - time.monotonic())
        if poll.poll(1000 * min(left, _LONGEST_POLL_S if check is None else _SLICE_S)):
            return
        if check is not None:
            check()
        if time.monotonic() >= deadline:
            raise TimeoutError("the peer does not answer")


def set_options(sock: socket.socket, lost_s: int = 60) -> None:
    """Configure a socket for low latency and for detecting a dead host.

    Small messages are sent at once (`TCP_NODELAY`). If a remote host stops responding, the connection fails
    within `lost_s` seconds.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sock.family == socket.AF_UNIX:
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with suppress(OSError):  # the connection has already closed
        # A local host cannot vanish, but a busy local process may read nothing for longer than `lost_s`.
        if sock.getpeername()[0] == sock.getsockname()[0]:
            return
    # USER_TIMEOUT applies while data is unacknowledged, because TCP sends no keep-alive probes then.
    limits = {"KEEPIDLE": lost_s // 5, "KEEPINTVL": lost_s // 5, "KEEPCNT": 4, "USER_TIMEOUT": lost_s * 1000}
    for name, value in limits.items():
        if hasattr(socket, f"TCP_{name}"):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, f"TCP_{name}"), value)


def set_timeouts(sock: socket.socket, *, recv_s: float | None = None, send_s: float | None = None) -> None:
    """Set the kernel's receive and send timeouts of a blocking socket."""
    for option, seconds in ((socket.SO_RCVTIMEO, recv_s), (socket.SO_SNDTIMEO, send_s)):
        if seconds is not None:
            limit = struct.pack("@ll", *divmod(max(1, int(seconds * 1e6)), 1_000_000))
            sock.setsockopt(socket.SOL_SOCKET, option, limit)


def shut_down(sock: socket.socket) -> None:
    """Shut a socket down. Any thread that is blocked on the socket then gets an error or EOF."""
    with suppress(OSError):
        # Bypass any TLS layer, which two threads must not use at once.
        socket.socket.shutdown(sock, socket.SHUT_RDWR)


def frame(body: bytes) -> bytes:
    """Prepare a message for sending, by putting its length in front of it.

    TCP has no message boundaries. The length tells the receiver where the message ends.
    """
    if len(body) > MAX_FRAME:
        raise HandshakeFailed(f"a message of {len(body)} bytes is longer than the limit of {MAX_FRAME} bytes")
    return _LENGTH.pack(len(body)) + body


def take_frame(inbox: bytearray, limit: int) -> bytes | None:
    """Remove the first message from `inbox`, the buffer of received bytes, and return the message.

    The result is None if the message has not fully arrived. Raise `HandshakeFailed` if it is longer than
    `limit` bytes.
    """
    if len(inbox) < _LENGTH.size:
        return None
    (length,) = _LENGTH.unpack_from(inbox)
    if length > limit:
        raise HandshakeFailed(
            f"the peer announced a message of {length} bytes, but the limit is {limit} bytes"
        )
    end = _LENGTH.size + length
    if len(inbox) < end:
        return None
    body = bytes(inbox[_LENGTH.size : end])
    del inbox[:end]
    return body


def prove(token: bytes, side: str, nonces: bytes, hello: bytes) -> bytes:
    """Compute the HMAC that proves knowledge of the shared secret `token`, without revealing it.

    `side` says whether the client or the server gives the proof. The HMAC also covers this connection's
    random `nonces` and the client's `hello` message. A recorded proof is therefore useless on another
    connection.
    """
    # Including the side prevents a peer from reflecting a proof.
    return hmac.digest(token, f"ftkit 2|{side}|".encode() + nonces + hello, "sha256")


class Connection:
    """The client's end of a connection to a `Server`.

    Several threads may send at once, and any thread may shut the connection down. Only one thread may call
    `recv`.
    """

    def __init__(self, sock: socket.socket) -> None:
        """Wrap a socket that is already connected. Use `connect` to open a new connection."""
        self.sock = sock
        self._inbox = bytearray()
        self._sending = threading.Lock()
        set_timeouts(sock, send_s=_SEND_S)

    def authenticate(
        self, token: bytes, *, deadline: float, hello: bytes = b"", check: Callable[[], None] | None = None
    ) -> None:
        """Check that both sides know the shared secret `token`, or raise OSError; see `connect`."""
        nonces = self.recv(deadline, check) + os.urandom(_NONCE)
        self.send(nonces[-_NONCE:] + prove(token, "caller", nonces, hello) + hello)
        try:
            proof = self.recv(deadline, check)
        except ConnectionError:
            raise HandshakeFailed(
                "the server closed the connection: its token differs, or it has just exited"
            ) from None
        if not hmac.compare_digest(proof, prove(token, "server", nonces, hello)):
            raise HandshakeFailed("the server does not know the token")

    def send(self, body: bytes) -> None:
        """Send a message; if that fails, shut the connection down and raise OSError."""
        whole = frame(body)
        try:
            with self._sending:
                self.sock.sendall(whole)
        except OSError:  # a partial frame may have been sent, so the stream is unusable
            shut_down(self.sock)
            raise

    def recv(self, deadline: float | None = None, check: Callable[[], None] | None = None) -> bytes:
        """Wait for the next message, and return it.

        At the deadline, raise TimeoutError. A partly received message is kept for the next call. If the
        connection closes, raise another OSError.
        """
        while (body := take_frame(self._inbox, MAX_FRAME)) is None:
            try:
                if deadline is not None:
                    _wait(self.sock, select.POLLIN, deadline, check)
                data = self.sock.recv(1 << 18)
            except ValueError:
                raise ConnectionError("the connection is closed") from None
            if not data:
                raise ConnectionError("the other side closed the connection")
            self._inbox += data
        return body

    def close(self) -> None:
        """Close the connection; a thread that waits for a message gets an error."""
        shut_down(self.sock)
        self.sock.close()


def connect(
    host: str,
    port: int,
    token: bytes,
    *,
    deadline: float,
    hello: bytes = b"",
    check: Callable[[], None] | None = None,
    lost_s: int = 60,
) -> Connection:
    """Connect to a `Server`, and check that both sides know the shared secret `token`.

    `hello` tells the server who this client is. See `dial` for `deadline` and `check`, and `set_options` for
    `lost_s`.
    """
    connection = Connection(dial(host, port, deadline=deadline, check=check))
    try:
        set_options(connection.sock, lost_s)
        connection.authenticate(token, deadline=deadline, hello=hello, check=check)
    except BaseException:
        connection.close()
        raise
    return connection


class Peer:
    """A client that has connected to a `Server`."""

    def __init__(self, server: Server, sock: socket.socket, until: float) -> None:
        """Create the server's record of a client that has just connected.

        The client must authenticate before `until`, which is a `time.monotonic()` value.
        """
        self.sock = sock
        self.until = until
        self.nonce = os.urandom(_NONCE)
        self.limit = MAX_GREETING
        self.inbox = bytearray()
        self.outbox = bytearray()
        self._server = server
        self.token = b""
        """The token that the client has proved to know."""

    def send(self, body: bytes) -> None:
        """Queue a message for this client, without blocking.

        Any thread may call this method. The message is dropped if the connection has closed.
        """
        with self._server.lock:
            self.outbox += frame(body)
            self._server.flush(self)

    def close(self, timeout_s: float = 0.0) -> None:
        """Shut the connection down once the queued messages are sent.

        The wait for those messages lasts at most `timeout_s` seconds. Any thread may call this method.
        """
        with self._server.lock:
            self._server.lock.wait_for(lambda: not self.outbox, timeout_s)
        shut_down(self.sock)


def _ignore(peer: Peer, what: object) -> None:
    pass


class Server:
    """A message server that accepts only clients that know its token.

    Either call `start` to run the server on a background thread, or call `turn` repeatedly to run it on the
    calling thread. The server invokes three callbacks on the thread that runs it:

    * `joined(peer, hello)` when a client has authenticated, with the client's identification message.
    * `heard(peer, message)` for each message from a client.
    * `left(peer, reason)` when a client's connection has closed.

    If `joined` or `heard` raises one of the exceptions in `BAD_MESSAGE`, the server closes that connection.
    """

    def __init__(
        self,
        token: bytes,
        host: str,
        port: int = 0,
        *,
        joined: Callable[[Peer, bytes], None] = _ignore,
        heard: Callable[[Peer, bytes], None] = _ignore,
        left: Callable[[Peer, str], None] = _ignore,
        lost_s: int = 60,
        other_tokens: tuple[bytes, ...] = (),
    ) -> None:
        """Listen on `host` and `port`, or raise OSError.

        A connection fails within `lost_s` seconds if the client's host stops responding. A client may know
        one of `other_tokens` instead of `token`.
        """
        self._tokens = (token, *other_tokens)
        self._joined = joined
        self._heard = heard
        self._left = left
        self._lost_s = lost_s
        self._listener = listen(host, port)
        self.port = int(self._listener.getsockname()[1])
        self.lock = threading.Condition()
        """The lock that protects the clients' sockets and their queues of outgoing data.

        It is a condition variable. Waiting threads are woken when a queue becomes empty.
        """
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._strangers: dict[Peer, None] = {}
        """The clients that have connected but have not authenticated yet, oldest first.

        The oldest one is disconnected when there are too many.
        """
        self._thread: threading.Thread | None = None
        self._closed = False

    def start(self, name: str) -> None:
        """Run the server on a background thread called `name` until `close` is called."""
        self._thread = threading.Thread(target=self._serve, name=name, daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening, and close all connections."""
        if self._closed:
            return
        self._closed = True
        shut_down(self._listener)  # wakes the thread
        if self._thread is None:
            self._release()
        else:
            self._thread.join(5.0)

    def turn(self, timeout_s: float | None) -> None:
        """Run one iteration of the server's event loop.

        Wait up to `timeout_s` seconds for network activity. Then handle new connections and all sockets that
        are ready.
        """
        for key, events in self._selector.select(timeout_s):
            if key.data is not None:
                self._attend(key.data, events)
            elif not self._closed:
                self._accept()
        while self._strangers and (oldest := next(iter(self._strangers))).until <= time.monotonic():
            self._hang_up(oldest, "the client did not authenticate in time")

    def take(self, peer: Peer) -> socket.socket:
        """Remove a client from the server, and return its open socket for the caller to use."""
        with self.lock:
            self._selector.unregister(peer.sock)
        return peer.sock

    def flush(self, peer: Peer) -> None:
        """Send as much of a peer's queued data as possible without blocking. The caller must hold `lock`."""
        if peer.sock.fileno() < 0:
            return
        try:
            while peer.outbox:
                del peer.outbox[: peer.sock.send(peer.outbox)]
        except BlockingIOError:
            pass
        except OSError:
            peer.outbox.clear()  # the next read reports that the connection has closed
        if not peer.outbox:
            self.lock.notify_all()
        events = selectors.EVENT_READ | (selectors.EVENT_WRITE if peer.outbox else 0)
        self._selector.modify(peer.sock, events, peer)

    def _serve(self) -> None:
        try:
            while not self._closed:
                self.turn(1.0 if self._strangers else None)
        finally:
            self._release()

    def _release(self) -> None:
        with self.lock:
            for key in self._selector.get_map().values():
                (self._listener if key.data is None else key.data.sock).close()
            self._selector.close()

    def _accept(self) -> None:
        sock = accept(self._listener)
        if sock is None:
            return
        sock.setblocking(False)
        with suppress(OSError):  # the next read reports a connection that has already closed
            set_options(sock, self._lost_s)
        if len(self._strangers) >= min(MOST_STRANGERS, os.sysconf("SC_OPEN_MAX") // 2):
            self._hang_up(next(iter(self._strangers)), "too many unauthenticated connections")
        peer = Peer(self, sock, time.monotonic() + GREETING_S)
        self._strangers[peer] = None
        self._selector.register(sock, selectors.EVENT_READ, peer)
        peer.send(peer.nonce)

    def _attend(self, peer: Peer, events: int) -> None:
        if peer.sock.fileno() < 0:  # the server has just closed this connection
            return
        try:
            if events & selectors.EVENT_WRITE:
                with self.lock:
                    self.flush(peer)
            if events & selectors.EVENT_READ:
                data = peer.sock.recv(1 << 18)
                if not data:
                    raise ConnectionError("the other side closed the connection")
                peer.inbox += data
                while (body := take_frame(peer.inbox, peer.limit)) is not None:
                    handle = self._greet if peer in self._strangers else self._heard
                    handle(peer, body)
        except BlockingIOError:
            pass
        except BAD_MESSAGE as error:
            # A client that closes without sending anything has only tested whether the port is reachable.
            is_probe = isinstance(error, ConnectionError) and not (
                isinstance(error, HandshakeFailed) or peer.inbox
            )
            self._hang_up(peer, str(error), logging.DEBUG if is_probe else logging.INFO)

    def _greet(self, peer: Peer, body: bytes) -> None:
        nonces = peer.nonce + body[:_NONCE]
        hello = body[_PROVEN:]
        for token in self._tokens:
            if hmac.compare_digest(body[_NONCE:_PROVEN], prove(token, "caller", nonces, hello)):
                break
        else:
            raise HandshakeFailed("the client's token is wrong")
        del self._strangers[peer]
        peer.limit = MAX_FRAME
        peer.token = token
        peer.send(prove(token, "server", nonces, hello))
        self._joined(peer, hello)

    def _hang_up(self, peer: Peer, why: str, level: int = logging.INFO) -> None:
        with self.lock:
            self._selector.unregister(peer.sock)
            peer.sock.close()
            peer.outbox.clear()
            self.lock.notify_all()
        if peer in self._strangers:
            del self._strangers[peer]
            logger.log(level, "rejected a connection: %s", why)
        else:
            self._left(peer, why)
