"""The proxy applies each network condition correctly, to existing connections and to new ones."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Iterator

import pytest

from ftkit.errors import EtcdUnavailable
from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from ftkit.etcd.ports import free_port
from ftkit.lab.faults.proxy import Proxy, Weather


class Echo:
    """A server that sends back what it gets."""

    def __init__(self) -> None:
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.sockets: list[socket.socket] = []
        self.threads = [threading.Thread(target=self.accept)]
        self.threads[0].start()

    def accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                self.sockets.append(self.listener.accept()[0])
                self.threads.append(threading.Thread(target=self.answer, args=(self.sockets[-1],)))
                self.threads[-1].start()

    def answer(self, sock: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := sock.recv(65536):
                sock.sendall(data)
            sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for sock in (self.listener, *self.sockets):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in self.threads:
            thread.join()
        for sock in (self.listener, *self.sockets):
            sock.close()


@pytest.fixture
def proxy() -> Iterator[Proxy]:
    with contextlib.closing(Echo()) as echo, Proxy(echo.address, seed=3) as made:
        yield made


@contextlib.contextmanager
def client(proxy: Proxy) -> Iterator[socket.socket]:
    with socket.create_connection((proxy.host, proxy.port), timeout=20) as sock:
        yield sock


def get(sock: socket.socket, size: int) -> bytes:
    """Read `size` bytes, or fewer if the connection closes first."""
    data = b""
    while len(data) < size and (more := sock.recv(65536)):
        data += more
    return data


def test_the_proxy_disables_nagles_algorithm_on_both_sockets(proxy: Proxy) -> None:
    """Without TCP_NODELAY, the second of two small responses would get an unrequested 40 ms delay."""
    with client(proxy) as sock:
        sock.sendall(b"hello")
        assert get(sock, 5) == b"hello"
        sockets = [writer.get_extra_info("socket") for writer in proxy._writers]
        assert len(sockets) == 2, "towards the client and towards the target"
        assert all(s.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY) for s in sockets)


def test_without_faults_all_data_is_forwarded(proxy: Proxy) -> None:
    sent = bytes(range(256)) * 4096
    with client(proxy) as one, client(proxy) as two:
        sender = threading.Thread(target=one.sendall, args=(sent,))
        sender.start()
        two.sendall(b"hello")
        assert get(two, 5) == b"hello"
        assert get(one, len(sent)) == sent
        sender.join()
        one.shutdown(socket.SHUT_WR)
        assert one.recv(1) == b""
    assert proxy.num_connections == 2
    assert proxy.num_bytes == 2 * (len(sent) + 5)


def test_a_delay_applies_in_both_directions_and_does_not_accumulate(proxy: Proxy) -> None:
    with client(proxy) as sock:
        proxy.set(Weather(delay_s=0.2))
        begun = time.monotonic()
        for _ in range(40):
            sock.sendall(b"x")
            time.sleep(0.01)  # Send the bytes as separate chunks.
        assert get(sock, 40) == b"x" * 40
        assert 0.4 <= time.monotonic() - begun < 10.0, "added up it would be 16 s"


def test_a_throttle_limits_the_rate(proxy: Proxy) -> None:
    with client(proxy) as sock:
        proxy.set(Weather(bytes_per_s=20_000.0))
        begun = time.monotonic()
        sock.sendall(b"x" * 10_000)
        assert len(get(sock, 10_000)) == 10_000
        assert time.monotonic() - begun >= 0.45


def test_a_stall_keeps_connections_open_and_loses_no_data(proxy: Proxy) -> None:
    with client(proxy) as old:
        old.sendall(b"1")
        assert get(old, 1) == b"1"
        proxy.set(Weather(silent=True))
        with client(proxy) as new:
            for sock in (old, new):
                sock.sendall(b"2")
                sock.settimeout(0.2)
                with pytest.raises(TimeoutError):
                    sock.recv(1)
            proxy.clear()
            for sock in (old, new):
                sock.settimeout(20)
                assert get(sock, 1) == b"2"


def test_connections_are_reset_and_new_ones_are_accepted(proxy: Proxy) -> None:
    with client(proxy) as sock:
        sock.sendall(b"1")
        assert get(sock, 1) == b"1"
        assert proxy.reset() == 1
        with pytest.raises(ConnectionResetError):
            sock.recv(1)
    with client(proxy) as sock:
        sock.sendall(b"1")
        assert get(sock, 1) == b"1"


def test_a_response_is_truncated_at_the_requested_byte(proxy: Proxy) -> None:
    with client(proxy) as sock:
        proxy.set(Weather(truncate_after=700))
        sock.sendall(b"x" * 1000)
        assert get(sock, 1000) == b"x" * 700
        assert sock.recv(1) == b""
    with client(proxy) as sock:
        proxy.set(Weather(reset_after=0))
        sock.sendall(b"x")
        with pytest.raises(ConnectionResetError):
            sock.recv(1)


def test_one_bit_of_one_byte_is_flipped_per_connection_and_change(proxy: Proxy) -> None:
    sent = b"\0" * 1000
    with client(proxy) as sock:
        for at in (0, 512, 999):
            proxy.set(Weather(flip_after=at))
            sock.sendall(sent)
            got = get(sock, 1000)
            assert [i for i, byte in enumerate(got) if byte] == [at]
            assert got[at].bit_count() == 1


def test_the_proxy_closes_the_connection_if_its_target_is_unreachable() -> None:
    port = free_port()
    with Proxy(f"127.0.0.1:{port}") as proxy, client(proxy) as sock, contextlib.suppress(ConnectionError):
        assert sock.recv(1) == b""
    with pytest.raises(ValueError, match="host:port"):
        Proxy("nowhere")


@pytest.mark.parametrize("kind", ["net-delay", "net-throttle", "net-reset", "net-truncate", "net-silent"])
@pytest.mark.slow
def test_network_faults_on_the_link_to_etcd_are_injected_and_undone(
    etcd_server: EtcdServer, job: str, kind: str
) -> None:
    fails = kind in ("net-truncate", "net-silent")
    timeout_s = 1.0 if fails else 30.0
    with (
        Proxy(etcd_server.url) as network,
        Etcd(EtcdSettings(endpoints=network.urls, timeout_s=timeout_s)) as etcd,
    ):
        etcd.put(f"/test/{job}", b"x" * 800)
        undo = network.strike(kind, 0.5, 0.4)
        if fails:
            with pytest.raises(EtcdUnavailable):
                etcd.get(f"/test/{job}")
        else:
            begun = time.monotonic()
            assert etcd.get(f"/test/{job}") is not None
            slow = {"net-delay": 0.2, "net-throttle": 0.3}.get(kind, 0.0)
            assert time.monotonic() - begun >= slow
        if undo is not None:
            undo()
        found = etcd.get(f"/test/{job}")
        assert found is not None
        assert len(found.value) == 800
