"""Cache the checksums of CPU tensors for as long as nothing writes to the tensors.

First, the kernel is asked to record writes to a tensor's memory pages. Then a background thread computes the
checksums. Every lookup asks the kernel whether a page has been written since then (invariant I14 in
ARCHITECTURE.md). After a write, the lookup returns nothing, and the caller must read the tensor itself. The
cache does not rely on `requires_grad` or on torch's version counters.

The kernel does not notice a bit that flips because of a hardware fault. `reread` therefore compares the
cached checksums with the memory.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import torch

from ftkit.runtime.state.region import Region, new_buffer
from ftkit.runtime.state.unchanged.writes import WriteWatch, inner_pages, shared_mappings
from transport.state.manifest import DEFAULT_CHUNK, checksum

REST = 3
"""The ratio of sleeping time to working time while `reread` verifies the cached checksums.

With a value of 3, it uses at most a quarter of a CPU core.
"""

FIRST_REST_S = 0.05
"""How many seconds `reread` waits before it starts to verify the cached checksums.

`reread` is started right after the replicas have compared their states, which is already a slow step. The
wait keeps it from slowing that step further.
"""


@dataclass(frozen=True, slots=True)
class _Entry:
    region: Region
    edges: bytes
    """A copy of the bytes at both ends of the tensor that do not fill a whole memory page.

    Other objects share those two pages, so a write to the pages says nothing about the tensor. A lookup
    compares these bytes directly instead.
    """
    pieces: tuple[bytes, ...]
    """One checksum for each piece of the tensor. A state transfer compares tensors in such pieces."""
    total: int
    """The sum of the tensor's memory as 8-byte integers.

    `ftkit.runtime.state.digest` uses this sum to check that all replicas have equal weights.
    """
    later: list[int] = field(default_factory=list, compare=False)
    """The value that `Checksums.remember` has cached for this tensor, as a list of zero or one items."""


class Checksums:
    """The cache of tensor checksums for one rank.

    Only one thread at a time may call `learn` or `reread`.
    """

    def __init__(self, piece_bytes: int = DEFAULT_CHUNK) -> None:
        self._piece_bytes = piece_bytes
        self._entries: dict[tuple[torch.device, int, int], _Entry] = {}
        self._scanned: dict[tuple[torch.device, int, int], _Entry | None] = {}
        """The cache entries that `scanned_ahead` has already checked. Each is removed at its first lookup."""
        self._closed = threading.Event()
        self.has_served_digest = False
        """Whether a cached sum was used to compare the replicas' states since `reread` last started.

        If so, `reread` should run again, to verify that the cache still matches the memory.
        """

    @cached_property
    def _watch(self) -> WriteWatch:
        return WriteWatch()

    def pieces(self, memory: torch.Tensor, piece_bytes: int) -> Sequence[bytes] | None:
        """Return the cached checksums of a contiguous tensor, one for every `piece_bytes` bytes.

        The result is None if the cache has no valid checksums. The caller must then hash the tensor itself.
        """
        entry = self._current(memory) if piece_bytes == self._piece_bytes else None
        return None if entry is None else entry.pieces

    def total(self, tensor: torch.Tensor) -> int | None:
        """Return the cached sum of a tensor's memory, read as 8-byte integers.

        The result is None if the cache has no valid sum. The caller must then compute the sum itself.
        """
        entry = self._current(tensor)
        self.has_served_digest |= entry is not None
        return None if entry is None else entry.total

    def remember(self, tensor: torch.Tensor, compute: Callable[[torch.Tensor], int]) -> int:
        """Return `compute(tensor)`, from the cache if possible.

        The result is cached only for a tensor whose checksums are cached, and it expires with those
        checksums. Only one result is stored per tensor, so all calls must pass the same function. The tensor
        must not change during the call.
        """
        entry = self._current(tensor)
        if entry is None:
            return compute(tensor)
        self.has_served_digest = True
        entry.later[:] = entry.later or [compute(tensor)]
        return entry.later[0]

    def _current(self, tensor: torch.Tensor) -> _Entry | None:
        if not self._entries or not tensor.is_contiguous():
            return None
        entry = self._unwritten((tensor.device, tensor.data_ptr(), tensor.nbytes))
        if entry is None:
            return None
        edges = (ctypes.string_at(entry.region.address + at, end - at) for at, end in _edges(entry.region))
        return entry if b"".join(edges) == entry.edges else None

    def _unwritten(self, key: tuple[torch.device, int, int]) -> _Entry | None:
        entry = self._entries.get(key)
        if entry is None or not entry.region.exists:
            return None
        if self._scanned.pop(key, None) is not entry and self._watch.is_written(*inner_pages(*key[1:])):
            return None
        # `learn` removes an entry before it makes the kernel forget the writes, perhaps during this scan.
        return entry if self._entries.get(key) is entry else None

    @contextmanager
    def scanned_ahead(self) -> Iterator[None]:
        """Check all cached tensors for writes now, so that lookups inside the `with` block are fast.

        A joining replica does this while it waits for the sender. The first lookup of each tensor then skips
        the check. Inside the block, do not write to a tensor before looking up its checksums, because the
        write would go unnoticed (invariant I14).
        """
        self._scanned = {key: self._unwritten(key) for key in list(self._entries)}
        try:
            yield
        finally:
            self._scanned = {}

    def has(self, region: Region) -> bool:
        """Return whether the cache has checksums for this memory region, even if they are out of date."""
        return region.key in self._entries

    def tracks(self, tensor: torch.Tensor) -> bool:
        """Return whether the cache has checksums for this tensor, even if they are out of date."""
        return (tensor.device, tensor.data_ptr(), tensor.nbytes) in self._entries

    def likely(self, region: Region) -> Sequence[bytes] | None:
        """Return a tensor's cached checksums if they are probably still valid, and otherwise None.

        The kernel tracks writes only for whole memory pages. Unlike `pieces`, this method does not check the
        partial pages at the two ends of the tensor, so it can miss a write there.
        """
        entry = self._unwritten(region.key)
        return None if entry is None else entry.pieces

    def learn(
        self, regions: Iterable[Region], again: Iterable[Region] = (), stop: Callable[[], bool] = bool
    ) -> None:
        """Fill the cache with the checksums of `regions`, and drop all other entries.

        A region is hashed only if it has no entry yet or has been written to. The regions in `again` are
        hashed even if their entries look valid. The method returns early once `stop` returns True.
        """
        wanted = _without_overlaps(region for region in regions if region.device.type == "cpu")
        keys = {region.key for region in wanted} - {region.key for region in again}
        self._entries = {key: entry for key in keys if (entry := self._unwritten(key))}
        missing = [region for region in wanted if not self.has(region)]
        if not missing or self._piece_bytes % 8 or self._closed.is_set() or not self._watch.is_available:
            return
        shared, buffer = shared_mappings(), new_buffer(self._piece_bytes)
        for region in missing:
            if stop() or self._closed.is_set():
                return
            start, end = inner_pages(region.address, region.nbytes)
            memory = region.memory()
            if memory is None or memory.is_pinned() or any(a < end and start < b for a, b in shared):
                continue  # a device or another process could write to it unseen
            if self._watch.start(start, end):
                with suppress(OSError):  # the tensor is gone, or this rank is shutting down
                    self._entries[region.key] = self._read(region, buffer, stop=stop)

    def reread(self) -> None:
        """Hash all cached tensors again, with pauses, and drop the cached checksums that no longer match."""
        self.has_served_digest, buffer = False, new_buffer(self._piece_bytes)
        self._closed.wait(FIRST_REST_S)
        for key, entry in list(self._entries.items()):
            with suppress(OSError):
                if self._read(entry.region, buffer, rest=REST) != entry:
                    self._entries.pop(key, None)

    def _read(
        self, region: Region, buffer: memoryview, *, rest: float = 0, stop: Callable[[], bool] = bool
    ) -> _Entry:
        edges = b"".join(bytes(piece) for edge in _edges(region) for piece in region.read(*edge))
        pieces, total, begun = [], 0, time.thread_time()
        for piece in region.read(0, region.nbytes, buffer):
            words = len(piece) // 8
            pieces.append(checksum([piece]))
            total += int(np.frombuffer(piece, np.int64, words).sum()) + sum(piece[8 * words :])
            if self._closed.wait(rest * (time.thread_time() - begun)) or stop():
                raise InterruptedError
            begun = time.thread_time()
        return _Entry(region, edges, tuple(pieces), (total + 2**63) % 2**64 - 2**63)

    def forget(self) -> None:
        """Empty the cache, so that all tensors are hashed again when the replicas next compare them."""
        self._entries = {}

    def close(self) -> None:
        """Make `learn` and `reread` return soon, and stop watching memory."""
        self._closed.set()
        self.forget()
        if "_watch" in vars(self):
            self._watch.close()


def _edges(region: Region) -> tuple[tuple[int, int], tuple[int, int]]:
    start, end = inner_pages(region.address, region.nbytes)
    return (0, start - region.address), (end - region.address, region.nbytes)


def _without_overlaps(regions: Iterable[Region]) -> list[Region]:
    """Return a subset of the regions in which no two regions overlap.

    Hashing a region resets the kernel's record of writes to its pages. If a second region shared those pages,
    earlier writes to it would be forgotten, and its outdated checksums would look valid.
    """
    kept: list[Region] = []
    for region in sorted(regions, key=lambda region: (region.address, -region.nbytes)):
        if not kept or region.address >= kept[-1].address + kept[-1].nbytes:
            kept.append(region)
    return kept
