"""Track which chunks to fetch next, from which source, and whether the state is complete.

This module only does bookkeeping: it uses no sockets, clock or locks (the caller holds a lock). Chunks are
assigned in extents, which are runs of consecutive chunks. Each chunk comes entirely from one source, so that
a corrupt chunk can be attributed to that source. A partly received chunk is fetched again.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

MAX_RUN: Final = 8
"""The maximum number of consecutive chunks that one HTTP request asks for."""
NOBODY: Final[frozenset[str]] = frozenset()

Mask = npt.NDArray[np.bool_]
"""A boolean array with one flag per chunk."""


@dataclass(frozen=True, slots=True)
class Extent:
    """A byte range of consecutive chunks that is fetched with one request.

    `avoid` lists the sources that were too slow or sent bad data for these chunks. Those sources are asked
    again only if no other source is usable.
    """

    start: int
    end: int
    avoid: frozenset[str] = NOBODY


class Checklist:
    """The checklist of a download, with one entry per fixed-size chunk of the state.

    It records whether each chunk is missing, has arrived, or is verified. Download threads take their next
    work from this list. Chunks are assigned in order, starting at the index `first` and wrapping around at
    the end.
    """

    def __init__(self, size: int, chunk: int, *, first: int = 0) -> None:
        self.size = size
        self.chunk = chunk
        self.first = first
        self.num_chunks = -(-size // chunk)
        self.max_run = MAX_RUN
        self.open: Mask = np.ones(self.num_chunks, np.bool_)
        """The chunks that a download thread can take next, as one boolean per chunk.

        These chunks have not arrived, and no thread is downloading them.
        """
        self.verified: Mask = np.zeros(self.num_chunks, np.bool_)
        self.avoided: Mask = np.zeros(self.num_chunks, np.bool_)
        """A mask of the chunks that a source has failed to deliver.

        The next attempt to fetch such a chunk should use a different source.
        """
        self._avoid = [NOBODY] * self.num_chunks
        self._expected: list[bytes | None] = [None] * self.num_chunks
        self._digests: list[bytes | None] = [None] * self.num_chunks
        self._suppliers = [""] * self.num_chunks
        self._known = 0  # The expected digests of all chunks before this index are known.

    @property
    def complete(self) -> bool:
        """Return True if all chunks are verified."""
        return bool(self.verified.all())

    def bounds(self, number: int) -> tuple[int, int]:
        """Return the byte range of a chunk."""
        return number * self.chunk, min(self.size, (number + 1) * self.chunk)

    def take(
        self, source: str, usable: Collection[str], num_workers: int, allowed: Mask | None = None
    ) -> Extent | None:
        """Reserve the next range of consecutive chunks for `source` to send, and return the range.

        If the mask `allowed` is given, only its chunks are considered. The result is None if no chunk is
        available.
        """
        wanted = self.open if allowed is None else self.open & allowed
        for number in self._in_order(wanted):
            avoid = self._avoid[number]
            if source in avoid and any(other not in avoid for other in usable):
                continue
            per_worker = int(self.open.sum()) // (2 * max(1, num_workers))
            end = min(self.num_chunks, number + min(self.max_run, max(1, per_worker)))
            last = number + 1
            while last < end and wanted[last] and self._avoid[last] == avoid:
                last += 1
            self.open[number:last] = False
            return Extent(number * self.chunk, min(self.size, last * self.chunk), avoid)
        return None

    def _in_order(self, wanted: Mask) -> Iterator[int]:
        found = np.flatnonzero(wanted)
        turn = int(np.searchsorted(found, self.first))
        for part in (found[turn:], found[:turn]):
            yield from map(int, part)

    def give_back(self, start: int, end: int, avoid: Iterable[str] = ()) -> None:
        """Put the unfinished part of a request back on the list of chunks to download.

        That part is the bytes from `start` to `end`. `avoid` lists the sources that should not be asked for
        these chunks again.
        """
        # The range is empty if all chunks have arrived.
        for number in range(-(-start // self.chunk), -(-end // self.chunk)):
            self._open(number, frozenset(avoid))

    def _open(self, number: int, avoid: frozenset[str]) -> None:
        self._avoid[number], self.avoided[number] = avoid, bool(avoid)
        self.open[number] = True

    def hashed(self, number: int, source: str, digest: bytes) -> bool | None:
        """Record the checksum that was computed from a received chunk.

        Return whether the chunk is correct. The expected checksum is downloaded separately, so it may still
        be unknown. The result is None in that case.
        """
        self._suppliers[number] = source
        self._digests[number] = digest
        return self._compare(number)

    def expected(self, number: int) -> bytes | None:
        """Return the expected checksum of a chunk, or None if it is not known yet."""
        return self._expected[number]

    def expect(self, number: int, digest: bytes) -> bool | None:
        """Record the checksum that a chunk should have, according to a source.

        Return whether the received data has this checksum. The result is None if the chunk has not arrived
        yet or is already verified.
        """
        self._expected[number] = digest
        return self._compare(number)

    def _compare(self, number: int) -> bool | None:
        digest = self._digests[number]
        expected = self._expected[number]
        if digest is None or expected is None or self.verified[number]:
            return None
        return digest == expected

    def verify(self, number: int) -> None:
        """Record that a chunk is correct and in the destination, whether it was received or reused."""
        assert not self.verified[number]
        self.open[number] = False
        self.verified[number] = True

    def reject(self, number: int) -> str:
        """Queue a corrupt chunk to be downloaded again, and return the address of the source that sent it."""
        self._digests[number] = None
        self._open(number, frozenset([self._suppliers[number]]))
        return self._suppliers[number]

    def next_unknown(self, limit: int) -> tuple[int, int] | None:
        """Return the next range of chunks for which the source's checksums have not been downloaded yet.

        The result is a range of at most `limit` chunk indices. It is None if all checksums are known.
        """
        first = self._known
        while first < self.num_chunks and self._expected[first] is not None:
            first += 1
        self._known = first
        if first == self.num_chunks:
            return None
        last = first
        while last < min(self.num_chunks, first + limit) and self._expected[last] is None:
            last += 1
        return first, last
