"""The transfer methods that `bench transfer` compares: raw sockets, ftkit's and torchft's.

Each method is a pair of functions. The sender enters the context manager `offer(state, version)`, which
yields an address for the receiver. `fetch(address, state, version)` receives into the receiver's tensors.
"""

from __future__ import annotations

import functools
import importlib
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from datetime import timedelta
from typing import Any, Final, TypeVar

import torch
import torch.distributed as dist

from ftkit.groups.torch_inside import Store, TCPStore, gloo_backend
from transport import DistributedTransport, HTTPTransport
from transport.pg import Group

LIMIT_S: Final = 300.0
PIECE: Final = 1 << 30
T = TypeVar("T")
State = dict[str, torch.Tensor]
Offer = Callable[[State, str], AbstractContextManager[str]]
Fetch = Callable[[str, State, str], None]
Way = tuple[Offer, Fetch]


def memories(state: State) -> list[memoryview]:
    """Return a byte view of each tensor's memory."""
    return [tensor.view(torch.uint8).numpy().data for tensor in state.values()]


def in_threads(work: Callable[[int], T], count: int) -> Callable[[], list[T]]:
    """Run `work(i)` in `count` threads, and return a function that waits for the threads.

    The returned function gives the list of results, or raises the exception of a thread that failed.
    """
    pool = ThreadPoolExecutor(count)
    working = [pool.submit(work, number) for number in range(count)]
    return lambda: [each.result(LIMIT_S) for each in working]


def raw(streams: int) -> Way:
    """Return a transfer method that sends the tensors over `streams` plain TCP connections."""

    @contextmanager
    def offer(state: State, _: str) -> Iterator[str]:
        views = memories(state)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(LIMIT_S)

            def serve(_: int) -> None:
                sock, _ = listener.accept()
                with sock:
                    stream = sock.recv(1)[0]
                    for view in views[stream::streams]:
                        sock.sendall(view)

            join = in_threads(serve, streams)
            yield f"127.0.0.1:{listener.getsockname()[1]}"
            join()

    def fetch(address: str, state: State, _: str) -> None:
        host, _, port = address.rpartition(":")
        views = memories(state)

        def take(stream: int) -> None:
            with socket.create_connection((host, int(port)), LIMIT_S) as sock:
                sock.sendall(bytes([stream]))
                for view in views[stream::streams]:
                    while view:
                        n = sock.recv_into(view)
                        if n == 0:
                            raise EOFError("the sender closed the connection before all data had arrived")
                        view = view[n:]

        in_threads(take, streams)()

    return offer, fetch


