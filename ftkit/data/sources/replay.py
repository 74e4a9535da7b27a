"""Report the progress of a loader that reads up to the job's position, so that it does not count as hung."""

from __future__ import annotations

import logging
import time

from ftkit.manager import Manager

logger = logging.getLogger(__name__)

_REPORT_S = 0.05
_LOG_S = 30.0
_SLOW = (
    "the loader %r has replayed %d of the %d batches that precede the job's position. ftkit.Lanes, or a "
    "sampler with a length, avoids that (docs/data.md)"
)


class Replay:
    """Tells the keeper, and now and then the log, that a loader has passed over another batch."""

    def __init__(self, manager: Manager, name: str) -> None:
        self._manager = manager
        self._name = name
        self._reported = self._logged = 0.0

    def __call__(self, done: int, total: int) -> None:
        """Report that the loader has reached batch `done` on its way to batch `total`."""
        now = time.monotonic()
        if now - self._reported < _REPORT_S:
            return
        if now - self._reported > _LOG_S:  # A new replay begins.
            self._logged = now
        self._reported = now
        with self._manager.section("data"):  # The keeper counts the start of a section as progress.
            if now - self._logged >= _LOG_S:
                self._logged = now
                logger.warning(_SLOW, self._name, done, total)
