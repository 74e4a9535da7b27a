"""Download in short bursts, so that other traffic on the same link does not wait behind the download.

An ordinary download keeps the queue of the slowest link full. Every message of an all-reduce would wait in
that queue, so a copy in the background would slow down each training step. This receiver requests one burst
at a time. The queue then never holds more than one burst.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Final

from transport.joiner.context import FetchContext, Source
from transport.joiner.link import Link
from transport.joiner.receive import Receiver

BURST_S: Final = 0.003
"""The target duration in seconds of one burst of a background download.

On a network with high latency, bursts are longer; see `ROUND_TRIPS`.
"""
ROUND_TRIPS: Final = 3
"""The minimum duration of a burst, in network round trips.

The link is idle for one round trip after each burst, so shorter bursts would waste too much bandwidth.
"""
MIN_BURST: Final = 64 << 10


def next_burst(nbytes: int, took_s: float, round_trip_s: float) -> int:
    """Return how many bytes to request next, given that the last `nbytes` bytes took `took_s` seconds.

    The size changes by a factor of two at most, because a single measurement may be far off.
    """
    factor = max(BURST_S, ROUND_TRIPS * round_trip_s) / max(took_s, 1e-9)
    return max(MIN_BURST, int(nbytes * min(2.0, max(0.5, factor))))


class PacedReceiver(Receiver):
    """A receiver that downloads in short bursts, so that it does not delay other network traffic.

    Requests to a source on the same host are not split into bursts.
    """

    def __init__(self, context: FetchContext, source: Source) -> None:
        super().__init__(context, source)
        self._burst = MIN_BURST
        self._round_trip_s = 0.0
        """The moving average of the time until the first byte of a response's body arrives.

        The time is in seconds, and includes the source's waits for the GIL and for its GPU. The size of a
        request grows with this time, so a busy source gets fewer and larger requests.
        """
        self._start = self._asked = 0
        """The byte offsets of the start and the end of the current burst."""
        self._at = self._end = 0
        """The byte offsets of the end of the received data and of the whole range."""
        self._since = 0.0
        """The time at which the current burst was requested, and later that at which its first byte came."""

    def _ask(self, link: Link, start: int, end: int) -> None:
        self._start = start
        self._at = start
        self._end = end
        self._since = time.monotonic()
        self._asked = end if link.is_local else min(end, start + self._burst)
        super()._ask(link, start, self._asked)

    def _read(self, link: Link, views: Sequence[memoryview]) -> int:
        if self._at == self._asked:
            self._ask(link, self._at, self._end)
        is_first = self._at == self._start  # The source sends the header before it has read any data.
        nbytes = link.read_into([views[0][: 1 if is_first else self._asked - self._at]])
        self._at = self._at + nbytes
        now = time.monotonic()
        if is_first:
            self._round_trip_s += (now - self._since - self._round_trip_s) / 8
            self._since = now
        elif self._at == self._asked == self._start + self._burst:
            self._burst = next_burst(self._burst, now - self._since, self._round_trip_s)
        return nbytes
