"""Simulate the hosts of a job with network namespaces, on a network that can be slow or partitioned.

Each namespace has one interface per network, and a thread of this process forwards packets between them. The
simulation therefore affects all traffic between hosts, including gloo's own connections. Across a partition,
packets are silently dropped, as by a broken switch: no error is reported and connections stay open. This
needs root privileges, iproute2 and a kernel with TUN devices; `missing` reports what is unavailable. The
interfaces and routes of the real host are not changed.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import heapq
import itertools
import math
import os
import select
import shutil
import struct
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from socket import inet_aton

from ftkit.errors import ConfigError
from ftkit.lab.faults.strikes import Undo
from transport.closing import Closing

_CLONE_NEWNET = 0x40000000
_DEVICE = "/dev/net/tun"
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_MTU = 9000
"""The maximum packet size of the simulated network, in bytes.

A Python thread forwards every packet. Large packets mean fewer packets, which leaves more CPU time for
training.
"""
_QUEUE_S = 0.1
"""How many seconds a packet may wait to be sent on a slow link.

A packet that would wait longer is dropped, just as a router drops packets when its buffer is full.
"""


def missing() -> str:
    """Return why this machine cannot simulate hosts with network namespaces, or "" if it can."""
    if sys.platform != "linux":
        return "network namespaces are available only on Linux"
    if shutil.which("ip") is None:
        return "the `ip` command (iproute2) is not installed"
    if os.geteuid() != 0:
        return "network namespaces need root privileges"
    try:
        with Machines(("a",)):
            return ""
    except ConfigError as error:
        return str(error)


def _open(interface: str) -> int:
    """Create a TUN interface in the calling thread's namespace, and return its file descriptor."""
    fd = os.open(_DEVICE, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(fd, _TUNSETIFF, struct.pack("16sH22x", interface.encode(), _IFF_TUN | _IFF_NO_PI))
    return fd


class Machines(Closing):
    """A set of network namespaces that simulate hosts. Use it as a context manager.

    Args:
        hosts: The names of the hosts, at most 250.
        networks: The names of the networks. Each host has one interface and one address in each network.
            The methods use the first network unless they are given another one.
        bytes_per_s: The bandwidth of each interface, in each direction.
        delay_s: The one-way latency of a packet.
    """

    def __init__(
        self,
        hosts: Sequence[str],
        networks: Sequence[str] = ("net",),
        *,
        bytes_per_s: float = math.inf,
        delay_s: float = 0.0,
    ) -> None:
        self._hosts = tuple(hosts)
        self._networks = tuple(networks)
        self._bytes_per_s = bytes_per_s
        self._delay_s = delay_s
        self._run = uuid.uuid4().hex[:8]
        self._cuts: list[tuple[frozenset[bytes], frozenset[bytes]]] = []
        """The network partitions that are in effect.

        Each entry is a pair of sets of IP addresses. Packets between the two sets are dropped.
        """
        self._closed = False
        self._ready: Future[None] = Future()
        self._thread = threading.Thread(target=self._carry, name="machines' network", daemon=True)
        self.num_bytes = 0
        """The number of bytes forwarded so far, in all directions."""

    def __enter__(self) -> Machines:
        try:
            for host in self._hosts:
                run_ip("netns", "add", self._namespace(host))
            self._thread.start()
            self._ready.result()
            for host in self._hosts:
                ip = ("-n", self._namespace(host))
                run_ip(*ip, "link", "set", "lo", "up")
                for number, network in enumerate(self._networks):
                    run_ip(*ip, "addr", "add", f"{self.address(host, network)}/24", "dev", f"e{number}")
                    run_ip(*ip, "link", "set", f"e{number}", "mtu", str(_MTU), "up")
        except BaseException:
            self.close()
            raise
        return self

    def close(self) -> None:
        """Delete all namespaces and their interfaces. The caller must stop any processes in them."""
        self._closed = True
        if self._thread.is_alive():
            self._thread.join()
        for host in self._hosts:
            with contextlib.suppress(ConfigError):
                run_ip("netns", "del", self._namespace(host))

    def _namespace(self, host: str) -> str:
        return f"ftkit-{self._run}-{self._hosts.index(host)}"

    def address(self, host: str, network: str | None = None) -> str:
        """Return a machine's address in a network."""
        number = 0 if network is None else self._networks.index(network)
        return f"10.{64 + number}.0.{self._hosts.index(host) + 1}"

    def command(self, host: str, *words: str) -> list[str]:
        """Return a command line that runs `words` in the network namespace of a simulated host.

        The program is started with exec, so its pid is the pid of the process that the caller starts.
        """
        return ["ip", "netns", "exec", self._namespace(host), *words]

    def enter(self, host: str) -> None:
        """Move the calling thread into the network namespace of a simulated host.

        Threads and processes that this thread starts later are on that host too. The move cannot be undone.
        """
        with open(f"/run/netns/{self._namespace(host)}", "rb") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), _CLONE_NEWNET) != 0:
                raise ConfigError(f"cannot enter the namespace of {host}: {os.strerror(ctypes.get_errno())}")

    # -- partitions ------------------------------------------------------------------------------------

    def cut(self, side: Iterable[str], other: Iterable[str], network: str | None = None) -> Undo:
        """Drop all packets between two sets of hosts, and return a function that ends this partition.

        Several partitions may be active at once, and may involve the same hosts.
        """
        cut = self._addresses(side, network), self._addresses(other, network)
        self._cuts = [*self._cuts, cut]

        def take_back() -> None:
            self._cuts = [other for other in self._cuts if other is not cut]

        return take_back

    def part(self, *sides: Sequence[str], network: str | None = None) -> None:
        """Split a network, so that hosts in different `sides` cannot reach each other.

        Earlier partitions of that network are removed first. A host that is not listed still reaches all.
        """
        self.join(network)
        for side, other in itertools.combinations(sides, 2):
            self.cut(side, other, network)

    def join(self, network: str | None = None) -> None:
        """Remove all partitions of a network."""
        inside = self._addresses(self._hosts, network)
        self._cuts = [cut for cut in self._cuts if not cut[0] <= inside]

    def _addresses(self, hosts: Iterable[str], network: str | None) -> frozenset[bytes]:
        return frozenset(inet_aton(self.address(host, network)) for host in hosts)

    # -- the thread ------------------------------------------------------------------------------------

    def _carry(self) -> None:
        fds: dict[bytes, int] = {}
        try:
            for host in self._hosts:
                self.enter(host)
                for number, network in enumerate(self._networks):
                    fds[inet_aton(self.address(host, network))] = _open(f"e{number}")
            self._ready.set_result(None)
        except (OSError, ConfigError) as error:
            self._ready.set_exception(ConfigError(f"{_DEVICE}: {error}"))
        numbers = itertools.count()
        events: list[tuple[float, int, Callable[[float, bytes], None], bytes]] = []
        """A heap of the packets in flight, each with the time and the function of its next stage."""
        free_at: dict[tuple[str, bytes], float] = {}
        """When each interface will have finished with its queued packets, in each direction.

        A new packet has to wait until then. This is how the bandwidth limit is simulated.
        """

        def queue(link: tuple[str, bytes], at: float, packet: bytes) -> float | None:
            """Return when the packet begins to cross the link, or None if the link's queue is full."""
            begin = max(free_at.get(link, 0.0), at)
            if begin - at >= _QUEUE_S:
                return None
            free_at[link] = begin + len(packet) / self._bytes_per_s
            return begin

        def switch(at: float, packet: bytes) -> None:
            # The switch forwards a packet from its first byte on, so a single flow pays for only one link.
            if queue(link := ("in", packet[16:20]), at, packet) is not None:
                heapq.heappush(events, (free_at[link] + self._delay_s, next(numbers), arrive, packet))

        def arrive(_: float, packet: bytes) -> None:
            self._deliver(packet, fds)

        addresses = {fd: address for address, fd in fds.items()}
        poll = select.poll()  # `select.select` fails in a process with more than 1,024 open files.
        for fd in addresses:
            poll.register(fd, select.POLLIN)
        while not self._closed:
            wait_s = min(0.1, max(0.0, events[0][0] - time.monotonic())) if events else 0.1
            ready = poll.poll(int(1000 * wait_s))
            if not ready and 0 < wait_s < 0.001:  # `poll` waits only for whole milliseconds.
                time.sleep(wait_s)
            for fd, _ in ready:
                for packet in _packets(fd):
                    if (begin := queue(("out", addresses[fd]), time.monotonic(), packet)) is not None:
                        heapq.heappush(events, (begin, next(numbers), switch, packet))
            while events and events[0][0] <= time.monotonic():
                at, _, stage, packet = heapq.heappop(events)
                stage(at, packet)
        for fd in addresses:
            os.close(fd)

    def _deliver(self, packet: bytes, fds: dict[bytes, int]) -> None:
        # These are the address offsets of an IPv4 header.
        source = packet[12:16]
        target = packet[16:20]
        lost = any({source, target} & a and {source, target} & b for a, b in self._cuts)
        if target in fds and not lost:
            self.num_bytes += len(packet)
            with contextlib.suppress(OSError):  # The receiver's buffer is full, or its interface is down.
                os.write(fds[target], packet)


def _packets(fd: int) -> Iterator[bytes]:
    with contextlib.suppress(BlockingIOError):
        while True:
            yield os.read(fd, _MTU)


def run_ip(*words: str) -> None:
    """Run the command `ip`, and raise `ConfigError` if it fails."""
    done = subprocess.run(["ip", *words], capture_output=True, text=True, check=False, timeout=30)
    if done.returncode != 0:
        raise ConfigError(f"`ip {' '.join(words)}` failed: {done.stderr.strip() or done.returncode}")
