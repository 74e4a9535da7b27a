"""Let a replica that starts into a running job run one step by itself before it joins.

The rehearsal compiles, allocates and loads a batch while the others train. To the script it looks like a step
of the running members and this replica that is not committed. Nothing is sent, and the protocol is not
involved: `Rank` stays in `OUT`. The heal that follows replaces whatever the rehearsal has changed.
"""

from __future__ import annotations

import logging
import time

from ftkit.core.model import Quorum, QuorumMember
from ftkit.core.role import Role
from ftkit.runtime.feature import Feature
from ftkit.runtime.joining.copy_ahead import CopyAhead
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)


class Rehearsal(Feature):
    """Decides whether a rank rehearses, and presents the expected quorum to the script meanwhile."""

    def __init__(self, step: TrainingStep, copy_ahead: CopyAhead) -> None:
        self._step = step
        self._copy_ahead = copy_ahead
        self._quorums = step.quorums
        self._is_allowed = step.quorums.settings.rehearse is not False
        self._has_voted = False
        self._began = 0.0

    def forgo(self) -> None:
        """Do not begin a rehearsal, because the script may keep the step number that it is about to read."""
        self._is_allowed = False

    def on_abort(self) -> None:
        """Record that the script has reached the end of a step."""
        self._has_voted = True

    def join(self, *, may_rehearse: bool) -> None:
        """Join a quorum, unless a step is running.

        With `may_rehearse`, a replica that starts into a running job stays outside until it has rehearsed one
        iteration of the training loop.
        """
        step = self._step
        if step.started:
            return
        is_allowed = self._is_allowed
        self._is_allowed = False
        if may_rehearse and is_allowed:
            self._begin()
        if step.rank.role is Role.REHEARSING:
            if may_rehearse and not (self._has_voted and step.rank.loop.is_at_top):
                return
            copied_step = step.current_step
            self.end()
            step.join()
            self._refuse_outdated_result(copied_step)
        step.join()

    def _begin(self) -> None:
        """Copy a peer's state and begin, if the job trains without this replica and a rehearsal pays."""
        quorums = self._quorums
        settings = quorums.settings
        if (
            settings.alone
            or (copy := self._copy_ahead.copy()) is None
            or not self._copy_ahead.stages.rehearse
        ):
            return
        others = [name for name in copy.members if name != settings.replica_id]
        if len(others) < quorums.rank.min_replicas or min(copy.version) <= 0:
            return
        most = settings.max_replicas or quorums.rank.planned_replicas or len(others) + 1
        others = others[: most - 1]  # A spare will replace a member.
        if not others:
            return
        # This replica comes last, so that the script never takes it for the one that logs and saves.
        members = tuple(QuorumMember(name, "", copy.version) for name in (*others, settings.replica_id))
        quorums.rehearse_in(Quorum(id=copy.quorum_id, members=members))
        self._began = time.monotonic()
        quorums.progress.note_rehearsal(self._began)
        logger.debug("rehearsing step %d before joining, while the other replicas train", copy.version.step)

    def end(self) -> None:
        """End the rehearsal, so that this rank can ask for a quorum or leave."""
        quorums = self._quorums
        if quorums.rank.role is Role.REHEARSING:
            quorums.rehearse_in(None)
            quorums.rank.loop.turns.restart()
            quorums.progress.note_rehearsal(0.0)
            quorums.timer.take()  # The job has lost none of this time.
            quorums.record("rehearsed", seconds=time.monotonic() - self._began)

    def _refuse_outdated_result(self, copied_step: int) -> None:
        """Leave if the job has finished, and the quorum takes a copy from its last step for the result."""
        rank = self._quorums.rank
        final = None if rank.quorum is None else rank.quorum.finished_at
        if final is not None and rank.version.step == copied_step < final:
            rank.renounce_result()
            self._quorums.advance()
