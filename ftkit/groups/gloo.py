"""Provide process groups over gloo (CPU tensors), and add the abort that gloo lacks.

When a peer dies, gloo notifies only its neighbors in the ring, and `ProcessGroupGloo.abort()` does nothing.
However, an operation fails immediately when its connection closes. Each `configure` therefore creates its own
gloo device (a network endpoint), and records the epoll instance that watches the device's connections. An
abort shuts all those connections down. torch's experimental reconfigure (2.14) does not help, because its
abort also leaves operations pending.
"""

from __future__ import annotations

import logging
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Hashable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed import Work

from ftkit.config import gloo_interfaces
from ftkit.config.addresses import check_gloo_interfaces
from ftkit.errors import ConfigError, GroupError
from ftkit.groups import sockets
from ftkit.groups.base import ProcessGroup
from ftkit.groups.link import StoreLink
from ftkit.groups.rendezvous import Attempt
from ftkit.groups.session import Session
from ftkit.groups.sockets import Descriptor
from ftkit.groups.threads import TorchThread, process_ends
from ftkit.groups.torch_inside import HashStore, Store, gloo_backend

logger = logging.getLogger(__name__)

_TRIED_S = 0.002
"""How much CPU time gloo's I/O thread may use before a connection counts as stuck, in seconds.

After an abort shuts a connection down, the thread should read the remaining bytes. In this time, the thread
polls every connection many times. If it has still read nothing, it never will.
"""

_SETTLED_S = 0.1
"""How many seconds to wait when it is unclear which socket or thread belongs to a new gloo device.

ftkit finds the device's socket and thread by checking which ones are new in the process. Other code may
create a socket or a thread at the same moment, and a short wait helps to tell them apart.
"""

_LOOK_S = 0.05
"""The polling interval, in seconds, while an old gloo process group waits to be freed.

An abort can leave operations blocked inside gloo. The group is freed only after they have ended.
"""

_device_lock = threading.Lock()


class _Device:
    """gloo's network endpoint, which gloo calls a device. It is not a GPU.

    This wrapper also knows how to find the device's sockets. An abort shuts those sockets down.
    """

    def __init__(self, torch_device: Any, poller: int, listener: Descriptor | None, loop: int = 0) -> None:
        """Wrap a device. `loop` is the ID of the thread that drives its sockets."""
        self.torch_device = torch_device
        self._poller = poller
        self._listener = listener
        self._loop = loop
        self._left: list[tuple[Descriptor, int]] = []
        self._left_at_s = 0.0

    def connections(self) -> list[Descriptor]:
        """Return the device's connected sockets.

        The listening socket is excluded, because shutting it down would crash the process.
        """
        found = sockets.targets(self._poller) if self._listener is not None else []
        # If the listener is missing, the descriptor number now belongs to another epoll instance.
        return [d for d in found if d != self._listener] if self._listener in found else []

    def shut_down(self) -> bool:
        """Shut down all connections. Return True once gloo can no longer read from any of them.

        Normally gloo notices the shutdown and closes each connection. A connection can also get stuck. gloo
        never reads from a stuck connection again, so it counts as closed.

        A connection gets stuck if another operation fails while a message on this connection is partly
        received. gloo then has no buffer for the rest of the message. It never reads the rest, never sees the
        connection close, and polls endlessly.

        To detect this, the method watches the number of unread bytes. The connection is stuck if that number
        stays the same while gloo's thread uses `_TRIED_S` of CPU time.
        """
        left = [(d, unread) for d in self.connections() if (unread := sockets.shut_down(d)) is not None]
        worked_s = sockets.ran_s(self._loop) if left else 0.0
        if left != self._left:
            self._left = left
            self._left_at_s = worked_s
        return not left or worked_s > self._left_at_s + _TRIED_S

    def hush(self) -> None:
        """Stop gloo's thread from endlessly polling the stuck connections. Call this after `shut_down`."""
        for descriptor, _ in self._left:
            sockets.hush(self._poller, descriptor)

    def fds(self) -> list[int]:
        """Return the device's file descriptors, which a forked child process must not keep open."""
        if self._listener is None:
            return []
        # Include the epoll instance: the child shares it and could unregister the parent's sockets.
        return [self._poller, self._listener.fd, *(d.fd for d in self.connections() if sockets.is_open(d))]

    def hang_up_on_ourselves(self, size: int) -> None:
        """Unblock a gloo device that is waiting for its peers to connect.

        This method connects to the device once for each peer, pretends to be that peer, and disconnects. In
        gloo's handshake, a peer identifies itself by sending the zero-based index of a connection. gloo calls
        such a connection a "pair".
        """
        sock = None if self._listener is None else sockets.borrow(self._listener)
        if sock is None:
            return
        with sock:
            address = sock.getsockname()
            family = sock.family
        for number in range(size):
            with socket.socket(family, socket.SOCK_STREAM) as caller:
                caller.settimeout(0.05)
                try:
                    caller.connect(address)
                    caller.sendall(struct.pack("=q", number))
                except OSError:
                    return


