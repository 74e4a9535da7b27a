"""A TCP proxy that injects network faults into the traffic that it forwards.

Put it in front of etcd, a transport source or any other TCP server. One thread serves all connections. The
network conditions (`Weather`) can be changed at any time, and also apply to existing connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
import threading
import time
from functools import partial
from urllib.parse import urlsplit

import msgspec

from ftkit.lab.faults.strikes import Undo
from transport.closing import Closing

_CHUNK = 1 << 16
_AHEAD = 32
"""How many chunks of data the proxy buffers for each direction of a connection.

The buffer lets the proxy keep reading while it delays an earlier chunk.
"""
_LOOK_S = 0.01
"""How often, in seconds, the proxy checks whether it may forward data that it is holding back."""

Arrivals = asyncio.Queue[tuple[float, bytes]]
"""A queue of received chunks with their arrival times. An empty chunk marks the end of the stream."""


class Weather(msgspec.Struct, frozen=True, kw_only=True):
    """The network faults that a proxy applies, such as latency, a bandwidth limit or a reset.

    Fields such as `reset_after` are byte counts. They count each connection's response bytes from the moment
    at which these faults were set.
    """

    delay_s: float = 0.0
    """The added latency in each direction, in seconds."""
    bytes_per_s: float = 0.0
    """The bandwidth limit of each connection in each direction, or 0 for no limit."""
    silent: bool = False
    """Whether all data is held back. Connections stay open, and new ones are accepted."""
    reset_after: int | None = None
    """The number of response bytes after which the connection is reset (RST)."""
    truncate_after: int | None = None
    """The number of response bytes after which the connection is closed normally (FIN)."""
    flip_after: int | None = None
    """The offset of the response byte in which one bit is flipped. The seed selects the bit."""


CLEAR = Weather()


class Proxy(Closing):
    """A TCP proxy that can delay, corrupt or drop traffic. Use it as a context manager.

    One proxy can forward to several servers. The same faults then apply to all of those servers.

    Args:
        targets: The servers to forward to, each as `host:port` or as a URL with a host and a port.
        seed: The seed that selects which bits are flipped.
        host: The address to listen on. The proxy picks a free port for each target.
    """

    def __init__(self, *targets: str, seed: int = 0, host: str = "127.0.0.1") -> None:
        self.urls: tuple[str, ...] = ()
        """The URLs that clients should use in order to go through the proxy, one for each target."""
        self.num_connections = 0
        """The number of connections accepted so far."""
        self.num_bytes = 0
        """The number of bytes forwarded so far, in both directions."""
        self.num_hits = 0
        """How often a fault has affected traffic so far."""
        self._rng = random.Random(seed)
        self._weather = CLEAR
        self._writers: set[asyncio.StreamWriter] = set()
        listeners: list[tuple[socket.socket, str, int]] = []
        for target in targets:
            url = urlsplit(target if "://" in target else f"tcp://{target}")
            if url.hostname is None or url.port is None:
                raise ValueError(f"a proxy's target must be host:port, not {target!r}")
            listener = socket.create_server((host, 0), backlog=128)
            # Accepted sockets inherit this option. Without it, a small write waits 40 ms for the previous
            # ACK.
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            listeners.append((listener, url.hostname, url.port))
            self.urls += (f"{url.scheme}://{host}:{listener.getsockname()[1]}",)
        self.url = self.urls[0]
        self.host = host
        self.port = int(listeners[0][0].getsockname()[1])
        self.address = f"{host}:{self.port}"
        ready = threading.Event()
        self._closed = asyncio.Event()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._run(listeners, ready)), name="chaos proxy", daemon=True
        )
        self._thread.start()
        ready.wait()

    def set(self, weather: Weather) -> None:
        """Apply new network conditions from now on."""
        self._weather = weather

    def clear(self) -> None:
        """Forward all traffic normally again."""
        self.set(CLEAR)

    def reset(self) -> int:
        """Reset all connections (RST) and return how many there were."""
        return asyncio.run_coroutine_threadsafe(self._reset(), self._loop).result(10.0)

    def strike(self, kind: str, chance: float, lease_ttl: float) -> Undo | None:
        """Inject a network fault, such as "net-delay", into the proxied connections.

        Return a function that restores normal traffic. For "net-reset", the result is None, because a reset
        needs no repair.
        """
        if kind == "net-reset":
            self.reset()
            return None
        self.set(
            {
                "net-delay": Weather(delay_s=lease_ttl / 4),
                "net-throttle": Weather(bytes_per_s=2000.0),
                "net-silent": Weather(silent=True),
                "net-truncate": Weather(truncate_after=int(chance * 100)),
                "net-flip": Weather(flip_after=int(chance * 100)),
            }[kind]
        )
        return self.clear

    def close(self) -> None:
        """Close all connections and stop the thread."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._closed.set)
            self._thread.join()

    # -- in the thread ---------------------------------------------------------------------------------

    async def _run(self, listeners: list[tuple[socket.socket, str, int]], ready: threading.Event) -> None:
        self._loop = asyncio.get_running_loop()
        servers = [
            await asyncio.start_server(partial(self._serve, host, port), sock=listener)
            for listener, host, port in listeners
        ]
        ready.set()
        await self._closed.wait()
        for server in servers:
            server.close()
        await self._reset()

    async def _reset(self) -> int:
        for writer in self._writers:
            _abort(writer)
        self.num_hits += len(self._writers) // 2
        return len(self._writers) // 2

    async def _serve(
        self, host: str, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.num_connections += 1
        writers = {writer}
        reading: list[asyncio.Task[None]] = []
        passing: list[asyncio.Task[None]] = []
        # The target may be unreachable, or the proxy may be closing.
        with contextlib.suppress(OSError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection(host, port)
            writers.add(far_writer)
            self._writers |= writers
            for source, target, answer in ((reader, far_writer, False), (far_reader, writer, True)):
                arrivals = Arrivals(_AHEAD)
                reading.append(asyncio.create_task(_read(source, arrivals)))
                passing.append(asyncio.create_task(self._pass(arrivals, target, answer)))
            await asyncio.wait(passing, return_when=asyncio.FIRST_COMPLETED)
        for task in (*reading, *passing):
            task.cancel()
        await asyncio.gather(*reading, *passing, return_exceptions=True)
        self._writers -= writers
        for one in writers:
            one.close()

    async def _pass(self, arrivals: Arrivals, writer: asyncio.StreamWriter, answer: bool) -> None:
        """Send the received chunks on to `writer`, applying the current network faults.

        Each connection runs this loop once per direction. The loop ends when either side or an injected fault
        closes the connection.
        """
        weather = CLEAR
        num_passed = 0
        while True:
            arrived_at, data = await arrivals.get()
            while self._weather.silent or (left := arrived_at + self._weather.delay_s - time.monotonic()) > 0:
                self.num_hits += 1
                await asyncio.sleep(_LOOK_S if self._weather.silent else min(left, _LOOK_S))
            if not data:
                return
            if weather is not self._weather:
                weather = self._weather
                num_passed = 0
            before = num_passed
            num_passed = num_passed + len(data)
            flip = weather.flip_after
            if answer and flip is not None and before <= flip < num_passed:
                changed = bytearray(data)
                changed[flip - before] ^= 1 << self._rng.randrange(8)
                data = bytes(changed)
                self.num_hits += 1
            limit = weather.truncate_after if weather.reset_after is None else weather.reset_after
            if answer and limit is not None and num_passed > limit:
                self.num_hits += 1
                await self._write(writer, data[: limit - before])
                if weather.reset_after is not None:
                    _abort(writer)
                return
            await self._write(writer, data)

    async def _write(self, writer: asyncio.StreamWriter, data: bytes) -> None:
        while data:
            rate = self._weather.bytes_per_s
            part = data[: max(1, int(rate / 20))] if rate else data
            writer.write(part)
            await writer.drain()
            self.num_bytes += len(part)
            data = data[len(part) :]
            if rate:
                self.num_hits += 1
                await asyncio.sleep(len(part) / rate)


async def _read(reader: asyncio.StreamReader, arrivals: Arrivals) -> None:
    """Read chunks from a socket, and queue each chunk with its arrival time.

    Latency is counted from that time. Ten chunks that arrive together are thus delayed once, not ten times.
    """
    data = b"begun"
    while data:
        try:
            data = await reader.read(_CHUNK)
        except ConnectionError:
            data = b""
        await arrivals.put((time.monotonic(), data))


def _abort(writer: asyncio.StreamWriter) -> None:
    """Close a connection with a TCP reset (RST)."""
    with contextlib.suppress(OSError):  # The socket is already closed.
        sock = writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
