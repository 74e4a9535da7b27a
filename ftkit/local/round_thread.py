"""The round thread of local training: quorums, heals and rounds happen here, while training goes on.

It decides when a round begins, is repeated, or waits for a quorum. What a round consists of is handed in
(`Round`); all that it asks of the other members goes through `Peers`, and all that it exchanges with the
training thread through `Handover`.

The round threads of one replica group do the same things in the same order. Whatever may look different to
one of them, they agree on first (`Peers.in_group`).
"""

from __future__ import annotations

import logging
import math
import threading
from typing import Generic, Protocol, TypeVar

from ftkit.core.model import Version
from ftkit.errors import AlreadyFinished, FtkitError, GroupError, Left
from ftkit.local.handover import Handover, Request, State
from ftkit.runtime.peers import Peers

logger = logging.getLogger(__name__)

PARTING_S = 10.0
"""How long a member that is asked to leave looks for others to whom it can hand over what it has learnt.

When it has found them, it waits for the end of their inner steps, and of its own, however long these are.
"""

Place = TypeVar("Place")
PlaceOf = TypeVar("PlaceOf", covariant=True)


class Round(Protocol[PlaceOf]):
    """What is done in a round; all of it on the round thread."""

    def ahead(self) -> int:
        """Return how many inner steps this member has made since the last round."""

    def place(self, version: Version) -> PlaceOf:
        """Return where the last round, or the last heal, has led: to this version."""

    def asks(self) -> bool:
        """Say whether this member wants a round at once, having just joined."""

    def copy(self) -> None:
        """Copy the snapshot."""

    def prepare(self, peers: Peers) -> None:
        """Work on the copy, while training goes on."""

    def meet(self, peers: Peers) -> None:
        """Wait until all members have come to the round. Raises GroupError."""

    def reduce(self, peers: Peers) -> None:
        """Sum over the members what has been copied; may be repeated. Raises GroupError."""

    def apply(self, *, unchanged: bool) -> None:
        """Step the global parameters; `unchanged`: no inner step was made since the snapshot."""

    def reckon(self) -> None:
        """Hash what the round has changed, for the next vote; nobody waits for it."""

    def load(self, state: object) -> None:
        """Take over the global parameters of the others."""

    def joined(self) -> None:
        """A quorum was joined, or is not: the state is not read or written from outside any more."""


