"""A TCP proxy that corrupts, delays or drops a source's responses as a test requires."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from urllib.parse import urlsplit

Mangle = Callable[["Proxy", int, bytes], "bytes | None"]
"""A function that returns the data to forward, or None to close the connection.

Its arguments are the proxy, the number of bytes sent so far on this connection, and the next data.
"""


def hold(until: Callable[[], object], *, after: int) -> Mangle:
    """Forward `after` bytes in total, and the rest only when `until()` is true.

    A fetch through such a proxy cannot finish before the event that the test is about.
    """

    def mangle(proxy: Proxy, before: int, data: bytes) -> bytes | None:
        while proxy.bytes_sent >= after and not until():
            if proxy.stop.wait(0.005):
                return None
        return data

    return mangle


class Proxy:
    """A proxy that forwards connections to a source and passes the responses through `mangle`."""

    def __init__(self, target: str, mangle: Mangle) -> None:
        url = urlsplit(target)
        assert url.hostname is not None
        assert url.port is not None
        self._target, self._mangle = (url.hostname, url.port), mangle
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self.stop = threading.Event()
        self.bytes_sent = 0
        self._sockets: list[socket.socket] = [self._listener]
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def close(self) -> None:
        self.stop.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join(10)  # Afterwards no socket or thread is added.
        for sock in self._sockets:
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join(10)
        for sock in self._sockets:
            sock.close()

    def _start(self, target: Callable[..., None], *args: object) -> None:
        thread = threading.Thread(target=target, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while not self.stop.is_set():
                client, _ = self._listener.accept()
                try:
                    server = socket.create_connection(self._target)
                except OSError:  # The source is dead.
                    client.close()
                    continue
                self._sockets += [client, server]
                self._start(self._pump, client, server, None)
                self._start(self._pump, server, client, self._mangle)

    def _pump(self, source: socket.socket, sink: socket.socket, mangle: Mangle | None) -> None:
        before = 0
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                out: bytes | None = data
                if mangle is not None:
                    out = mangle(self, before, data)
                    before += len(data)
                if out is None or self.stop.is_set():
                    break
                sink.sendall(out)
                if mangle is not None:
                    self.bytes_sent += len(out)
        for sock in (source, sink):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