def memcpy() -> Way:
    """Return a baseline that only copies memory inside the receiver. No socket transfer can be faster."""
    ones = functools.cache(torch.ones)

    def fetch(_: str, state: State, __: str) -> None:
        """Fill the tensors by copying from a local buffer.

        The buffer is larger than the CPU caches, so the copy runs at the speed of main memory. Every
        repetition reuses the buffer.
        """
        length = next(iter(state.values())).numel()  # All tensors have the same length.
        rows = ones(min(len(state), max(1, PIECE // 4 // length)), length)
        for number, tensor in enumerate(state.values()):
            tensor.copy_(rows[number % len(rows)])

    return lambda *_: nullcontext(""), fetch


@functools.cache
def _shared(same_host: bool) -> HTTPTransport:
    """Return the one HTTP transport that all transfer methods share.

    Sharing it lets every snapshot of the state reuse the same buffer.
    """
    return HTTPTransport(token="bench", same_host=same_host)


def http(*, same_host: bool = False, snapshot: bool = False) -> Way:
    """Return the (offer, fetch) functions for ftkit's HTTP transport.

    The receiver writes directly into its existing tensors, and verifies every chunk. With `same_host`, the
    receiver reads the sender's memory instead of a socket. With `snapshot`, the sender copies the state first
    and serves the copy.
    """

    @contextmanager
    def offer(state: State, version: str) -> Iterator[str]:
        # The receiver chooses between HTTP and the same-host path.
        _shared(True).publish(version, state, snapshot=snapshot)
        yield _shared(True).address
        _shared(True).withdraw()

    def fetch(address: str, state: State, version: str) -> None:
        _shared(same_host).fetch([address], version, state, deadline_s=LIMIT_S)

    return offer, fetch


def join_gloo(transport: DistributedTransport, store: Store, rank: int, devices: int = 1) -> None:
    """Configure a transport with a gloo group of two ranks.

    The group has one connection per device, as with `GLOO_SOCKET_IFNAME=eth0,eth0`.
    """
    loopback = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1") for _ in range(devices)]
    backend = gloo_backend(store, rank, 2, loopback, LIMIT_S)
    transport.configure(Group.of(backend, "bench", timeout_s=LIMIT_S))


def gloo(devices: int) -> Way:
    """Return the (offer, fetch) functions for ftkit's transport over a gloo process group.

    The receiver writes directly into its existing tensors, without checksums. The process group is created
    during the warm-up transfer, which is not measured.
    """
    transport = DistributedTransport(token="bench", same_host=False)
    stores: list[TCPStore] = []

    @contextmanager
    def offer(state: State, version: str) -> Iterator[str]:
        joined: Callable[[], object] = list
        if not stores:
            stores.append(TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False))
            joined = in_threads(lambda _: join_gloo(transport, stores[0], 0, devices), 1)
        transport.publish(version, state)
        yield f"{stores[0].port} {transport.address}"
        joined()
        transport.withdraw()

    def fetch(address: str, state: State, version: str) -> None:
        port, _, source = address.partition(" ")
        if not stores:
            stores.append(TCPStore("127.0.0.1", int(port), is_master=False))
            join_gloo(transport, stores[0], 1, devices)
        transport.fetch([source], version, state, deadline_s=LIMIT_S)

    return offer, fetch


def torchft(chunks: int) -> Way:
    """Return a transfer method that uses torchft's HTTP transport.

    With that transport, the caller must copy the received tensors into the model. The method includes this
    copy.
    """
    # torchft is optional, so it is imported dynamically: its types are available only where it is installed.
    theirs = importlib.import_module("torchft.checkpointing.http_transport")
    limit = timedelta(seconds=LIMIT_S)
    transport: Any = theirs.HTTPTransport(timeout=limit, num_chunks=chunks)

    @contextmanager
    def offer(state: State, version: str) -> Iterator[str]:
        transport.send_checkpoint(dst_ranks=[1], step=int(version), state_dict=state, timeout=limit)
        yield str(transport.metadata())
        transport.disallow_checkpoint()

    def fetch(address: str, state: State, version: str) -> None:
        received = transport.recv_checkpoint(src_rank=0, metadata=address, step=int(version), timeout=limit)
        for name, tensor in state.items():
            tensor.copy_(received[name])

    return offer, fetch


def torchft_gloo() -> Way:
    """Return the (offer, fetch) functions for torchft's transport over a gloo process group.

    The receiver writes directly into its existing tensors, without checksums.
    """
    groups: Any = importlib.import_module("torchft.process_group")
    theirs: Any = importlib.import_module("torchft.checkpointing.pg_transport")
    limit = timedelta(seconds=LIMIT_S)
    held = State()
    stores = list[TCPStore]()
    group = groups.ProcessGroupGloo(timeout=limit)
    transport: Any = theirs.PGTransport(group, limit, torch.device("cpu"), state_dict=lambda: held)

    def join(port: int, rank: int) -> None:
        groups.reconfigure_with_store(group, f"127.0.0.1:{port}/bench", rank, 2)

    @contextmanager
    def offer(state: State, version: str) -> Iterator[str]:
        first = not stores
        if first:
            stores.append(TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False))

        def send(_: int) -> None:
            if first:
                join(stores[0].port, 0)
            transport.send_checkpoint([1], int(version), state, limit)

        sent = in_threads(send, 1)
        yield str(stores[0].port)
        sent()

    def fetch(address: str, state: State, version: str) -> None:
        if not held:
            held.update(state)
            join(int(address), 1)
        transport.recv_checkpoint(0, "", int(version), limit)

    return offer, fetch


WAYS: Final[dict[str, Callable[[], Way]]] = {
    "raw1": lambda: raw(1),
    "raw2": lambda: raw(2),
    "memcpy": memcpy,
    "http": http,
    "http_snapshot": lambda: http(snapshot=True),
    "same_host": lambda: http(same_host=True),
    "same_host_snapshot": lambda: http(same_host=True, snapshot=True),
    "gloo": lambda: gloo(2),
    "gloo_one_device": lambda: gloo(1),
    "torchft_http": lambda: torchft(0),
    "torchft_http_4_chunks": lambda: torchft(4),
    "torchft_gloo": torchft_gloo,
}
