"""Track the clients that are fetching a published state, and the chunks that they still need.

If the state is withdrawn during a fetch, the server must keep a copy of these chunks. With each request, a
client sends the ID of its fetch and a bitmap of the chunks that it already has. For a client that sends
neither, only the rest of the current response is kept.
"""

from __future__ import annotations

import base64
import threading
import time
from typing import Final, Protocol

import numpy as np
import numpy.typing as npt

FETCH: Final = "x-fetch"
"""The HTTP header in which a client identifies its download.

One download uses several connections, and all of them send the same ID.
"""
HAVE: Final = "x-have"
"""The HTTP header in which a client reports which chunks it already has.

The value is a bitmap in base64. The server uses it to work out which data the client still needs.
"""
MAX_LISTED: Final = 1 << 16
"""The maximum number of chunks in a state for which clients still report which chunks they have.

The report is a request header with one bit per chunk. With more chunks, the header would be too long.
"""
MAX_FETCHES: Final = 1024
"""The maximum number of fetches that are remembered, including those whose connections have closed."""

Mask = npt.NDArray[np.bool_]
"""A boolean array with one flag per chunk."""


class Visitor(Protocol):
    """One client connection."""

    @property
    def span(self) -> tuple[int, int]:
        """Return the byte range of the data section that is still to be sent on this connection."""

    def gone(self) -> bool:
        """Return True if the client has closed the connection."""

    def abort(self) -> None:
        """Abort the connection."""


class Visits:
    """The record of who is downloading one published state, and what they still need.

    If the state is withdrawn during a download, this record tells the server which data to keep. Any thread
    may call the methods.
    """

    def __init__(self, num_chunks: int, chunk: int) -> None:
        self._num_chunks = num_chunks
        self._chunk = chunk
        self._lock = threading.Lock()
        self._visitors: dict[Visitor, str] = {}
        self._missing: dict[str, Mask | None] = {}
        self._last = time.monotonic()

    def see(self, visitor: Visitor, fetch: str, have: str) -> None:
        """Record that a request has arrived on the connection `visitor`.

        `fetch` is the ID of the client's download. `have` is the encoded bitmap of the chunks that the client
        already has. Each is empty if the request did not include it.
        """
        missing = None if not have else _parse(have, self._num_chunks)
        with self._lock:
            self._visitors[visitor] = fetch
            if len(self._missing) >= MAX_FETCHES:
                here = set(self._visitors.values())
                self._missing = {name: m for name, m in self._missing.items() if name in here}
            if fetch and (missing is not None or fetch not in self._missing):
                self._missing[fetch] = missing

    def leave(self, visitor: Visitor) -> None:
        """Record that a connection has closed."""
        with self._lock:
            self._visitors.pop(visitor, None)
            self._last = time.monotonic()

    def owed(self) -> Mask:
        """Return the chunks that at least one connected client still needs."""
        result = np.zeros(self._num_chunks, np.bool_)
        with self._lock:
            for visitor in self._here():
                fetch = self._visitors[visitor]
                if fetch:
                    missing = self._missing[fetch]
                    result |= True if missing is None else missing
                start, end = visitor.span
                if start < end:
                    result[start // self._chunk : -(-end // self._chunk)] = True
        return result

    def knows(self, fetch: str) -> bool:
        """Return True if a fetch with this ID has already made a request."""
        with self._lock:
            return bool(fetch) and fetch in self._missing

    @property
    def empty_s(self) -> float:
        """Return the number of seconds since a client was last connected."""
        with self._lock:
            now = time.monotonic()
            if self._here():
                self._last = now
            return now - self._last

    def abort(self) -> None:
        """Abort all connections."""
        with self._lock:
            visitors = list(self._visitors)
        for visitor in visitors:
            visitor.abort()

    def _here(self) -> list[Visitor]:
        return [visitor for visitor in self._visitors if not visitor.gone()]


def dump(have: Mask) -> str:
    """Encode which chunks a client already has, as the value of an HTTP header."""
    return base64.b64encode(np.packbits(have).tobytes()).decode()


def _parse(have: str, num_chunks: int) -> Mask | None:
    """Decode the header in which a client lists the chunks that it has.

    The result is inverted: it is True for each chunk that the client lacks. Return None if the header is
    invalid.
    """
    try:
        raw = base64.b64decode(have, validate=True)
    except ValueError:
        return None
    if len(raw) != -(-num_chunks // 8):
        return None
    return ~np.unpackbits(np.frombuffer(raw, np.uint8), count=num_chunks).astype(np.bool_)
