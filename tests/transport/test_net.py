"""Connections are authenticated, and input from unauthenticated clients does no harm."""

from __future__ import annotations

import contextlib
import os
import queue
import random
import socket
import struct
import threading
import time
from collections.abc import Iterator

import pytest

from tests.conftest import wait_until
from transport import net

TOKEN = b"secret"


class Echo:
    """A server that sends everything back."""

    def __init__(self, port: int = 0) -> None:
        self.ends: queue.Queue[str] = queue.Queue()
        self.hellos: queue.Queue[bytes] = queue.Queue()
        self.server = net.Server(
            TOKEN,
            "127.0.0.1",
            port,
            joined=lambda peer, hello: self.hellos.put(hello),
            heard=lambda peer, body: peer.send(body),
            left=lambda peer, why: self.ends.put(why),
        )
        self.port = self.server.port
        self.server.start("echo")

    def works(self) -> bool:
        with contextlib.closing(connect(self.port)) as connection:
            connection.send(b"hello")
            return connection.recv(time.monotonic() + 5) == b"hello"


@pytest.fixture
def echo() -> Iterator[Echo]:
    echo = Echo()
    yield echo
    echo.server.close()


def connect(port: int, token: bytes = TOKEN, hello: bytes = b"") -> net.Connection:
    return net.connect("127.0.0.1", port, token, hello=hello, deadline=time.monotonic() + 10)


def raw(port: int) -> socket.socket:
    sock = socket.create_connection(("127.0.0.1", port))
    sock.settimeout(5)
    return sock


def read_frame(sock: socket.socket) -> bytes:
    inbox = bytearray()
    while (body := net.take_frame(inbox, net.MAX_GREETING)) is None:
        inbox += sock.recv(4096)
    return body


def test_both_sides_exchange_messages_after_authentication(echo: Echo) -> None:
    assert echo.works()


def test_the_server_learns_which_client_has_joined(echo: Echo) -> None:
    connect(echo.port, hello=b"it is me").close()
    assert echo.hellos.get(timeout=5) == b"it is me"


def test_a_wrong_token_is_rejected(echo: Echo) -> None:
    with pytest.raises(net.HandshakeFailed, match="token"):
        connect(echo.port, b"guess")
    assert echo.works()


def test_a_server_that_does_not_know_the_token_learns_nothing() -> None:
    """A process that has taken over a server's port must not be mistaken for that server."""
    server = socket.create_server(("127.0.0.1", 0))

    def impostor() -> None:
        sock, _ = server.accept()
        sock.sendall(net.frame(b"0" * 32))
        answer = read_frame(sock)
        sock.sendall(net.frame(answer[32:64]))  # the caller's own proof
        sock.recv(1)
        sock.close()

    thread = threading.Thread(target=impostor)
    thread.start()
    with pytest.raises(net.HandshakeFailed, match="does not know the token"):
        connect(server.getsockname()[1])
    thread.join()
    server.close()


def test_a_proof_cannot_be_used_twice(echo: Echo) -> None:
    with raw(echo.port) as first, raw(echo.port) as second:
        nonces = read_frame(first) + b"1" * 32
        proof = net.frame(nonces[32:] + net.prove(TOKEN, "caller", nonces, b""))
        first.sendall(proof)
        assert read_frame(first) == net.prove(TOKEN, "server", nonces, b"")
        read_frame(second)
        second.sendall(proof)
        assert second.recv(10) == b""


def test_a_proof_is_valid_for_one_side_one_connection_and_one_hello() -> None:
    proofs = {
        net.prove(token, side, nonces, hello)
        for token in (b"a", b"b")
        for side in ("caller", "server")
        for nonces in (b"1" * 64, b"2" * 64)
        for hello in (b"", b"rank 0")
    }
    assert len(proofs) == 16


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xff" * 100,
        struct.pack("!I", 2**32 - 1) + b"x" * 1000,
        struct.pack("!I", 5) + b"[[[[[",
        struct.pack("!I", 4) + b"null",
        struct.pack("!I", 0),
        struct.pack("!I", 64) + b"\0" * 64,
        struct.pack("!I", 400) + b"[" * 400,
    ],
)
def test_garbage_is_rejected(echo: Echo, garbage: bytes) -> None:
    # Closing a connection with unread data resets it.
    with contextlib.suppress(ConnectionError), raw(echo.port) as sock:
        sock.sendall(garbage)
        while sock.recv(4096):
            pass
    assert echo.works()
    assert echo.hellos.qsize() == 1


def test_invalid_input_of_any_kind_does_no_harm(echo: Echo) -> None:
    chance = random.Random(7)
    for _ in range(30):
        with contextlib.suppress(OSError), raw(echo.port) as sock:
            sock.sendall(chance.randbytes(chance.randrange(200)))
    assert echo.works()


