"""Download ranges of chunks from one source over one connection, and write them to the local tensors.

This module also decides when a request is so slow that another source should send the rest. `worker.py`
handles errors.
"""

from __future__ import annotations

import re
import statistics
import time
from collections.abc import Sequence
from typing import Final

from transport import wire
from transport.joiner.ask import ask
from transport.joiner.context import FetchContext, Over, Source
from transport.joiner.ledger import Extent
from transport.joiner.link import Garbled, Link, Reply
from transport.source import visits

SLOWER: Final = 4
"""The factor by which a request may exceed its expected duration.

After that, another source may be asked for the rest of the data. The expected duration is based on the median
transfer rate of the sources.
"""
CONTENT_RANGE: Final = re.compile(r"bytes (\d{1,18})-(\d{1,18})/(\d{1,18})")


class Overdue(Exception):
    """A range of chunks is arriving too slowly, and another source is available to send the rest."""


class Receiver:
    """Receives ranges of chunks from one source over one connection, and writes them to the destination."""

    def __init__(self, context: FetchContext, source: Source) -> None:
        self.context = context
        self.source = source
        self._extent: Extent | None = None
        """The range of chunks that is currently being received."""
        self._begun = 0.0

    def check(self) -> None:
        """Raise an error if the fetch has ended, or if the source has been dropped or is too slow."""
        self.context.check()
        if self.source.dead is not None:
            raise Over  # Another connection has found the source dead; only this stream stops.
        if self._extent is not None and self._overdue(self._extent) and self._others(self._extent):
            raise Overdue

    def _others(self, extent: Extent) -> bool:
        return bool(self.context.usable() - extent.avoid - {self.source.address})

    def _overdue(self, extent: Extent) -> bool:
        """Return whether the current request is taking too long.

        The expected duration is based on the median transfer rate of the sources. A grace period is added.
        That period is shorter when other download threads are idle, as they are near the end of a fetch.
        """
        settings = self.context.settings
        grace_s = settings.slow_s if self.context.num_idle else settings.stall_s
        late = time.monotonic() - self._begun - grace_s
        if late < 0:
            return False
        rates = [s.rate for s in self.context.sources if s.rate and s.dead is None]
        return bool(rates) and late > SLOWER * (extent.end - extent.start) / statistics.median(rates)

    def extent(self, link: Link, extent: Extent) -> None:
        """Request a range of consecutive chunks, and write the data to the destination tensors.

        The request may end early, for example if the connection breaks. The missing chunks then go back on
        the list of chunks to download.
        """
        context = self.context
        source = self.source
        _, ledger, destination = context.work
        at = extent.start
        avoid = extent.avoid
        with context.changed:
            source.num_busy += 1
        self._extent = extent
        self._begun = time.monotonic()
        try:
            self._ask(link, extent.start, extent.end)
            while at < extent.end:
                chunk = at // ledger.chunk
                views = destination.views(*ledger.bounds(chunk))
                while views:
                    n = self._read(link, views)
                    with context.changed:
                        source.received(n)
                    if views := wire.advance(views, n):
                        self.check()
                context.check_chunk(chunk, source)
                at = ledger.bounds(chunk)[1]
                self.check()
        except Overdue:
            avoid |= {source.address}
            raise
        finally:
            self._extent = None
            with context.changed:
                source.num_busy -= 1
                ledger.give_back(at, extent.end, avoid)
                source.busy_s += time.monotonic() - self._begun
                if at < extent.end:
                    context.changed.notify_all()

    def _read(self, link: Link, views: Sequence[memoryview]) -> int:
        return link.read_into(views)

    def _ask(self, link: Link, start: int, end: int) -> None:
        manifest, ledger, _ = self.context.work
        selection = self.context.selection
        if selection is not None:
            query = f"rows?at={selection.spec(start, end)}"
            reply = ask(link, self.context.version, query, {"If-Match": f'"{manifest.etag}"'})
            if reply.status != 200 or reply.length != end - start:
                raise Garbled("the source sent a different number of bytes than requested")
            return
        # A joiner never sends over a process group, so it is not asked to.
        what = self.context.route("data") if self.source.peer is None else "data?joiner=1"
        headers = {"Range": f"bytes={start}-{end - 1}", "If-Match": f'"{manifest.etag}"'}
        if self.context.part is None and manifest.num_chunks <= visits.MAX_LISTED:
            headers[visits.HAVE] = visits.dump(ledger.verified)
        _check_range(ask(link, self.context.version, what, headers), start, end)


def _check_range(reply: Reply, start: int, end: int) -> None:
    """Raise unless the response body is exactly the requested byte range."""
    found = CONTENT_RANGE.fullmatch(reply.headers.get("content-range", ""))
    fits = reply.status == 206 and reply.length == end - start and found is not None
    if not fits or found is None or (int(found[1]), int(found[2]) + 1) != (start, end):
        raise Garbled("the source sent a different byte range than requested")
