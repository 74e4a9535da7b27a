"""Let a replica that starts into a running job run one step by itself before it joins.

The rehearsal compiles, allocates and loads a batch while the others train. To the script it looks like a step
of the running members and this replica that is not committed. Nothing is sent, and the protocol is not
involved: `Rank` stays in `OUT`. The heal that follows replaces whatever the rehearsal has changed.
"""

from __future__ import annotations

import logging
import math
import time

from ftkit.core.model import Quorum, QuorumMember
from ftkit.core.rank import FINISHED
from ftkit.runtime.quorum.quorums import Quorums

logger = logging.getLogger(__name__)


class Rehearsal:
    """Decides whether a rank rehearses, and presents the expected quorum to the script meanwhile."""

    def __init__(self, quorums: Quorums) -> None:
        self._quorums = quorums
        self._is_allowed = quorums.settings.rehearse
        self.is_on = False
        """Whether this replica trains on a copy of a peer's state, and has not asked to join yet."""
        self.step = self.replica_rank = self.num_votes = 0
        """The copy's step number, this replica's place, and the number of rehearsed optimizer steps."""
        self._began = 0.0

    def forgo(self) -> None:
        """Do not begin a rehearsal, because the script may keep the step number that it is about to read."""
        self._is_allowed = False

    def begin(self) -> None:
        """In the first call, copy a peer's state and begin, if the job trains without this replica."""
        is_allowed, self._is_allowed, quorums = self._is_allowed, False, self._quorums
        settings = quorums.settings
        if not is_allowed or settings.alone or (copy := quorums.copy_ahead.copy()) is None:
            return
        others = [name for name in copy.members if name != settings.replica_id]
        if len(others) < settings.min_replicas or min(copy.version) <= 0:
            return
        others = others[: (settings.max_replicas or len(others) + 1) - 1]  # A spare will replace a member.
        if not others:
            return
        # This replica comes last, so that the script never takes it for the one that logs and saves.
        members = tuple(QuorumMember(name, "", copy.version) for name in (*others, settings.replica_id))
        quorums.quorum = Quorum(id=copy.quorum_id, members=members)
        self.is_on, self.step, self.replica_rank = True, copy.version.step, len(others)
        self._began = time.monotonic()
        quorums.progress.rehearses(self._began)
        logger.info("rehearsing step %d before joining, while the other replicas train", self.step)

    def end(self) -> None:
        """End the rehearsal, so that this rank can ask for a quorum or leave."""
        quorums = self._quorums
        if self.is_on:
            self.is_on, quorums.quorum = False, None
            quorums.progress.rehearses(0.0)
            quorums.timer.take()  # The job has lost none of this time.
            quorums.record("rehearsed", seconds=time.monotonic() - self._began)

    def refuse_outdated_result(self) -> None:
        """Leave if the job has finished, and the quorum takes a copy from its last step for the result."""
        rank = self._quorums.rank
        final = None if rank.quorum is None else rank.quorum.finished_at
        if self.step and final is not None and rank.version.step == self.step < final:
            rank.holds_result = False
            rank.leave(FINISHED, -math.inf)
            self._quorums.advance()
