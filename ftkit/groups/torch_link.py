"""Let the ranks of a new process group meet at one of torch's stores, such as a `TCPStore`.

A blocking call of such a store cannot be interrupted, so every wait polls. Unlike ftkit's own store, it does
not report a rank that disconnects, and it keeps the keys of each rendezvous.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from datetime import timedelta

from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from ftkit.config.addresses import local_address
from ftkit.errors import GroupError
from ftkit.groups.link import StoreLink
from ftkit.groups.store import join_address, split_address
from ftkit.groups.torch_inside import Store, TCPStore

_POLL_S = 0.01


class TorchStoreLink(StoreLink):
    """One rank's access to a store of torch, or to the `TCPStore` at an address (`host:port`)."""

    def __init__(self, store: Store | str) -> None:
        """Keep the store or its address, without connecting yet."""
        inner = store
        while isinstance(inner, PrefixStore):
            inner = inner.underlying_store
        if isinstance(inner, TCPStore):
            inner = join_address(inner.host, inner.port)
        self._is_remote = isinstance(inner, str)
        super().__init__(inner if isinstance(inner, str) else type(inner).__name__)
        self._given = store
        self._ranks: list[str] = []

    def join(self, prefix: str, rank: int, size: int, deadline: float) -> None:
        """Connect to the store, and register this rank for the process group that `prefix` identifies."""
        self._deadline = deadline
        store = self._given
        if isinstance(store, str):
            timeout = timedelta(seconds=max(_POLL_S, deadline - time.monotonic()))
            store = TCPStore(*split_address(store), is_master=False, timeout=timeout)
        self._store = PrefixStore(f"ftkit/{prefix}", store)
        route = local_address(*split_address(self.address)) if self._is_remote else None
        self.local_host = route or socket.gethostname()
        self._ranks = [f"joined/{number}" for number in range(size)]
        expected = int(self._store.compare_set("size", "", str(size)))
        # With the keys of an earlier group, gloo would connect to addresses that no longer exist.
        if expected != size or self._store.add(self._ranks[rank], 1) > 1:
            raise GroupError(
                f"the store at {self.address} already has a rendezvous {prefix!r} of {expected} ranks, which "
                f"rank {rank} of {size} cannot join; give each rank once, and use a new prefix each time"
            )

    def wait_all(self, deadline: float) -> bool:
        """Wait until all members have joined; return False if `deadline` passes first."""
        return self._has(self._ranks, deadline)

    def missing(self, deadline: float) -> list[int]:
        """Return the ranks that have not joined."""
        return [rank for rank, key in enumerate(self._ranks) if not self._store.check([key])]

    def set(self, key: str, value: bytes) -> None:
        """Publish a value to the other members of the rendezvous."""
        self._store.set(key, value)  # type: ignore[arg-type]

    def get(self, key: str) -> bytes:
        """Wait for a key to be published, and return its value."""
        if not self._has([key], self._deadline):
            raise GroupError(f"no peer wrote the key {key!r} in time to the store at {self.address}")
        return self._store.get(key)

    def _has(self, keys: Sequence[str], deadline: float) -> bool:
        while not self._store.check(list(keys)):
            self._check()
            if time.monotonic() >= deadline:
                return False
            time.sleep(_POLL_S)
        return True
