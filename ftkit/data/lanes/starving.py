"""Warn about lanes that may wait forever, because the lanes before them never end."""

from __future__ import annotations

import logging
from collections.abc import Callable

from ftkit.data.lanes.source import LanedSource
from ftkit.runtime.feature import Feature

logger = logging.getLogger(__name__)

LONG = 10_000
"""From this many batches on, a lane may be endless."""
_EVERY = 256

_WAITING = (
    "%d of the %d lanes of the loader %r wait for the end of other lanes, of which one has run for %d "
    "batches. If the lanes are endless, the waiting ones are never trained; pass interleave=True to "
    "ftkit.Lanes"
)


class StarvingLanes(Feature):
    """Looks at the table of a loader's lanes now and then, and at the end of the training."""

    def __init__(self, name: str, source: Callable[[], LanedSource | None]) -> None:
        self._name = name
        self._source = source
        self._num_commits = 0
        self._has_warned = False

    def on_commit(self) -> None:
        """Warn if a lane has become very long."""
        self._num_commits += 1
        if not self._num_commits % _EVERY:
            self._check(has_ended=False)

    def before_exit(self, *, ended: bool) -> None:
        """Warn if the training has ended before any lane of a function has. A file is known to end."""
        self._check(has_ended=ended)

    def _check(self, *, has_ended: bool) -> None:
        source = self._source()
        if self._has_warned or source is None or (table := source.table) is None:
            return
        longest = max((cursor.position for cursor in table.cursors.values()), default=0) // table.batch_size
        are_all_open = table.num_begun == len({cursor.number for cursor in table.cursors.values()})
        is_suspect = longest >= LONG or (has_ended and are_all_open and source.is_function)
        if is_suspect and (waiting := table.num_waiting()):
            self._has_warned = True
            logger.warning(_WAITING, waiting, table.num_lanes, self._name, longest)