def _make_device(hostname: str, interface: str) -> _Device:
    """Create a gloo device, and identify its listening socket, its epoll instance and its I/O thread.

    All three are found by comparing the process's sockets and threads before and after the device is created.
    If another thread opens a listening socket at the same moment, the result is ambiguous. This function then
    waits briefly for the other socket to close, and otherwise tries again with a new device.
    """
    for _ in range(10):
        with _device_lock:
            if not sockets.supported():
                return _Device(_create(hostname, interface), -1, None)
            threads = sockets.threads()
            before = sockets.socket_inodes()
            torch_device = _create(hostname, interface)
            found = _new_listeners(before)
            loops = _new_loops(threads)
            until = time.monotonic() + _SETTLED_S
            while len(found) > 1 and time.monotonic() < until:
                time.sleep(0.001)
                still = _new_listeners(before)
                found = [candidate for candidate in found if candidate in still]
        if len(found) == len(loops) == 1:
            sockets.close_on_exec([found[0][1]])
            _let_others_finish(loops[0])
            return _Device(torch_device, *found[0], loops[0])
    raise GroupError("cannot identify gloo's sockets, because other threads keep opening listening sockets")


def _let_others_finish(loop: int) -> None:
    """Give gloo's I/O thread the SCHED_BATCH policy, so that it does not preempt other threads.

    gloo's thread spins while another thread holds a connection's lock. If gloo's thread has preempted the
    lock holder on the same CPU, both stall until the scheduler's next tick, 4 ms later. With the batch
    policy, gloo's thread gets as much CPU time as before, but waits until the lock holder yields.
    """
    # This is not Linux, or the call is forbidden; collectives are then just slower.
    with suppress(AttributeError, OSError):
        os.sched_setscheduler(loop, os.SCHED_BATCH, os.sched_param(0))


def _new_listeners(before: set[int]) -> list[tuple[int, Descriptor]]:
    """Return the listening sockets that are not in `before`, each as an (epoll instance, socket) pair."""
    return [
        (poller, target)
        for poller in sockets.pollers()
        for target in sockets.targets(poller)
        if target.inode not in before and sockets.is_listening(target)
    ]


def _new_loops(before: set[int]) -> list[int]:
    """Return the IDs of the threads that may be the I/O thread of a new gloo device.

    These are the threads that are not in `before`. If there are several, wait briefly until one has gloo's
    thread name, and return only the threads with that name.
    """
    found = list(sockets.threads() - before)
    until = time.monotonic() + _SETTLED_S
    while len(found) > 1 and time.monotonic() < until:
        named = [t for t in found if sockets.thread_name(t) == "gloo_tcp_loop"]
        if named:
            return named
        time.sleep(0.0001)
    return found


def _create(hostname: str, interface: str) -> Any:
    chosen = {"interface": interface} if interface else {"hostname": hostname}
    # Lazy connections would be opened in the middle of a step.
    return dist.ProcessGroupGloo.create_device(**chosen, lazy_init=False)


class _LinkStore(Store):
    """A torch `Store` that forwards its calls to ftkit's rendezvous store through a `StoreLink`.

    gloo needs a torch `Store` to exchange the addresses of the ranks.
    """

    def __init__(self, link: StoreLink) -> None:
        super().__init__()
        self._link = link

    def set(self, key: str, value: bytes | str) -> None:
        self._link.set(key, value.encode() if isinstance(value, str) else bytes(value))

    def get(self, key: str) -> bytes:
        return self._link.get(key)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        for key in keys:
            self._link.get(key)


class _GlooSession(Session):
    def __init__(self, backend: Any, devices: list[_Device], attempt: Attempt) -> None:
        super().__init__(backend, attempt.rank, attempt.size)
        self._devices = devices

    def __del__(self) -> None:
        # If the script has dropped the group, a collective's callback may hold the last reference. The
        # backend's destructor would then make gloo's thread join itself, which aborts the process.
        if self.backend is not None and sockets.is_gloo_thread():
            last = [self.backend]
            self.backend = None
            TorchThread(last.clear, "ftkit-free-groups").start()

    def sever(self) -> bool:
        # Every device is cut, whatever the results.
        severed = [device.shut_down() for device in self._devices]
        return all(severed)

    def at_rest(self) -> bool:
        # If a connection closes while a message is partly sent or received, gloo does not notify the
        # operation, which sleeps until its timeout. The threads of other groups count too, which only makes
        # this take longer.
        return sockets.supported() and sockets.gloo_thread_states() == {"S"}

    def hush(self) -> None:
        for device in self._devices:
            device.hush()

    def free(self) -> None:
        # The backend's destructor also waits for these operations, but would keep waiting at process exit.
        while not all(work.is_completed() for work in (*self.left_behind, *self.pending)):
            if process_ends():
                sockets.leak(self)
                return
            time.sleep(_LOOK_S)
        self.left_behind.clear()
        # Destroying the device takes up to 10 ms, and holds the GIL unless the backend has the last
        # reference.
        self._devices = []
        super().free()

    def hidden_fds(self) -> list[int]:
        return _fds(self._devices)