def test_a_silent_unauthenticated_client_is_disconnected_in_time(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(net, "GREETING_S", 1.0)
    with raw(echo.port) as sock:
        read_frame(sock)
        assert sock.recv(10) == b""


def test_a_slow_unauthenticated_client_is_disconnected_in_time(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The deadline applies to the whole handshake, not to each byte."""
    monkeypatch.setattr(net, "GREETING_S", 1.0)
    sock = raw(echo.port)
    begun = time.monotonic()
    with contextlib.suppress(ConnectionError):
        for byte in struct.pack("!I", 300) + b"x" * 300:
            sock.sendall(bytes([byte]))
            sock.settimeout(0.1)
            with contextlib.suppress(TimeoutError):
                if not sock.recv(4096):
                    break
    assert time.monotonic() - begun < 5.0
    sock.close()
    monkeypatch.undo()
    assert echo.works()


def test_many_unauthenticated_clients_do_not_lock_out_a_valid_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest unauthenticated connection is closed to make room."""
    monkeypatch.setattr(net, "MOST_STRANGERS", 4)
    with contextlib.closing(Echo().server) as server, contextlib.ExitStack() as stack:
        crowd = [stack.enter_context(raw(server.port)) for _ in range(20)]
        connect(server.port).close()
        for sock in crowd[:16]:
            read_frame(sock)
            assert sock.recv(10) == b""


def test_a_frame_that_is_too_long_ends_the_connection(echo: Echo) -> None:
    """Even an authenticated peer may misbehave, and must not make the server exhaust the host's memory."""
    connection = connect(echo.port)
    with pytest.raises(net.HandshakeFailed, match="longer"):
        connection.send(b"x" * (net.MAX_FRAME + 1))
    connection.sock.sendall(struct.pack("!I", net.MAX_FRAME + 1))
    assert "announced" in echo.ends.get(timeout=5)
    connection.close()


def test_a_long_message_arrives(echo: Echo) -> None:
    """A quorum of ten thousand members takes about a megabyte."""
    connection = connect(echo.port)
    text = os.urandom(4_000_000)
    connection.send(text)
    assert connection.recv() == text
    connection.close()


def test_data_received_before_the_deadline_is_kept() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        connection = net.Connection(ours)
        whole = net.frame(b"late")
        theirs.sendall(whole[:6])
        with pytest.raises(TimeoutError):
            connection.recv(time.monotonic() + 0.05)
        theirs.sendall(whole[6:])
        assert connection.recv(time.monotonic() + 5) == b"late"


def test_closing_wakes_a_waiting_thread(echo: Echo) -> None:
    connection = connect(echo.port)
    ended: queue.Queue[Exception] = queue.Queue()

    def wait() -> None:
        try:
            connection.recv()
        except OSError as error:
            ended.put(error)

    thread = threading.Thread(target=wait)
    thread.start()
    connection.close()
    assert isinstance(ended.get(timeout=5), OSError)
    thread.join()


def test_queued_messages_are_delivered_before_the_connection_closes() -> None:
    """The keeper's last message to a rank, which may be busy, must not be lost with the connection."""
    text = os.urandom(net.MAX_FRAME)

    def joined(peer: net.Peer, hello: bytes) -> None:
        peer.send(text)
        threading.Thread(target=peer.close, args=(10.0,)).start()

    with contextlib.closing(net.Server(TOKEN, "127.0.0.1", joined=joined)) as server:
        server.start("last word")
        with contextlib.closing(connect(server.port)) as connection:
            assert connection.recv() == text
            with pytest.raises(ConnectionError):
                connection.recv()


@pytest.mark.slow
def test_a_busy_process_on_this_host_is_not_disconnected() -> None:
    """A keeper with many messages to send must not consider a trainer dead because it holds the GIL."""
    text = os.urandom(net.MAX_FRAME)
    ends: list[str] = []
    with contextlib.closing(
        net.Server(
            TOKEN,
            "127.0.0.1",
            joined=lambda peer, hello: peer.send(text),
            left=lambda peer, why: ends.append(why),
            lost_s=5,
        )
    ) as server:
        server.start("much to tell")
        with contextlib.closing(connect(server.port)) as connection:
            time.sleep(7.0)
            assert not ends
            assert connection.recv() == text


def test_connecting_to_a_closed_port_fails_immediately(gone: str) -> None:
    with pytest.raises(ConnectionRefusedError):
        connect(int(gone.rpartition(":")[2]))


def test_a_closed_server_releases_its_port(echo: Echo) -> None:
    """The next keeper takes the same port."""
    before = len(os.listdir("/proc/self/fd"))
    other = Echo()
    other.server.close()
    Echo(other.port).server.close()
    wait_until(lambda: len(os.listdir("/proc/self/fd")) <= before + 1)
