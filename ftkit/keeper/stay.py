"""Tell the ranks that keep the final state for the writer when their wait is over (invariant I24).

`review_stay` in `core/ending.py` makes the decision.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.ending import PeerDuty, review_stay
from ftkit.core.model import Finished
from ftkit.keeper import messages as msg
from ftkit.keeper.core_driver import CoreDriver
from ftkit.keeper.replica_group import ReplicaGroup

logger = logging.getLogger(__name__)

_LOOK_S = 0.05
_QUIET_S = 1.0
"""How long the record of a graceful exit may lag behind the deletion of the member's key."""
_KEEPS = "%s keeps the final state for up to %g s (join_timeout), so that a restart of %s can save it"


class StayMonitor:
    """Watches the writer for a replica group that has finished training."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: Settings,
        core: CoreDriver,
        group: ReplicaGroup,
        tell_ranks: Callable[[msg.StayOver], None],
    ) -> None:
        self._loop = loop
        self._settings = settings
        self._core = core
        self._group = group
        self._tell_ranks = tell_ranks
        self._asked: dict[int, msg.AskStay] = {}
        self._seen_at = 0.0
        """When the writer was last known to run, or else when the wait began."""
        self._has_told = False

    def hear(self, rank: int, message: msg.AskStay) -> None:
        """Record that a rank waits. The first one starts the watch."""
        if not self._asked:
            self._seen_at = time.monotonic()
            self._loop.call_soon(self._look)
        self._asked[rank] = message

    def _look(self) -> None:
        outcome = self._review()
        if outcome in (PeerDuty.WAIT, PeerDuty.AWAIT_RESTART):
            self._loop.call_later(_LOOK_S, self._look)
        else:
            self._tell_ranks(msg.StayOver(outcome))

    def _review(self) -> PeerDuty:
        if self._group.goodbyes:  # The state is incomplete without that rank.
            return PeerDuty.GO
        if not (self._group.complete and self._core.seen.is_complete()):
            return PeerDuty.WAIT
        asked = self._asked[min(self._asked)]
        run = self._group.ready().run
        end = Finished(
            version=asked.version,
            run_id=run.id,
            by=self._settings.replica_id,
            time=time.time(),
            training=run.training,
            trains_since=asked.trains_since,
            owed_by=asked.writer,
        )
        absent_s = time.monotonic() - self._seen_at
        is_overdue = absent_s > self._settings.join_timeout
        outcome = review_stay(self._core.seen, end, asked.quorum_id, is_overdue=is_overdue)
        if outcome is PeerDuty.WAIT:
            self._seen_at = time.monotonic()
        elif outcome is PeerDuty.AWAIT_RESTART and absent_s > _QUIET_S and not self._has_told:
            self._has_told = True
            logger.warning(_KEEPS, end.by, self._settings.join_timeout, asked.writer.replica_id)
        elif outcome is PeerDuty.SERVE:
            if len(self._asked) < self._group.size:
                return PeerDuty.WAIT
            self._core.feed_now(ev.Stays(end))
        return outcome