class ProcessGroupGloo(ProcessGroup):
    """A gloo process group that can be aborted and formed again with different members.

    To choose where the group listens for peers, pass either `interface` (a network interface) or `hostname`.
    Otherwise the group uses the interfaces in torch's variable `GLOO_SOCKET_IFNAME`. If it lists several
    interfaces, the collectives alternate between them, as in torch. Without that variable, the group listens
    on the local address that this process uses to reach the rendezvous store. If the address can change, pass
    a function as `hostname`.
    """

    def __init__(
        self,
        timeout: timedelta | float | None = None,
        *,
        timeout_s: float | None = None,
        hostname: str | Callable[[], str] = "",
        interface: str = "",
    ) -> None:
        super().__init__(timeout, timeout_s=timeout_s)
        if hostname and interface:
            raise ConfigError("pass either `hostname` or `interface` to ProcessGroupGloo, not both")
        if not dist.is_gloo_available():
            raise ConfigError("this build of torch has no gloo backend; install a build that includes gloo")
        if not sockets.supported():
            logger.warning(
                "ftkit cannot identify gloo's sockets on this system, so it cannot interrupt collectives; "
                "after a replica fails, the others may have to wait for their timeout"
            )
        self._hostname = hostname if callable(hostname) else lambda: hostname
        self._interfaces: tuple[str, ...] = (interface,)
        if not (hostname or interface) and (named := gloo_interfaces()):
            check_gloo_interfaces(named)
            self._interfaces = named

    def _build(self, attempt: Attempt) -> Session:
        if attempt.size == 1:
            # A single rank connects to nobody, so it works even while its host has no address.
            devices = [_Device(_create("127.0.0.1", ""), -1, None)]
            store: Any = HashStore()
        else:
            attempt.meet()
            devices = []
            attempt.part_fds = lambda: _fds(devices)
            attempt.shut_down_parts = lambda: _shut_down_unfinished(devices, attempt.size)
            host = self._hostname() or attempt.link.local_host
            devices.extend(_make_device(host, name) for name in self._agree_on_interfaces(attempt))
            attempt.check()
            store = _LinkStore(attempt.link)
        torch_devices = [device.torch_device for device in devices]
        backend = gloo_backend(store, attempt.rank, attempt.size, torch_devices, self.timeout_s)
        for device in devices:
            sockets.close_on_exec(device.connections())
        if attempt.size > 2:
            _wait_for_peers(attempt)
        return _GlooSession(backend, devices, attempt)

    def _launch(self, start: Callable[[Any], Work], kind: Hashable, *, tracked: bool = True) -> Work:
        # Like a send, gloo's reduce-scatter has no future, and shows its outcome only to a blocking wait.
        is_deferred = isinstance(kind, tuple) and kind[0].startswith("reduce_scatter")
        return super()._launch(start, kind, tracked=tracked and not is_deferred)

    def _agree_on_interfaces(self, attempt: Attempt) -> list[str]:
        """Return the network interface for each gloo device that this rank should create.

        gloo needs the same number of devices on all ranks, so rank 0 decides the number. A rank with fewer
        interfaces uses some of them more than once.
        """
        number = len(self._interfaces)
        if attempt.rank == 0:
            attempt.link.set("devices", str(number).encode())
        else:
            number = int(attempt.link.get("devices"))
        return [self._interfaces[index % len(self._interfaces)] for index in range(number)]


def _wait_for_peers(attempt: Attempt) -> None:
    """Wait until all ranks have connected. If this rank closed its group earlier, they would all fail.

    A lost store is no failure, because its host may have left after all ranks had connected.
    """
    link = attempt.link
    with suppress(GroupError, RuntimeError):
        link.set(f"connected/{attempt.rank}", b"")
        for rank in range(attempt.size):
            link.get(f"connected/{rank}")


def _fds(devices: list[_Device]) -> list[int]:
    return [fd for device in devices for fd in device.fds()]


def _shut_down_unfinished(devices: list[_Device], size: int) -> None:
    for device in devices:
        device.shut_down()
        device.hang_up_on_ourselves(size)
