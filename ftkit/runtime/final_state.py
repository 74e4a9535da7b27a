"""Get the final state to a writer that has died in the code after its loop (invariant I24).

A peer keeps that state until the writer has left the job, and heals the writer's restart. With checkpoints,
the restart loads the final one instead.
"""

from __future__ import annotations

import logging

from ftkit.core.ending import PeerDuty
from ftkit.core.model import QuorumMember
from ftkit.errors import FtkitError, Left
from ftkit.keeper.messages import AskStay
from ftkit.keeper.progress import StepPhase
from ftkit.runtime.checkpoints.checkpointer import Checkpointer
from ftkit.runtime.checkpoints.contents import Reason
from ftkit.runtime.feature import Feature
from ftkit.runtime.features.trained_weights import TrainedWeights
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.writer import Writer

logger = logging.getLogger(__name__)

_LOOK_S = 0.5
"""How often a staying rank looks for a signal. The writer usually leaves before the first look."""


class FinalState(Feature):
    """Keeps the final state on a peer, and loads it on a restarted writer."""

    in_local_training = False

    def __init__(
        self,
        step: TrainingStep,
        state: StateRegistry,
        writer: Writer,
        checkpoints: Checkpointer | None,
        last_step: TrainedWeights,
    ) -> None:
        """`last_step` watches a few of the weights after each step."""
        self._step = step
        self._quorums = step.quorums
        self._state = state
        self._writer = writer
        self._checkpoints = checkpoints
        self._weights = self._last_step = last_step

    def note_end_of_loop(self) -> None:
        """Watch all weights from now on, because the code that follows may change any of them."""
        if self._checkpoints is None and self._step.num_replicas() > 1:
            self._weights = TrainedWeights(self._state, self._step.rank, watches_all=True)
            self._weights.on_commit()

    def on_commit(self) -> None:
        """Go back to the weights of the last step, because the script has another loop."""
        self._weights = self._last_step

    def on_abort(self) -> None:
        """Keep a writer after the step that a resume discards, because the script's loop may end with it.

        A periodic checkpoint is begun only when another step follows.
        """
        resumed = None if self._checkpoints is None else self._checkpoints.resumed
        if resumed is not None and resumed.info.get("reason") != Reason.PERIODIC.value:
            self._writer.choose()

    def prepare(self, *, may_block: bool) -> bool:
        """Load the final checkpoint if this replica repeats the end, and no member has the final state.

        Raises:
            FailedAfterTraining: there is no such checkpoint.
        """
        rank = self._step.rank
        if not (may_block and rank.needs_result):
            return False
        assert rank.quorum is not None, "it has met a quorum"
        final = rank.quorum.finished_at
        self._quorums.progress.mark(StepPhase.HEALING)
        if self._checkpoints is None or not self._checkpoints.load_result() or rank.version.step != final:
            self._quorums.departure.fail_after_training()
        self._step.abort(0, "the writer has loaded the final checkpoint")
        return True

    def keep_for(self, writer: QuorumMember) -> bool:
        """Wait until `writer` has left the job, or heal its restart. Return whether it has died."""
        outcome = self._wait(writer)
        if outcome is PeerDuty.SERVE and self._checkpoints is None:
            try:
                self._serve(writer)
            except (FtkitError, Left) as error:
                logger.warning("could not give the final state to %s: %s", writer.replica_id, error)
        return outcome is not PeerDuty.GO

    def _wait(self, writer: QuorumMember) -> PeerDuty:
        quorums = self._quorums
        rank = quorums.rank
        mailbox = quorums.mailbox
        assert quorums.quorum is not None, "the writer is a member of this quorum"
        quorums.progress.mark(StepPhase.WAITING)
        newest = max(quorums.offers, default=quorums.quorum.id)
        quorums.tell_keeper(AskStay(rank.held, rank.trains_since or 0, writer, newest))
        while not (rank.leaving or self._step.signalled or mailbox.fatal or mailbox.gone or quorums.fence()):
            mailbox.wait(lambda: mailbox.stay or mailbox.fatal, _LOOK_S)
            if mailbox.stay is not None:
                return mailbox.stay
            self._end_quorum()  # A member that has more steps to make must notice that this one has none.
        return PeerDuty.GO

    def _end_quorum(self) -> None:
        self._step.abort(0, f"{self._quorums.settings.replica_id} has finished its training")

    def _serve(self, writer: QuorumMember) -> None:
        """Heal the restarted writer, unless the code after the loop has changed the weights here.

        The writer would otherwise apply that change a second time.
        """
        is_spoiled = not self._weights.watched or self._weights.are_replaced()
        if self._quorums.connections.agree([is_spoiled])[0]:
            logger.info("%s needs the weights from before the code after the loop", writer.replica_id)
            return
        self._end_quorum()
        self._step.advance()
