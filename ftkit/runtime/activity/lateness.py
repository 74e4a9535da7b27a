"""Notice that this rank keeps its peers waiting in local training, and tell the keeper (invariant L7).

A slow replica may reach a round much later than its peers, so their wait has no short limit. Instead, the
late rank watches its own inner steps. The keeper then treats an overdue group as it treats any hang.
"""

from __future__ import annotations

import logging
import time

from ftkit.core.hang import PATIENCE, SECTION_TIMEOUTS
from ftkit.groups.ballots import ALL, BallotBox
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.activity.waits import Waits

logger = logging.getLogger(__name__)


class Lateness:
    """The time for which the peers have waited for this rank while it has made no progress."""

    def __init__(self, progress: ProgressReporter, waits: Waits, timeout_s: float) -> None:
        self._progress = progress
        self._waits = waits
        self._timeout_s = timeout_s
        self._unmissed_at = self._checked_at = time.monotonic()
        self._warns_after_s = PATIENCE * timeout_s

    def check(self, votes: BallotBox) -> None:
        """Mark this rank as overdue if it is, or warn if a peer is late. The watchdog calls this often."""
        now = time.monotonic()
        progress = self._progress
        was_suspended = now - self._checked_at > self._timeout_s / 2
        self._checked_at = now
        if was_suspended or self._waits.read().num_operations or not votes.is_missed(ALL):
            self._unmissed_at = now
        name, section_s = progress.section
        allowed_s = (section_s or SECTION_TIMEOUTS * self._timeout_s) if name else 0.0
        since = progress.since
        if now - max(since, self._unmissed_at) >= self._timeout_s and now - since >= allowed_s:
            progress.note_overdue(since)
        if (began := votes.waiting_since()) is not None and now - began > self._warns_after_s:
            self._warns_after_s = 2 * (now - began)
            logger.warning(
                "this replica has waited %.0f s for its peers to reach a round. A replica that finishes no "
                "inner step for %g s (timeout) meanwhile is excluded, unless it is in a manager.section()",
                now - began,
                self._timeout_s,
            )