class RoundThread(Generic[Place]):
    """The round thread; the training thread starts and closes it."""

    def __init__(self, peers: Peers, round_: Round[Place], *, num_fragments: int = 1) -> None:
        self._peers = peers
        self._round = round_
        self._num_fragments = num_fragments
        peers.apply_round = self.settle
        agree = (lambda step: peers.in_group([step])[0]) if peers.num_ranks > 1 else None
        self.handover: Handover[Place] = Handover(agree, peers.wake)
        self._thread = threading.Thread(target=self._run, name="ftkit-rounds", daemon=True)
        self._closed = False
        # What only the round thread looks at.
        self._stage = State.RESTING
        """GATHERING, or REDUCING from the copy on until the round is committed; whatever quorums do."""
        self._request = Request(snapshot=False)
        """The one that is being met."""
        self._healed = self._settled = False
        """How the last quorum was joined."""
        self._is_new = True
        """Whether this member has yet to begin to train."""
        self._handing_over = False
        self._asks = 0
        """Rounds that this member wants at once."""

    # -- the training thread -------------------------------------------------------------------------

    def start(self) -> None:
        """Join the job, and wait until that is done and this member healed."""
        self._thread.start()
        while not self.handover.in_quorum:
            self.handover.wait()
            self.check()

    def check(self) -> None:
        """Do what the round thread asks for; raise what has ended it, `Left` if this member is to leave."""
        errand, self.handover.errand = self.handover.errand, None
        if errand is not None:
            errand()
        if self.handover.error is not None:
            self._peers.told()
            raise self.handover.error

    def close(self, *, finished: bool) -> None:
        """End the thread; `finished`: training has come to its own end."""
        self._closed = True
        self._peers.wake()
        while self._thread.is_alive():
            self._peers.stop(finished=finished)
            self._thread.join(0.1)  # it may just have been about to wait for something else
        self._peers.let_go_on()

    # -- what the manager calls in `join`, on the round thread -----------------------------------------

    def load(self, state: object) -> None:
        """Receive the global parameters: a snapshot of before means nothing any more."""
        self._round.load(state)
        self._healed, self._stage = True, State.RESTING

    def settle(self) -> bool:
        """A vote that was in doubt has been won: apply the round; False when there is none."""
        if self._stage is not State.REDUCING:
            return False
        self._apply()
        self._round.reckon()
        self._settled = True
        return True

    # -- the round thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self._join()
            while self._turn():
                pass
        except BaseException as error:  # handed to the training thread, `Left` too
            if not isinstance(error, FtkitError | SystemExit):
                logger.exception("the round thread has failed")
            self._end(error)

    def _end(self, error: BaseException) -> None:
        """Let the training thread end, too; who leaves in order does so in one inner step on all ranks."""
        try:
            self.handover.tell(
                self.handover.ended, error, at_once=not isinstance(error, Left | AlreadyFinished)
            )
        except (FtkitError, SystemExit):  # another rank has gone already
            self.handover.tell(self.handover.ended, error, at_once=True)

    def _turn(self) -> bool:
        """Do what is next, when there is something; False at the end of training."""
        self._peers.rest(self._has_reason)
        idle = self._stage is State.RESTING and not self.handover.requested
        if self._parts():
            self._peers.end_quorum("a member hands over what it has learnt, and leaves")
        elif idle and (self._peers.can_move_on() or self._peers.must_leave()):
            self._peers.end_quorum("somebody joins or leaves between two rounds")
        closed, over, idle = map(
            bool, self._peers.in_group([self._closed, self._peers.is_over(), idle], comes_late=True)
        )
        if closed:  # on the other ranks, too, at the end of the same inner step
            return False
        if over:
            self._leave_quorum()
            self._join()
        elif not idle:
            self._attempt()
        return True

    def _parts(self) -> bool:
        return not self._handing_over and self._peers.is_leaving()

    def _has_reason(self) -> bool:
        under_way = self._stage is not State.RESTING or self.handover.requested
        may_go = self._peers.can_move_on() or self._peers.must_leave()
        return under_way or self._closed or self._parts() or may_go

    def _leave_quorum(self) -> None:
        """Let training go on while the next quorum forms, and hear whether this member is to leave."""
        self._request = self._request._replace(held=self._request.held and self._request.firmly)
        self.handover.tell(self.handover.left)
        if not self._handing_over and self._peers.in_group([self._peers.is_leaving()])[0]:
            self._handing_over, self._asks = True, self._num_fragments

    def _join(self) -> None:
        """Be in a quorum, and greet its members: how far they are, and how many rounds are wanted at once."""
        while True:
            if self._handing_over:
                self._peers.leave_within(PARTING_S)
            try:
                self._peers.join()
                self._round.joined()  # the training thread may want the state, and is asked for its own next
                self._share_inner_state()
                asks = max(self._asks, int(self._round.asks()))
                ahead, wanted = self._peers.greet([self._round.ahead(), asks])
                if self._handing_over:
                    self._peers.leave_within(math.inf)
                break
            except GroupError as error:
                logger.debug("a quorum was over before its members had greeted: %s", error)
            finally:
                self._round.joined()
        received, committed = map(bool, self._peers.in_group([self._healed, self._settled]))
        self._healed = self._settled = self._is_new = False
        self.handover.tell(
            self.handover.joined,
            self._round.place(self._peers.version),
            ahead=ahead,
            wanted=wanted,
            received=received,
            committed=committed,
        )

    def _share_inner_state(self) -> None:
        """Give who is new what the scripts keep; at the start of a job all have the same."""
        new, trains = self._is_new and self._healed, bool(self._round.ahead() or self._peers.version.step > 0)
        self._peers.share_inner_state(
            lambda errand: self.handover.tell(self.handover.asked, errand), new=new, old=trains and not new
        )

    def _attempt(self) -> None:
        """Make one attempt at a round; it is repeated when that fails."""
        if self._stage is State.RESTING:
            self._begin()
        try:
            self._round.meet(self._peers)
            if self._stage is State.GATHERING:
                self._wait_for_snapshot()
        except GroupError as error:
            logger.info("a round will be repeated: %s", error)
            return
        if self._handing_over and self._asks <= 1:
            self._peers.leave_within(0.0)
        self._peers.start_round()
        try:
            if self._closed:  # the others make it without this member
                self._peers.end_quorum("training has ended at a member")
            else:
                self._round.reduce(self._peers)
        except GroupError as error:
            logger.info("a round will be repeated: %s", error)
        if not self._peers.vote():
            return
        self._apply()
        self.handover.tell(self.handover.committed, self._round.place(self._peers.version))
        self._peers.finish()
        self._round.reckon()

    def _begin(self) -> None:
        """Meet the training thread's request."""
        self._request = self.handover.take_request()
        if self._request.snapshot:
            self._copy()
        else:
            self._stage = State.GATHERING

    def _wait_for_snapshot(self) -> None:
        """Have the training thread offer a snapshot at the end of its inner step."""
        self.handover.tell(self.handover.gathered)
        self._peers.wait(lambda: self.handover.requested or self._closed)
        if not self.handover.requested:
            self._peers.end_quorum("training has ended at a member")
            raise GroupError("training has ended here")
        self._request = self.handover.take_request()
        self._copy()

    def _copy(self) -> None:
        self._round.copy()
        self._stage = State.REDUCING
        self.handover.tell(self.handover.copied, at_once=True)
        self._round.prepare(self._peers)

    def _apply(self) -> None:
        self._round.apply(unchanged=self._request.held)
        self._stage = State.RESTING
        self._asks = max(0, self._asks - 1)
