"""The other members, as the round thread of local training sees them: meet them, sum, vote.

Here a step of the manager is a round, and between two rounds none is begun.
"""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Callable, Sequence

import torch

from ftkit.core.model import BROKEN, Version
from ftkit.core.rank import Phase
from ftkit.errors import Aborted, GroupError
from ftkit.groups.quantized import Codec
from ftkit.runtime.collectives import Collective
from ftkit.runtime.connections import first_line
from ftkit.runtime.state import Load, StateRegistry
from ftkit.runtime.step import TrainingStep
from transport import TransportError

logger = logging.getLogger(__name__)

_IN_FLIGHT = 3
"""Buckets that travel at a time."""

_HOURS_S = 1e6
"""How long ranks of a group may wait for each other between two rounds; a dead one is noticed at once."""


class Peers:
    """What the round thread (`ftkit.local.round_thread`) does together with the other members."""

    def __init__(self, step: TrainingStep, state: StateRegistry, join_job: Callable[[], None]) -> None:
        """`join_job` makes this group a member of the job, once."""
        quorums, settings = step.quorums, step.quorums.settings
        self._inner = state.take("user")
        """What the script keeps beside the global parameters, such as the state of its inner optimizer."""
        state.beside_training = True
        self.name = settings.replica_id
        self.num_ranks = settings.group_world_size
        self.apply_round: Callable[[], bool] = lambda: False
        """Applies the last round, which others have committed; says no if that is not at hand."""
        self._step = step
        self._rank = step.rank
        self._mailbox = quorums.mailbox
        self._connections = quorums.connections
        self._join_job = join_job
        self._quorum_timeout_s = settings.quorum_timeout
        self._attempted = BROKEN
        """The version to which the last attempt at a round leads."""
        self._awaits = self._stopped = False
        # What is passed on as it is.
        self.members, self.note_inner_step = quorums.members, quorums.progress.inner_step
        self.vote, self.finish, self.told = step.vote, step.finish, step.told
        self.wait, self.wake = quorums.mailbox.wait, quorums.mailbox.wake
        step.by_rounds = True

    # -- between rounds ------------------------------------------------------------------------------

    def join(self) -> None:
        """Be in a quorum, and healed; no step begins. Raises like `Manager.start_step`."""
        self._join_job()
        self._step.join()
        if not self._step.stays_until:  # from now on it has something to hand over before it leaves
            self._step.stays_until = math.inf

    def greet(self, values: Sequence[int]) -> list[int]:
        """As `agree`, once all are healed, and begin to train."""
        greatest = self.in_group(self.agree(values))
        self._rank.rest()
        self._step.quorums.settled()
        return greatest

    def share_inner_state(self, ask: Callable[[Callable[[], None]], None], *, new: bool, old: bool) -> None:
        """Let who is `new`, and has yet to train, have what the script of a member keeps that is `old`.

        Both scripts are called on their training threads, which are `ask`ed for that, and train on otherwise.
        What goes wrong with it costs a warning.
        """
        quorums, inner = self._step.quorums, self._inner
        quorum, names, healer = quorums.quorum, self.members(), quorums.healer
        assert quorum is not None, "it has been joined"
        shares = inner is not None and healer.can_lend
        place = (len(names) - names.index(self.name)) if shares and old else 0
        asked, first = self.agree([shares and new, place])
        if not (asked and first):
            return
        with healer.lending(quorum.id):
            if inner is not None and first == place:
                ask(lambda: healer.lend(quorum.id, inner[1]))
            elif inner is not None and new:
                state = self._borrow(quorum.id, names[len(names) - first])
                ask(lambda: _hand_over(inner[0], state))
            self.agree([0], wait_long=True)  # until then no round begins: nobody waits for who is new

    def _borrow(self, quorum_id: int, name: str) -> dict[str, object]:
        """Receive what another member lends; nothing if that fails."""
        quorums, self._awaits = self._step.quorums, True
        try:
            source = quorums.offers[quorum_id].records[name]
            return quorums.healer.borrow(quorum_id, source, limit_s=quorums.settings.timeout)
        except TransportError as error:
            if not self._rank.error:  # else the next quorum brings it
                logger.warning("beginning without what the script of %s keeps: %s", name, first_line(error))
            return {}
        finally:
            self._awaits = False

    def rest(self, until: Callable[[], bool]) -> None:
        """Wait until `until()` holds, or the quorum is over."""
        self.wait(lambda: until() or self.is_over())

    def is_over(self) -> bool:
        """Say whether the quorum is over, or another one has been entered."""
        return (
            self._rank.phase is not Phase.READY or bool(self._rank.error) or self._mailbox.fatal is not None
        )

    def can_move_on(self) -> bool:
        """Say whether the next quorum has formed, so that a vote can enter it."""
        return self._step.quorums.enterable() is not None

    def must_leave(self) -> bool:
        """Say whether this member leaves though no quorum has formed without it: too few would remain."""
        return self._rank.leaves_now(time.monotonic())

    def end_quorum(self, why: str) -> None:
        """Make the running quorum the last one, at no cost: nothing has failed."""
        if self._step.quorums.fail(Aborted(why)) and self.num_ranks > 1:
            self._step.quorums.cut()  # the other ranks of the group must hear of it

    # -- the other ranks of this group ---------------------------------------------------------------

    def in_group(self, values: Sequence[int], *, comes_late: bool = False) -> list[int]:
        """Return the greatest value over the ranks of this group, place by place.

        `comes_late`: they may have no reason to be here for hours.

        Raises:
            FtkitError: one of them has ended, and so does this one; or `Left`.
        """
        try:
            return self._connections.agree(list(values), timeout_s=_HOURS_S if comes_late else None)
        except GroupError as error:
            if not self._stopped:
                self._step.quorums.end_with_group(error)
            raise

    # -- leaving -------------------------------------------------------------------------------------

    def is_leaving(self) -> bool:
        """Say whether this member is asked to leave."""
        return bool(self._step.signalled)

    def leave_within(self, seconds: float) -> None:
        """Let this member leave when so much time has passed; it stays until then."""
        self._step.stays_until = time.monotonic() + seconds
        self._step.signalled = self._step.signalled or "another rank of the group leaves"

    def stop(self, *, finished: bool) -> None:
        """End whatever waits for others: nothing is left to do here. Any thread."""
        quorums, why = self._step.quorums, "training has ended"
        if not finished and self._connections.group_votes is not None:
            self._stopped = True
            self._connections.group_votes.abort(why)  # the other ranks may not even have noticed
        if self._step.started or self._awaits:
            self._step.abort(0, f"{why} at {self.name}")
        elif self.is_over():  # it looks for another quorum
            quorums.finished = finished
            quorums.leave(why, asked=self.is_leaving())
        self.wake()

    def let_go_on(self) -> None:
        """The round thread has ended: this member is in no further round, and holds nobody up."""
        self._step.has_ended = True

    # -- a round -------------------------------------------------------------------------------------

    def start_round(self) -> None:
        """Start a round in the quorum that was joined."""
        quorum = self._step.quorums.quorum
        assert quorum is not None, "it has been joined"
        self._attempted = Version(quorum.id, self._rank.version.step + 1)
        self._step.start()

    @property
    def version(self) -> Version:
        """The version of the global parameters; with a round that is being applied."""
        return self._attempted if self._rank.phase is Phase.APPLYING else self._rank.version

    def agree(self, values: Sequence[int], *, wait_long: bool = False) -> list[int]:
        """Return the greatest of all members' values, place by place; `wait_long`: they may come late.

        Each rank hears those of its own place in the other groups; when one fails, its whole group does.

        Raises:
            GroupError: the quorum is over.
        """
        failure: GroupError | None = None
        greatest: list[int] = []
        self._awaits = True
        try:
            timeout = self._quorum_timeout_s if wait_long else None
            greatest = self._connections.votes.highest(list(values), timeout_s=timeout)
        except GroupError as error:
            failure = error
        finally:
            self._awaits = False
        if self.in_group([failure is not None])[0]:
            failure = failure or GroupError("another rank of the group did not reach the members")
            self._step.fail(failure)
            raise failure
        return greatest

    def total(self, value: float) -> float:
        """Return the sum of all members' values, in a round that has been started; raises like `agree`."""
        try:
            # Some come from an evaluation, at whose end their snapshot was due.
            return self._connections.votes.total(value, timeout_s=self._quorum_timeout_s)
        except GroupError as error:
            self._step.fail(error)
            raise

    def reduce(
        self,
        parts: Sequence[torch.Tensor],
        codec: Codec | None = None,
        sent: Sequence[torch.Tensor | None] | None = None,
    ) -> None:
        """Sum tensors over the members, in place, a few at a time; raises like `total`.

        `codec`, `sent`: see `ftkit.groups.quantized.QuantizedWork`.
        """
        collectives = self._step.collectives
        in_flight: deque[Collective] = deque()
        for part, told in zip(parts, sent or [None] * len(parts), strict=True):
            call = Collective(collectives, part, average=False, codec=codec, sent=told)
            in_flight.append(collectives.reduce(call))
            if len(in_flight) == _IN_FLIGHT:
                self._wait(in_flight.popleft())
        for call in in_flight:
            self._wait(call)

    def _wait(self, call: Collective) -> None:
        if not call.wait():
            raise GroupError(self._rank.error or "a collective has failed")

    def heal(self, why: str) -> None:
        """Let the next `join` replace this member's state, which is broken; raises GroupError."""
        error = GroupError(f"{self.name}: {why}")
        self._rank.begin_heal()
        self._step.report_error(error)
        raise error

    def settle(self, version: Version) -> bool:
        """Apply the last round, if its vote has failed here only: all that it takes is at hand.

        Nobody can have committed it without this member's own ok, so it has the sum over all members.
        """
        whole = self._rank.version != BROKEN  # else it has begun to receive another state
        if not whole or version != self._attempted or not self.apply_round():
            return False
        self._step.count_batches()
        return True


def _hand_over(load: Load, state: dict[str, object]) -> None:
    """Give the script what that of another member keeps, if it has come."""
    if "state" in state:
        try:
            load(state["state"])
        except Exception:
            logger.warning("`load_state_dict` has failed on the state of another member", exc_info=True)
