"""Read an epoch's batches of indices from a sampler as they are needed.

A short epoch is listed at once. The rest of a long or endless one is read in chunks. The replicas read these
chunks at different moments, so the sampler then draws from a private copy of the random generators.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from ftkit.data.randomness import Randomness, States, changed

CHUNK = 64
"""The number of batches that are read together."""
_AT_ONCE = 2**17
"""The number of indices that are listed when an epoch begins, which take about 6 MB."""
_MOST = 2**28
"""A sampler that declares more indices than this is never read to its end in advance."""


def limit_of(declared: int | None, batch_size: int) -> int:
    """Return how many batches to read in search of a sampler's end, or 0 if it counts as endless.

    The `declared` length may be an estimate, and an endless sampler often declares that of its dataset.
    """
    return 0 if declared is None or declared * batch_size > _MOST else 2 * declared + CHUNK


class BatchOrder:
    """The batches of an epoch, any of which can be computed from its position."""

    def __init__(self, total: int | None, indices: Callable[[int], Any]) -> None:
        self.total = total
        """The number of batches, or None while it is unknown."""
        self._compute = indices

    def indices(self, position: int) -> Any:
        """Return the sample indices of the batch at `position`."""
        return self._compute(position)

    def length(self, needed: int) -> int | None:
        """Make the first `needed` batches available, and return `total`."""
        return self.total

    def seek(self, position: int) -> bool:
        """Free the batches before `position`. Return False if that one was freed earlier."""
        return True

    def settle(self, position: int) -> None:
        """Advance the sampler's real generators for the next epoch, because this one ends at `position`."""


class _Chunk(NamedTuple):
    positions: range
    batches: list[Any]
    states: States
    """The random states after the sampler has yielded these batches."""


class LazyOrder(BatchOrder):
    """The batches of a sampler that can only be read in order."""

    def __init__(
        self,
        batches: Iterator[Any],
        randomness: Randomness,
        replay: Callable[[int, int], None],
        *,
        declared: int | None,
        batch_size: int,
    ) -> None:
        self.total = None
        self._batches = batches
        self._randomness = randomness
        self._replay = replay
        self._limit = limit_of(declared, batch_size)
        self._chunks: deque[_Chunk] = deque()
        self._first = self._num_read = 0
        self._read(max(CHUNK, min(self._limit, _AT_ONCE // (batch_size + 2))))
        self._paused = self._chunks[0].states

    def _read(self, number: int) -> None:
        batches = [*islice(self._batches, number)]
        positions = range(self._num_read, self._num_read + len(batches))
        self._chunks.append(_Chunk(positions, batches, self._randomness.get()))
        self._num_read = positions.stop
        if len(batches) < number:
            self.total = self._num_read

    def _chunk_at(self, position: int) -> _Chunk:
        return next((chunk for chunk in self._chunks if position < chunk.positions.stop), self._chunks[-1])

    def indices(self, position: int) -> Any:
        """Return the sample indices of a batch that `length` has read."""
        chunk = self._chunk_at(position)
        return chunk.batches[chunk.positions.index(position)]

    def length(self, needed: int) -> int | None:
        """Read until `needed` batches have been read or the sampler ends, and return `total`."""
        while self.total is None and self._num_read < needed:
            unneeded = (self._first - self._num_read) // CHUNK
            with self._randomness.using(dict(self._chunks[-1].states)):
                self._read(CHUNK * min(max(unneeded, 1), 16))
            if unneeded > 0:
                self.seek(self._first)
                self._replay(self._num_read, self._first)
        return self.total

    def seek(self, position: int) -> bool:
        """Free the chunks well before `position`. A script with several optimizers may go back one step."""
        self._first = position
        while len(self._chunks) > 1 and self._chunks[0].positions.stop + CHUNK <= position:
            self._chunks.popleft()
        return position >= self._chunks[0].positions.start

    def settle(self, position: int) -> None:
        """Run a finite sampler to its end, and give the real generators the states that it has reached."""
        position = max(position, self._limit)
        if self.total is None:
            self.seek(position)
            self.length(position + 1)
        states = self._chunk_at(position).states
        self._randomness.set({name: states[name] for name in changed(self._paused, states)})
