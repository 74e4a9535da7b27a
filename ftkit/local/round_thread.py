"""The background thread of local training, which joins quorums, transfers state and runs rounds.

It decides when a round starts, is retried, or waits for a quorum. The caller supplies the work of a round
(`FragmentRound`). The thread communicates with other replicas through `Peers`, and with the training thread
through `Handover`.

The round threads of one replica group perform the same operations in the same order. Before they act on
anything that could differ between ranks, they agree on it (`Peers.in_group`).
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Sequence
from typing import Any

from ftkit.errors import AlreadyFinished, FtkitError, GroupError, Left
from ftkit.local.checkpoints import InnerState, StepCounter
from ftkit.local.handover import Handover, RoundRequest, RoundStage
from ftkit.local.rounds import FragmentRound, RoundOutcome
from ftkit.local.script_state import ScriptState
from ftkit.runtime.drivers.lending import Lending
from ftkit.runtime.drivers.peers import Peers

logger = logging.getLogger(__name__)

THREAD_NAME = "ftkit-rounds"
PARTING_S = 10.0
"""How many seconds a leaving replica searches for peers that can receive its last updates.

The limit does not include the time that the replicas then need to finish their current optimizer steps.
"""


class RoundThread:
    """The background thread that synchronizes the replicas. The training thread starts and stops it."""

    def __init__(
        self,
        peers: Peers,
        round_: FragmentRound,
        script: ScriptState,
        counter: StepCounter,
        schedulers: Sequence[Any],
        *,
        num_fragments: int,
    ) -> None:
        self._script = script
        self._peers = peers
        self._round = round_
        self._num_fragments = num_fragments
        agree = (lambda step: peers.in_group([step])[0]) if peers.num_ranks > 1 else None
        self.handover: Handover[RoundOutcome] = Handover(agree, peers.wake)
        self._thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
        self._closed = False
        self.inner = InnerState(peers, script, self.handover, round_.joined, counter, schedulers)
        self._lending = Lending(peers, self._ask, self.settle, self.inner.note_heal)
        # Only the round thread accesses these fields.
        self._stage = RoundStage.RESTING
        """How far the current synchronization has progressed: RESTING, GATHERING or REDUCING.

        REDUCING lasts from the copy of the weights until the commit. The stage is kept when replicas join or
        fail, so that a retry can use the same copy.
        """
        self._request = RoundRequest(capture=False)
        """The training thread's request that started the current round."""
        self._healed = self._has_completed_round = False
        """What happened while this replica joined the latest quorum.

        `_healed` means that it loaded another replica's state. `_has_completed_round` means that it completed
        an interrupted synchronization.
        """
        self._is_new = True
        """Whether this replica has not started training yet."""
        self._handing_over = False
        self._asks = 0
        """How many synchronizations this replica still needs ahead of the schedule.

        Before leaving the job, a replica needs one for each part of the model.
        """

    # -- the training thread -------------------------------------------------------------------------

    def start(self) -> None:
        """Join the job, and wait until this replica is in a quorum and has the current state."""
        self._thread.start()
        while not self.handover.in_quorum:
            self.handover.wait()
            self.check()

    def check(self) -> None:
        """Run any callback that the round thread has requested, and re-raise any exception of that thread.

        The exception is `Left` if this replica has left the job gracefully.
        """
        while self.handover.errands:
            self.handover.errands.popleft()()
        if self.handover.error is not None:
            self._peers.told()
            raise self.handover.error

    def close(self, *, finished: bool) -> None:
        """Stop the thread. `finished` means that training completed normally."""
        self._closed = True
        self._peers.wake()
        while self._thread.is_alive():
            self._peers.stop(finished=finished)
            self.inner.serve()
            self._thread.join(0.1)  # retry, since the thread may have been about to start another wait
        self._peers.let_go_on()

    # -- what the manager calls in `join`, on the round thread -----------------------------------------

    def load(self, state: object) -> None:
        """Load the shared weights that another replica has sent.

        Any synchronization in progress here is abandoned, because it was based on the old weights.
        """
        self._round.load(state)
        self._healed = True
        self._stage = RoundStage.RESTING
        self.inner.lacks = (
            False  # A checkpoint brings the script's state along. After a heal, it is set again.
        )

    def settle(self) -> bool:
        """Complete a synchronization that was interrupted while the replicas were committing it.

        The manager calls this after learning that the synchronization was committed. The result of the
        all-reduce is then applied to the shared weights. Returns False if there is no result to apply.
        """
        if self._stage is not RoundStage.REDUCING:
            return False
        self._apply()
        self._round.reckon()
        self._has_completed_round = True
        return True

    # -- the round thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._join()
            while self._turn():
                pass
        except BaseException as error:  # re-raised on the training thread, including `Left`
            if not isinstance(error, FtkitError | SystemExit):
                logger.exception("the background thread that synchronizes the replicas has failed")
            self._end(error)

    def _end(self, error: BaseException) -> None:
        """Pass `error` to the training thread.

        If the error signals a graceful exit, all ranks of the group receive it in the same inner step.
        """
        try:
            self.handover.tell(
                self.handover.ended, error, at_once=not isinstance(error, Left | AlreadyFinished)
            )
        except (FtkitError, SystemExit):  # another rank has already exited
            self.handover.tell(self.handover.ended, error, at_once=True)

    def _turn(self) -> bool:
        """Wait for the next piece of work and do it. Return False when training has ended."""
        self._peers.begin_turn()
        self._peers.rest(self._has_reason)
        if self._peers.is_leaving() and self._stage is RoundStage.RESTING and self._round.has_finished_data:
            # The script is about to end. If it may do so, it saves its result and records the job's end.
            self._peers.wait(lambda: self._closed or self.handover.requested or self._peers.has_failed())
        idle = self._stage is RoundStage.RESTING and not self.handover.requested
        if self._must_hand_over():
            self._peers.end_quorum("a replica is sending its last updates before it leaves")
        elif idle and (self._peers.can_move_on() or self._peers.must_leave()):
            self._peers.end_quorum("a replica joins or leaves between two rounds")
        closed, over, idle = map(
            bool, self._peers.in_group([self._closed, self._peers.is_over(), idle], comes_late=True)
        )
        if closed:  # the other ranks close at the end of the same inner step
            return False
        if over:
            self._leave_quorum()
            if self._peers.is_overdue():
                self._wait_for_script()
            self._join()
        elif not idle:
            self._attempt()
        return True

    def _must_hand_over(self) -> bool:
        return not self._handing_over and self._peers.is_leaving()

    def _has_reason(self) -> bool:
        under_way = self._stage is not RoundStage.RESTING or self.handover.requested
        may_go = self._peers.can_move_on() or self._peers.must_leave()
        return under_way or self._closed or self._must_hand_over() or may_go

    def _leave_quorum(self) -> None:
        """Tell the training thread that the quorum has ended, so it can keep training while a new one forms.

        If this replica has been asked to leave the job, also request one last synchronization for each part
        of the model. Its recent training is then not lost.
        """
        self._request = self._request._replace(held=self._request.held and self._request.firmly)
        self.handover.tell(self.handover.left)
        if not self._handing_over and self._peers.in_group([self._peers.is_leaving()])[0]:
            self._handing_over = True
            self._asks = self._num_fragments

    def _ask(self, errand: Callable[[], None]) -> None:
        self.handover.tell(self.handover.asked, errand)

    def _wait_for_script(self) -> None:
        """Stay out of the job until the script has resumed. Otherwise the peers would wait for it again."""
        has_resumed = threading.Event()
        self._ask(has_resumed.set)
        while not (has_resumed.wait(0.1) or self._closed or self._peers.has_failed()):
            pass

    def _join(self) -> None:
        """Connect to the other replicas, and retry until that succeeds.

        The replicas then tell each other how many steps they have taken since the last synchronization. They
        also say whether they need a synchronization right away. The answers are passed to the training
        thread.
        """
        while True:
            if self._handing_over:
                self._peers.leave_within(PARTING_S)
            try:
                self._peers.join(PARTING_S)
                # unlock the state first: the training thread may be waiting for it, and is needed next
                self._round.joined()
                self.inner.hand_over_loaded()
                self._share_inner_state()
                asks = max(self._asks, int(self._round.asks()))
                ahead, wanted = self._peers.greet([self._round.ahead(), asks])
                if self._handing_over:
                    self._peers.leave_within(math.inf)
                break
            except GroupError as error:
                logger.debug("a quorum ended before its replicas had exchanged their progress: %s", error)
            finally:
                self._round.joined()
        received, committed = map(bool, self._peers.in_group([self._healed, self._has_completed_round]))
        self._healed = self._has_completed_round = self._is_new = False
        self.handover.tell(
            self.handover.joined,
            self._round.place(self._peers.version),
            ahead=ahead,
            wanted=wanted,
            received=received,
            committed=committed,
            is_first=self._peers.members()[0] == self._peers.name,
        )

    def _share_inner_state(self) -> None:
        """Send the state that the script has registered to the replicas that have healed, or receive it."""
        self.inner.lacks = lacks = bool(self._peers.in_group([self.inner.lacks])[0])
        has_stepped = bool(self._peers.in_group([self._round.ahead() != 0])[0])
        self._lending.run(self._script, lacks=lacks, has_stepped=has_stepped, is_new=self._is_new)
        self.inner.lacks = False

    def _attempt(self) -> None:
        """Try once to average the model with the other replicas.

        The replicas wait for each other, all-reduce their updates, and agree on whether the attempt
        succeeded. If that fails, this method returns and the main loop tries again.
        """
        if self._stage is RoundStage.RESTING:
            self._begin()
        try:
            self._round.meet(self._peers)
            if self._round.agreed_need.is_idle:
                self._stage = RoundStage.RESTING
                self.handover.tell(self.handover.dropped)
                return
            if self._stage is RoundStage.GATHERING:
                self._wait_for_capture()
        except GroupError as error:
            logger.info("the synchronization round failed and will be retried: %s", error)
            return
        if self._handing_over and self._asks <= 1:
            self._peers.leave_within(0.0)
        self._peers.start_round()
        try:
            if self._closed:  # the other replicas run the round without this one
                self._peers.end_quorum("training has ended on a replica")
            else:
                self._round.reduce(self._peers)
        except GroupError as error:
            logger.info("the synchronization round failed and will be retried: %s", error)
        if not self._peers.vote():
            return
        self._apply()
        self.inner.copy_if_due()
        self.handover.tell(self.handover.committed, self._round.place(self._peers.version))
        self._peers.finish()
        self._round.reckon()

    def _begin(self) -> None:
        """Take the training thread's pending request, and start the round that it asks for."""
        self._request = self.handover.take_request()
        if self._request.capture:
            self._copy()
        else:
            self._stage = RoundStage.GATHERING

    def _wait_for_capture(self) -> None:
        """Wait for the training thread to finish its current optimizer step, and then copy the weights.

        Raises `GroupError` if training ends first.
        """
        self.handover.tell(self.handover.gathered)
        self._peers.wait(lambda: self.handover.requested or self._closed)
        if not self.handover.requested:
            self._peers.end_quorum("training has ended on a replica")
            raise GroupError("training has ended on this replica")
        self._request = self.handover.take_request()
        self._copy()

    def _copy(self) -> None:
        self._round.copy()
        self._stage = RoundStage.REDUCING
        self.handover.tell(self.handover.copied, at_once=True)
        self._round.prepare(self._peers)

    def _apply(self) -> None:
        self._round.apply(unchanged=self._request.held)
        self._stage = RoundStage.RESTING
        self._asks = max(0, self._asks - 1)
