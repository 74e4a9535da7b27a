"""Real gloo groups with several members in one process, for the send/recv transport."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore, TCPStore

from transport import DistributedTransport, pg
from transport.state.encoded import encode

CHUNK = 1 << 20


class Group:
    """A member of a gloo group that counts what it sends and can inject faults."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner
        self.bytes_sent = 0
        self.tags: list[int] = []
        self.places: list[int] = []
        """The start of each byte range that was sent or received."""
        self.most_bytes = 0
        """The number of messages that were in flight at the same time."""
        self._under_way: list[weakref.ref[torch.Tensor]] = []
        self.mute = False
        self.flip = False
        self.recv_left = 1 << 30
        self.before_first: Callable[[], object] | None = None
        """The event that the first message waits for."""

    def rank(self) -> int:
        return self._inner.rank()

    def size(self) -> int:
        return self._inner.size()

    def send(self, tensors: list[torch.Tensor], rank: int, tag: int) -> Any:
        if self.mute:
            tag = (1 << 31) - 1 - tag  # No receiver waits for this tag.
        if self.flip:
            self.flip = False
            tensors = [tensors[0].clone()]
            tensors[0][5] ^= 1
        before, self.before_first = self.before_first, None
        if before is not None:
            before()
        self.bytes_sent += tensors[0].numel()
        self.tags.append(tag)
        self.places.append(tensors[0].data_ptr())
        self._under_way = [each for each in self._under_way if each() is not None]
        self._under_way.append(weakref.ref(tensors[0]))
        now = [tensor.numel() for each in self._under_way if (tensor := each()) is not None]
        self.most_bytes = max(self.most_bytes, sum(now))
        return self._inner.send(tensors, rank, tag)

    def recv(self, tensors: list[torch.Tensor], rank: int, tag: int) -> Any:
        self.recv_left -= 1
        if self.recv_left < 0:
            raise RuntimeError("the group is broken")
        self.places.append(tensors[0].data_ptr())
        return self._inner.recv(tensors, rank, tag)


def join_group(store: Any, rank: int, count: int, devices: int = 1) -> Any:
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._timeout = timedelta(seconds=60)
    options._devices = [gloo.create_device(hostname="127.0.0.1") for _ in range(devices)]
    return gloo(store, rank, count, options)


def make_groups(count: int, store: Any = None, others: int = 0, devices: int = 1) -> list[Group]:
    """Create the first members of a group; `others` more members join from other processes."""
    store = store or HashStore()
    groups: dict[int, Group] = {}

    def join(rank: int) -> None:
        # A wait blocks a TCPStore client, so each member needs its own connection.
        own = TCPStore("127.0.0.1", store.port, is_master=False) if isinstance(store, TCPStore) else store
        groups[rank] = Group(join_group(own, rank, count + others, devices))

    threads = [threading.Thread(target=join, args=(rank,)) for rank in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return [groups[rank] for rank in range(count)]


def member_of(
    group: Group, *, timeout_s: float = 10.0, chunk_bytes: int = CHUNK, same_host: bool = False
) -> DistributedTransport:
    member = DistributedTransport(token="secret", chunk_bytes=chunk_bytes, same_host=same_host, stall_s=10.0)
    member.configure(pg.Group.of(group, "epoch 4", timeout_s=timeout_s))  # type: ignore[arg-type]
    return member


class Job:
    """Create some sources, followed by a joiner."""

    def __init__(
        self,
        count: int,
        *,
        store: Any = None,
        others: int = 0,
        devices: int = 1,
        timeout_s: float = 10.0,
    ) -> None:
        self.groups = make_groups(count, store, others, devices)
        self.members = [member_of(group, timeout_s=timeout_s) for group in self.groups]
        self.sources = [member.address for member in self.members[:-1]]

    def publish(self, state: Any) -> None:
        for member in self.members[:-1]:
            member.publish("v", state)

    def fetch(self, into: Any, deadline_s: float = 20.0) -> Any:
        return self.members[-1].fetch(self.sources, "v", into, deadline_s=deadline_s)

    @property
    def bytes_sent(self) -> int:
        return sum(group.bytes_sent for group in self.groups)

    def close(self) -> None:
        for member in self.members:
            member.close()


def state(fill: float = 1.0) -> dict[str, Any]:
    large = {f"w{i}": torch.arange(400_000 + i, dtype=torch.float32) * fill for i in range(6)}
    small = {f"b{i}": torch.arange(50 + i, dtype=torch.float64) * fill for i in range(40)}
    tied = torch.full((10, 20), fill)
    return {"large": large, "small": small, "tied": [tied, tied.t()], "step": int(fill), "lr": 0.1 * fill}


def size_of(value: Any) -> int:
    """Return the number of bytes that are sent, including the last message."""
    return encode(value).size + 1
