"""The step of one rank: reduce, vote, commit or repeat, on the training thread.

All decisions are the core's (`Rank`). `Quorums` sees to it that a step can begin; `Salvager` changes the
members while this one computes. Other threads only say that the quorum is over.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TypeVar
from zlib import crc32

from torch.distributed import Work

from ftkit.core.rank import Phase
from ftkit.errors import Aborted, FtkitError, GroupError
from ftkit.groups.ballots import ALL, BallotBox
from ftkit.keeper.progress import StepPhase
from ftkit.runtime.batch_check import SLOTS, BatchCheck
from ftkit.runtime.collectives import Collective, Collectives
from ftkit.runtime.connections import first_line
from ftkit.runtime.passes import Passes
from ftkit.runtime.quorums import LAST_WORD_S, Quorums
from ftkit.runtime.salvager import Salvager

logger = logging.getLogger(__name__)

T = TypeVar("T")


class TrainingStep:
    """The training thread's side of the protocol; see the module's docstring."""

    def __init__(self, quorums: Quorums) -> None:
        self.quorums = quorums
        self.rank = quorums.rank
        self._mailbox = quorums.mailbox
        self._connections = quorums.connections
        self._progress = quorums.progress
        self.started = False
        """Whether the script has begun a step and not voted on it yet."""
        self.begun_by: tuple[str, ...] = ()
        """The members that began the running step, or the last one."""
        self._begun_in = 0
        """The quorum in which that was."""
        self.cuts_differ = False
        """Whether the groups that began the running step divide the model in different ways."""
        self.passes = Passes()
        self.batch_check = BatchCheck()
        self.signalled = ""
        """The signal that asks this process to leave; its handler only notes it, the watchdog acts on it."""
        self.stays_until = 0.0
        """Until when (monotonic clock) that waits, because this member has something to hand over first."""
        self.by_rounds = False
        """Whether steps are the rounds of local training, which are repeated by themselves."""
        self.has_ended = False
        """Whether local training has ended here: the others make their next round without this member."""
        self.batches_committed = 0
        """How many batches went into the committed steps: one per contributor and step."""
        self._computing = False
        self._bound = False
        """Whether members may compute with what they were told in this step: then it is not saved."""
        self._num_questions = 0
        """How many `_ask_those_left` has asked since the last step began."""
        self._is_behind = False
        """Whether others have begun the next step: until this one does so, too, they answer nothing."""
        self._weight: float | None = None
        """What this member's part in the averages is multiplied by, if the members weigh differently."""
        self.collectives = Collectives(self._launch, self.fail, self._gate)
        self._salvager = Salvager(quorums, self.collectives, self._may_salvage)
        self._mailbox.on_abort = lambda message: self.abort(
            message.quorum_id, message.why, left_out=message.left_out
        )
        self._mailbox.on_leave = self.leave

    @property
    def committing(self) -> bool:
        """Whether a vote has allowed an update that has yet to be applied."""
        return self.rank.phase is Phase.APPLYING

    # -- what other threads may call ---------------------------------------------------------------

    def fail(self, error: Exception, *, quorum_id: int = 0) -> None:
        """Report that a collective has failed in the quorum `quorum_id` (0: the running one)."""
        self.quorums.fail(error, quorum_id=quorum_id)
        if self._computing:
            self._salvager.wake()

    def abort(self, quorum_id: int, why: str, *, left_out: bool = False) -> None:
        """A quorum (0: the running one) is over: end the work in flight.

        `left_out`: the others have gone on without this member.
        """
        news = self.quorums.fail(Aborted(why), quorum_id=quorum_id, left_out=left_out)
        # Or it is over by an error that this member has reported, and its work still in flight.
        reported = bool(self.rank.error) and self.rank.error_is_own and self._computing
        if news or (reported and not self.collectives.failed):
            self.quorums.cut()
            if self._computing:
                self._salvager.wake()
            self._mailbox.wake()

    def _may_salvage(self) -> bool:
        return self._computing and not (self._bound or self.by_rounds) and self.collectives.can_salvage()

    def _gate(self, current: Callable[[], bool] = lambda: True) -> bool:
        """All averages of a backward pass are here: say whether they are there on all ranks of the group.

        From then on nobody can save the step, so all may hand out the averages, or none does. Called by the
        thread that has waited for the last of them, while they are `current`.
        """
        if self._connections.group_votes is None:
            return True
        collectives, rank = self.collectives, self.rank
        with self.quorums.driving:
            if not current() or rank.phase is not Phase.COMPUTING or rank.resumes or collectives.failed:
                return False
            if collectives.opened:  # by an earlier backward pass of this step
                return True
            try:
                collectives.opened = not self.quorums.agree(can_salvage=self._may_salvage())
            except (FtkitError, SystemExit) as error:  # not into autograd: the next step raises it
                self.quorums.fail(GroupError(first_line(error)))
            if not collectives.opened and not rank.resumes:
                collectives.fail()
        if rank.resumes:  # the quorum is over for another rank, and all save the step
            self._salvager.wake()
        return collectives.opened

    def leave(self, why: str) -> None:
        """An operator has asked this member to leave."""
        if time.monotonic() < self.stays_until:
            self.signalled = self.signalled or why
            self._mailbox.wake()
        else:
            self.quorums.leave(why)

    def report_error(self, error: Exception, *, at_once: bool = False) -> None:
        """This member itself cannot commit the step; the others hear of it `at_once`, or by its vote."""
        self._salvager.wait_idle()
        if self.started and self.collectives.failed:  # it is lost, and this quorum the next one
            return
        if self.quorums.fail(error, own=True) and at_once and self._computing:
            self._salvager.wake()

    def waits(self) -> list[float]:
        """Say, of each thing that waits for peers, when it last made progress (monotonic clock)."""
        since = [
            self.quorums.blocked_since,
            self._connections.votes.waiting_since(),
            time.monotonic() if self._salvager.busy else None,
        ]
        pending = [self.collectives.moved_at] * self.collectives.num_pending()
        return [moved_at for moved_at in since if moved_at is not None] + pending

    # -- the step ----------------------------------------------------------------------------------

    def join(self) -> None:
        """Be in a quorum, and healed, without beginning a step; costs nothing when nothing has changed."""
        if self.started:
            return
        if self.committing:
            self.finish()
        self._salvager.wait_idle()
        if self.rank.loop.place != self.passes.turns.following:  # Another optimizer has shared the vote.
            self.rank.loop.end(self.passes.turns.following)
        if self.rank.lacks_members:
            self.quorums.fail(GroupError("fewer than min_replicas replica groups are left"))
        self._advance()

    def _advance(self) -> None:
        try:
            self.quorums.advance()
            self._mailbox.check()
        except BaseException:
            self._tell()
            raise

    def _tell(self) -> None:
        """What is being raised reaches the script, so that nobody has to end this process for it."""
        if not self.by_rounds:  # else it has yet to be handed to the training thread
            self.told()

    def told(self) -> None:
        """The training thread hears now why this process is to end."""
        self._mailbox.untold_since = None

    def start(self) -> bool:
        """Start a step in the quorum that was joined, unless one has begun; say whether it is its first."""
        if self.started:
            self.collectives.end_backward()
            return False
        self.collectives.begin()
        assert self.quorums.quorum is not None, "it has been joined"
        self.passes.begin()
        self.begun_by = self.quorums.members()
        self.cuts_differ = self._connections.shares is not None
        self._bound, self._weight = False, None
        self._num_questions, self._is_behind = 0, False
        self.rank.loop.has_top = self.passes.turns.has_top
        self.rank.begin()
        self.started = True
        if self.rank.loop.astray:
            self.collectives.fail()
            return False
        before, self._begun_in = self._begun_in, self.quorums.quorum.id
        self._computing = True
        self._progress.mark(StepPhase.COMPUTE)
        if self.rank.error:  # in this very moment
            self._salvager.wake()
        return self._begun_in != before

    def num_replicas(self) -> int:
        """Return how many replica groups take part in the running step."""
        return 0 if self.quorums.quorum is None else len(self.quorums.quorum.seats)

    def num_contributors(self) -> int:
        """Return by how much to divide what is averaged; 1 when the replicas have weights in this step."""
        return 1 if self._bound else max(self.num_replicas(), 1)

    def share(self) -> float:
        """Return how much this member counts in the step's averages."""
        return 1 / max(self.num_replicas(), 1) if self._weight is None else self._weight

    def _launch(self, call: Collective) -> Work | None:
        num = self.num_replicas()
        if call.average:  # scaled before it is summed, so that a sum of reduced precision does not overflow
            # As torch's reducer does, so that the bits are the same.
            factor = call.divided_by / num if self._weight is None else self._weight * call.divided_by
            if factor != 1.0:
                call.tensor.mul_(factor)
        if not (call.parts or self._connections.speaks):
            call.tensor.zero_()  # what the script itself reduces is that of each group's first rank then
        if num == 1:
            return None
        return self._connections.reduce(call.tensor, call.codec, call.sent, call.parts, is_bucket=call.held)

    def ask(self, question: Callable[[BallotBox], T], *, binds: bool = False) -> T | None:
        """Ask all members something, who all ask in this moment; None if a step is lost, or is so by that.

        With an answer that `binds` each goes on to compute, so the step is not saved when one of them dies.
        Between two steps these are the members of the last one, also when others are about to join.
        """
        self._salvager.wait_idle()
        before, self._bound = self._bound, True  # if it fails, some may have had the answer
        self._salvager.wait_idle()  # it may have begun right before
        if self.started and (self.rank.error or self.collectives.failed):
            return None
        self._connections.votes.reduced = self.collectives.num_begun if self.started else 0
        try:
            answer = question(self._connections.votes)
        except GroupError as error:
            self.fail(error, quorum_id=0 if self.quorums.quorum is None else self.quorums.quorum.id)
            return None
        self._bound = before or binds
        return answer

    def _ask_those_left(self, question: Callable[[BallotBox], T]) -> T | None:
        """Ask all members between two steps, and again if one is lost: those who are left hear the same.

        All ranks of each group ask. None: nobody answers, since others are at their next step by now.
        """
        self._num_questions += 1
        while not self._is_behind:
            answer = self.ask(question)
            (failed,) = self._agree([int(answer is None)])
            if not failed:
                return answer
            self.rank.question = self._num_questions
            try:
                self._advance()
            finally:
                self.rank.question = 0
            (self._is_behind,) = map(bool, self._agree([int(not self.rank.all_ask)]))
        return None

    def _agree(self, words: list[int]) -> list[int]:
        """Return the greatest of each number over the ranks of this group."""
        return self._in_group(lambda: self._connections.agree(words))

    def _in_group(self, ask: Callable[[], T]) -> T:
        """Return what the ranks of this group answer; if one has ended, so do all."""
        try:
            return ask()
        except GroupError as error:
            try:
                self.quorums.end_with_group(error)
            finally:
                self._tell()
            raise  # which that always does

    def set_weight(self, weight: float) -> None:
        """Enter the step's averages with this weight; every member must call this in the same step.

        Raises:
            FtkitError: the weight is negative or not finite, or all weights are zero.
        """
        if not 0.0 <= weight < float("inf"):
            raise FtkitError(f"a weight must be finite and not negative, got {weight}")
        own = weight if self._connections.speaks else 0.0
        total = self.ask(lambda votes: votes.total(own), binds=True)
        if total == 0.0:
            raise FtkitError("the weights of all members are zero in this step")
        if total is not None:
            self._weight = weight / total

    def average(self, metrics: Mapping[str, float], weight: float, *, by_all_ranks: bool) -> dict[str, float]:
        """Average numbers over the members; return them as they are if that fails, or others are named."""
        names = sorted(metrics)
        tag = float(crc32("\n".join(names).encode()))
        # Who has seen no samples may well have no number for them.
        values = [1.0, tag, weight, *(weight * metrics[name] if weight else 0.0 for name in names)]
        limit = None if self.started else self.quorums.settings.heal_timeout
        is_between_steps = by_all_ranks and not (self.started or self.committing)
        ask = self._ask_those_left if is_between_steps else self.ask
        totals = ask(lambda votes: votes.totals(values, timeout_s=limit))
        if totals is None:
            if not self.started:
                logger.warning("the others do not average %s now: these are this replica's own", names)
            return dict(metrics)
        if is_between_steps:
            totals = self._in_group(partial(self._connections.total_in_group, totals))
        if totals[1] != tag * totals[0]:
            logger.warning("the replicas average different metrics; here: %s", ", ".join(names))
            return dict(metrics)
        sums = dict(zip(names, totals[3:], strict=True))
        return {name: sums[name] / totals[2] if totals[2] else math.nan for name in metrics}

    # -- the vote ----------------------------------------------------------------------------------

    def vote(self) -> bool:
        """End the step; True when every member of the quorum commits it. The update is then due."""
        self._progress.mark(StepPhase.VOTING)
        self._end_reductions()
        self.started = False
        self.rank.loop.end(self.passes.turns.following)
        committed = False
        if self.rank.phase is Phase.COMPUTING:  # else the step could not be saved
            reduced = self._cast()
            committed = self.rank.conclude(self._agree(self.rank.count(reduced and reduced[:-SLOTS])))
            if committed and reduced:
                self.batch_check.compare(reduced[-SLOTS:], self._replica_rank())
        self.batch_check.end_step()
        if not committed:
            why = self.rank.error or self.rank.failed
            self.quorums.record("failed_step", why=why)
            self.quorums.warn_of_discarded_step()
        return committed

    def _replica_rank(self) -> int:
        return 0 if self.rank.plan is None else self.rank.plan.replica_rank

    def _end_reductions(self) -> None:
        """Wait until all averages are there, on all ranks of the group, or the step is lost."""
        while True:
            self.collectives.drain()
            self._salvager.wait_idle()
            done = (
                self.collectives.opened or self.collectives.failed or self.rank.phase is not Phase.COMPUTING
            )
            if done or self._connections.group_votes is None or self._gate():
                break
        self._computing = False
        self._salvager.wait_idle()

    def _cast(self) -> list[int] | None:
        """Vote with the peers; None when there was no vote, or it failed."""
        rank = self.rank
        if rank.error or self.collectives.failed:
            self.quorums.cut()  # the others may be stuck in a collective
            return None
        fence = self.quorums.fence()
        try:
            digest = self.quorums.digest() if rank.compares(finite=self.collectives.finite) else 0
            ready, taken = self.quorums.enterable(), self.passes.taken
            ballot = rank.ballot(ok=fence is None, ready=ready, digest=digest, taken=taken)
            ballot += self.batch_check.ballot(self._replica_rank())
            self._connections.votes.reduced = self.collectives.num_begun
            reduced = self._connections.votes.highest(ballot)
        except GroupError as error:
            self.quorums.fail(error)
            self.quorums.cut()
            return None
        fence = fence or self.quorums.fence()  # I3: it may have been replaced while it waited for the answer
        if fence is not None:
            self.quorums.fail(FtkitError(fence))
            return None
        return reduced

    def finish(self, error: BaseException | None = None) -> None:
        """The update that the vote allowed has been applied, or has failed half way."""
        if not self.committing:
            return
        if error is not None:
            self.rank.broke(f"{type(error).__name__}: {first_line(error)}")
            return
        self.count_batches()
        self.rank.applied()
        if self.quorums.settled():
            self.quorums.record("commit")
        self._progress.committed(self.rank.version)

    def count_batches(self) -> None:
        """One more step was committed."""
        self.batches_committed += self.num_replicas()

    @property
    def current_step(self) -> int:
        """Steps committed so far, counting one whose update is being applied."""
        return max(self.rank.version.step, 0) + int(self.committing)

    # -- the end ------------------------------------------------------------------------------------

    def stop(self) -> None:
        """End the thread of this; idempotent."""
        self._computing = False
        self._salvager.close()

    def close(self, *, finished: bool) -> None:
        """End the last quorum: see that the others have read the last vote, then say goodbye."""
        if self.committing:
            self.finish()
        self.stop()
        if not self.started and self.rank.quorum is not None and not self.rank.error:
            # Had a step begun, the others would wait for our gradients, and not answer.
            with suppress(GroupError):
                self._connections.votes.reduced = ALL  # who is in a step knows soon that this one leaves
                self._connections.votes.highest([0], timeout_s=LAST_WORD_S)
        self.quorums.say_goodbye(finished=finished)
