"""Fetch this rank's part of a sharded state from sources that use a different sharding layout.

Each shard is fetched separately, from all sources that hold it. The fetches start together once the manifests
of all shards are known.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

from transport.api import Progress
from transport.errors import VersionMismatch
from transport.joiner.context import FetchSettings
from transport.joiner.fetch import Fetch
from transport.joiner.reshard import Resharding, Selection
from transport.state.destination import Destination

_T = TypeVar("_T")


class ShardedFetch:
    """One fetch from several shards. Call `run` once; any other thread may call `abort`."""

    def __init__(
        self,
        shards: Sequence[Sequence[str]],
        version: str,
        into: object,
        settings: FetchSettings,
        *,
        prefer: int,
    ) -> None:
        if not shards:
            raise ValueError("a fetch needs at least one shard")
        self.version = version
        self._into = into
        self._progress = settings.progress
        self._prefer = prefer
        self._pool = settings.pool
        self._lock = threading.Lock()
        self._reports: dict[int, Progress] = {}
        settings = replace(settings, streams=max(1, settings.streams // len(shards)))
        # Each shard has two fetches: one for its large parts and one for its small parts.
        self._fetches = [
            Fetch(sources, version, None, replace(settings, progress=self._reporter(number)))
            for number, sources in enumerate(sources for sources in shards for _ in range(2))
        ]

    def run(self) -> object:
        """Fetch the state and return it."""
        try:
            manifests = self._side_by_side([fetch.open for fetch in self._fetches])
            for number, (one, other) in enumerate(zip(manifests[::2], manifests[1::2], strict=True)):
                if one.etag != other.etag:
                    raise VersionMismatch(
                        f"the sources of shard {number} disagree about its tensors' names, shapes or layout"
                    )
            resharding = Resharding(manifests[::2], self._into, prefer=self._prefer)
            parts = zip(self._fetches, itertools.chain(*resharding.selections), strict=True)
            self._side_by_side([partial(_receive, fetch, selection) for fetch, selection in parts])
        finally:
            for fetch in self._fetches:
                fetch.end()
        return resharding.result()

    def abort(self, error: BaseException) -> None:
        """Abort the fetch from another thread, so that `run` raises `error` immediately."""
        for fetch in self._fetches:
            fetch.abort(error)

    def _side_by_side(self, steps: Sequence[Callable[[], _T]]) -> list[_T]:
        """Run the functions in parallel and return their results. If one raises, abort all fetches."""
        results: dict[int, _T] = {}
        errors: list[BaseException] = []

        def take(number: int) -> None:
            try:
                results[number] = steps[number]()
            except BaseException as error:
                errors.append(error)
                self.abort(error)

        tasks = [self._pool.start(partial(take, number), "transport-shard") for number in range(len(steps))]
        for task in tasks:
            task.wait()
        if errors:
            raise errors[0]
        return [results[number] for number in range(len(steps))]

    def _reporter(self, number: int) -> Callable[[Progress], None] | None:
        progress = self._progress
        if progress is None:
            return None

        def report(one: Progress) -> None:
            with self._lock:
                self._reports[number] = one
                if len(self._reports) == len(self._fetches):
                    progress(_sum(self._reports.values()))

        return report


def _receive(fetch: Fetch, selection: Selection) -> None:
    fetch.receive(Destination(selection.manifest, selection.into), selection)


def _sum(reports: Collection[Progress]) -> Progress:
    """Return the combined progress of several fetches."""
    last = max(reports, key=lambda report: report.elapsed_s)
    return replace(
        last,
        bytes_done=sum(report.bytes_done for report in reports),
        bytes_total=sum(report.bytes_total for report in reports),
        bytes_kept=sum(report.bytes_kept for report in reports),
        num_sources=sum(report.num_sources for report in reports),
        rate=sum(report.rate for report in reports),
        sources=tuple(source for report in reports for source in report.sources),
    )
