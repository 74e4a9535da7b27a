"""Remember the checksums of tensors in host memory for as long as nothing writes to them.

A checksum is computed in the background, after the kernel has started to watch the tensor's pages. Each use
first asks the kernel whether a page has been written since (I14). If one has, the caller gets no checksum and
reads the tensor itself. Neither `requires_grad` nor torch's version counters play a part.

A bit that flips in hardware is no write, so `reread` checks the remembered sums against the memory.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
import torch

from ftkit.runtime.unchanged.region import Region
from ftkit.runtime.unchanged.writes import WriteWatch, inner_pages, shared_mappings
from transport.state.manifest import DEFAULT_CHUNK, checksum

REST = 3
"""How many times as long as it has worked `reread` pauses, so that it takes a quarter of a core at most."""


@dataclass(frozen=True, slots=True)
class _Entry:
    region: Region
    edges: bytes
    """The bytes before the first and after the last whole page. Other objects share those two pages."""
    pieces: tuple[bytes, ...]
    """The transport's checksum of each piece."""
    total: int
    """The sum that `ftkit.runtime.digest` would compute."""
    later: list[int] = field(default_factory=list, compare=False)
    """The result that `remember` has stored, if any."""


class Checksums:
    """The remembered checksums of one rank. One thread at a time may call `learn` and `reread`."""

    def __init__(self, piece_bytes: int = DEFAULT_CHUNK) -> None:
        self._piece_bytes = piece_bytes
        self._entries: dict[tuple[torch.device, int, int], _Entry] = {}
        self._closed = threading.Event()
        self.has_served_digest = False
        """Whether a digest has used a remembered sum since `reread` last started."""

    @cached_property
    def _watch(self) -> WriteWatch:
        return WriteWatch()

    def pieces(self, memory: torch.Tensor, piece_bytes: int) -> Sequence[bytes] | None:
        """Return the checksums of a contiguous tensor's pieces, or None if the tensor must be read."""
        entry = self._current(memory) if piece_bytes == self._piece_bytes else None
        return None if entry is None else entry.pieces

    def total(self, tensor: torch.Tensor) -> int | None:
        """Return the sum of a tensor's memory as 8-byte integers, or None if the tensor must be read."""
        entry = self._current(tensor)
        self.has_served_digest |= entry is not None
        return None if entry is None else entry.total

    def remember(self, tensor: torch.Tensor, compute: Callable[[torch.Tensor], int]) -> int:
        """Return `compute(tensor)`, which is computed only once while the tensor has remembered checksums.

        All calls must pass the same function, and the tensor must not change during the call.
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
        if entry is None or not entry.region.exists or self._watch.is_written(*inner_pages(*key[1:])):
            return None
        # `learn` removes an entry before it makes the kernel forget the writes, perhaps during this scan.
        return entry if self._entries.get(key) is entry else None

    def has(self, region: Region) -> bool:
        """Return whether checksums were computed for a region, even if they are out of date."""
        return region.key in self._entries

    def likely(self, region: Region) -> Sequence[bytes] | None:
        """Like `pieces`, but ignore the first and the last page, so that no memory has to be read."""
        entry = self._unwritten(region.key)
        return None if entry is None else entry.pieces

    def learn(
        self, regions: Iterable[Region], again: Iterable[Region] = (), stop: Callable[[], bool] = bool
    ) -> None:
        """Remember the checksums of exactly these regions, and hash those that are new or were written.

        The regions in `again` are hashed in any case. The method returns early once `stop` returns True.
        """
        wanted = _without_overlaps(region for region in regions if region.device.type == "cpu")
        keys = {region.key for region in wanted} - {region.key for region in again}
        self._entries = {key: entry for key in keys if (entry := self._unwritten(key))}
        missing = [region for region in wanted if not self.has(region)]
        if not missing or self._piece_bytes % 8 or self._closed.is_set() or not self._watch.is_available:
            return
        shared, buffer = shared_mappings(), memoryview(bytearray(self._piece_bytes))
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
        """Read all tensors again, slowly, and forget the checksums that no longer match the memory."""
        self.has_served_digest, buffer = False, memoryview(bytearray(self._piece_bytes))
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
        """Forget all checksums, so that the next comparison reads the memory itself."""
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
    """Drop regions that overlap another, because watching one anew would hide writes to the other."""
    kept: list[Region] = []
    for region in sorted(regions, key=lambda region: (region.address, -region.nbytes)):
        if not kept or region.address >= kept[-1].address + kept[-1].nbytes:
            kept.append(region)
    return kept
