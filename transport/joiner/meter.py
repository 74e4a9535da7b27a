"""Measure how fast each source sends during a fetch, and detect sources that are slower than `min_rate`.

This module uses no threads. The caller holds the lock `FetchContext.changed` and passes the current time.
"""

from __future__ import annotations

from typing import Final

from transport.api import Progress, SourceProgress
from transport.joiner.context import FetchContext

WINDOW_S: Final = 1.0
"""The number of seconds over which a source's transfer rate is averaged."""


class SourceMeter:
    """Measures how fast each source sends during one download.

    The rates are used for progress reports and for warnings about slow sources.
    """

    def __init__(self, context: FetchContext) -> None:
        self._context = context
        self._at = context.started
        self._marks: dict[str, int] = {}
        self._rates: dict[str, float] = {}
        self._busy: set[str] = set()
        self._warned: set[str] = set()

    @property
    def next_look(self) -> float:
        """Return the time at which the transfer rates are next due to be updated."""
        return self._at + WINDOW_S

    def look(self, now: float, floor: float) -> list[tuple[str, float]]:
        """Update the transfer rates if an update is due, and return the sources that are too slow.

        A source is too slow if it sent less than `floor` bytes per second. Only sources that were sending at
        both the start and the end of the measurement are checked. The result lists `(address, rate)` pairs.
        Each source is reported at most once per fetch.
        """
        if now < self.next_look:
            return []
        result = []
        everyone = (*self._context.sources, *self._context.peers)
        busy = {source.address for source in everyone if source.num_busy and source.dead is None}
        for source in everyone:
            address = source.address
            rate = (source.bytes_received - self._marks.get(address, 0)) / (now - self._at)
            self._rates[address] = rate
            self._marks[address] = source.bytes_received
            if address in busy & self._busy - self._warned and rate < floor:
                self._warned.add(address)
                result.append((address, rate))
        self._at = now
        self._busy = busy
        return result

    def report(self, now: float, *, whole: bool = False) -> Progress:
        """Return a progress report for the download.

        By default, it shows recent transfer rates. With `whole=True`, it shows averages over the whole
        download.
        """
        context = self._context
        assert context.manifest is not None
        span = max(1e-9, now - context.found)
        sources = []
        for source in (*context.sources, *context.peers):
            rate = source.bytes_received / span
            sources.append(
                SourceProgress(
                    address=source.address,
                    bytes_received=source.bytes_received,
                    rate=rate if whole else self._rates.get(source.address, rate),
                    state=source.last,
                    failed=source.dead is not None,
                    joiner=source.peer is not None,
                )
            )
        return Progress(
            version=context.version,
            bytes_done=context.bytes_done + context.bytes_skipped,
            bytes_total=context.manifest.size + context.bytes_skipped,
            num_sources=sum(source.dead is None for source in context.sources),
            elapsed_s=now - context.found,
            bytes_kept=context.bytes_kept + context.bytes_skipped,
            rate=sum(source.rate for source in sources),
            sources=tuple(sources),
            bytes_over_group=context.bytes_over_group,
        )


def summary(progress: Progress) -> str:
    """Return a one-line summary of a completed fetch for the log."""
    parts = [
        f"{source.address}{' (a joiner)' if source.joiner else ''} {_mb(source.bytes_received)} MB"
        for source in progress.sources
        if source.bytes_received
    ]
    kept = f", {_mb(progress.bytes_kept)} MB were already present" if progress.bytes_kept else ""
    return (
        f"fetched version {progress.version}: {_mb(progress.bytes_total)} MB in {progress.elapsed_s:.3f} s "
        f"({progress.rate / 1e9:.2f} GB/s){kept}{': ' if parts else ''}{', '.join(parts)}"
    )


def _mb(count: int) -> str:
    return f"{count / 1e6:.1f}"
