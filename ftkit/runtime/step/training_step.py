"""Run one rank's training steps: all-reduce the gradients, vote on success, and commit or repeat the step.

This code runs on the training thread, and the state machine `Rank` makes all decisions. `Quorums` connects
the replicas before a step. `Salvager` regroups them if one dies during the step. Other threads only report
failures.
"""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NoReturn, TypeVar

from torch.distributed import Work

from ftkit import migrations
from ftkit.core import events as ev
from ftkit.core.model import Version
from ftkit.core.packing import unpack
from ftkit.core.questions import Questions
from ftkit.core.rank import Phase
from ftkit.core.role import Role
from ftkit.core.vote import RankVerdict
from ftkit.errors import Aborted, FtkitError, GroupError
from ftkit.groups.ballots import ALL, BallotBox
from ftkit.keeper.messages import ToRank
from ftkit.keeper.progress import StepPhase
from ftkit.runtime.feature import Feature, SharedVote
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.quorum.departure import LAST_WORD_S
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.state.digest import WRAP
from ftkit.runtime.step.ballot import FeatureBallot
from ftkit.runtime.step.collectives import Collective, Collectives
from ftkit.runtime.step.default_plan import DefaultPlan
from ftkit.runtime.step.drops import Drops
from ftkit.runtime.step.head_answers import HeadAnswers
from ftkit.runtime.step.passes import Passes
from ftkit.runtime.step.planned import PlannedBatch
from ftkit.runtime.step.refusals import Refusals
from ftkit.runtime.step.salvager import Salvager
from ftkit.runtime.step.size_check import Clash, SizeCheck

logger = logging.getLogger(__name__)

T = TypeVar("T")


class TrainingStep:
    """Runs the training steps of one rank.

    In each step, the replicas average their gradients. They then vote on whether the step succeeded. Either
    they apply the update (commit), or they repeat the step.
    """

    def __init__(self, quorums: Quorums, num_planned: Callable[[], int]) -> None:
        self.quorums = quorums
        self.rank = quorums.rank
        self._mailbox = quorums.mailbox
        self._connections = quorums.connections
        self._features = quorums.features
        self._progress = quorums.progress
        self.started = False
        """Whether the script has begun a step and not voted on it yet."""
        self.is_uncounted = False
        """Whether steps fail on this rank alone, without any communication."""
        self.begun_by: tuple[str, ...] = ()
        """The ids of the replicas that began the current step. Between steps, the value is unchanged."""
        self.takers: tuple[str, ...] = ()
        """The same replicas, in the order in which they take the step's batches."""
        self._is_muted = False
        self._begun_in = (0, 0)
        """The id of the quorum in which the latest step began, and the number of contributing replicas."""
        self.shardings_differ = False
        """Whether the replica groups in the current step use different sharding layouts."""
        self._timer = quorums.timer
        planned = (
            DefaultPlan(quorums, num_planned, lambda error: self.report_error(error, at_once=True))
            if quorums.settings.planned_batch is None
            else PlannedBatch(quorums.settings, num_planned)
        )
        self.passes = Passes(self._timer, self.rank.loop.turns, planned)
        self.drops = Drops(self.passes)
        self.averages: dict[str, float] = {}
        """The latest results of `Channel.average`, by name. A joining replica receives them."""
        self.lacks_averages = False
        """Whether `Channel.average` has returned this rank's own values within the latest step."""
        self.signalled = ""
        """The name of the signal that asks this process to leave the job.

        The signal handler sets this attribute. The watchdog thread then starts the graceful exit.
        """
        self.has_notice = False
        """Whether a preemption notice has arrived, after which this replica may train on for a while."""
        self.stays_until = 0.0
        """The earliest time at which this replica may leave the job, on the monotonic clock.

        LocalSGD and DiLoCo delay the exit, so that the replica can first send its local progress.
        """
        self.in_background = False
        """Whether the steps run on a background thread while the script trains, as in local training.

        That thread retries a failed step itself, and passes errors on to the training thread.
        """
        self.batches_committed = 0
        """The number of batches in the committed steps, counting one per replica and step."""
        self._computing = False
        self._bound = False
        """Whether this step has used a value that depends on all replicas, such as their total weight.

        If a replica dies, that value is wrong for the remaining ones. They must then repeat the whole step.
        """
        self.questions = Questions()
        self._given_weight: float | None = None
        """This replica's weight in the averages, or None if `set_weight` was not used in this step."""
        self._previous_weight: float | None = None
        self._size_check = SizeCheck(quorums)
        self.refusals = Refusals(quorums)
        self.head_answers = HeadAnswers(self.refusals.add)
        quorums.features.add(self.refusals, self._size_check, self.passes.planned, self.head_answers)
        self.collectives = Collectives(self._launch, self.fail, self._gate, self._timer, self._admits)
        self._salvager = Salvager(quorums, self.collectives, self._may_salvage)
        self.wait_for_salvage = self._salvager.wait_idle
        quorums.waits.sources += [self._salvager.waiting_since, self.collectives.waiting_since]

    @property
    def committing(self) -> bool:
        """Whether the replicas have voted to commit the step, but the update is not applied yet."""
        return self.rank.phase is Phase.APPLYING

    # -- callable from other threads ---------------------------------------------------------------

    def hear(self, message: ToRank) -> None:
        """Store a message from the keeper, and act on it at once if the training thread may be too late."""
        self._mailbox.deliver(message)
        if isinstance(message, ev.Offer):
            self.quorums.follow(message)
        elif isinstance(message, ev.AbortWork):
            self.abort(message.quorum_id, message.why, left_out=message.left_out)
        elif isinstance(message, ev.Leave):
            self.leave(message.what)

    def fail(self, error: Exception, *, quorum_id: int = 0) -> None:
        """Report that a collective has failed in the quorum `quorum_id` (0: the current one)."""
        self.quorums.fail(error, quorum_id=quorum_id)
        if self._computing:
            self._salvager.wake()

    def abort(self, quorum_id: int, why: str, *, left_out: bool = False) -> None:
        """End the current set of replicas (quorum) after a failure, and abort its running collectives.

        A nonzero `quorum_id` selects a specific quorum. `left_out` means that the other replicas have
        continued without this one.
        """
        is_first = self.quorums.fail(Aborted(why), quorum_id=quorum_id, left_out=left_out)
        # The quorum may also have ended through an error of this member while its work is still in flight.
        reported = bool(self.rank.error) and self.rank.error_is_own and self._computing
        if is_first or (reported and not self.collectives.failed):
            self.quorums.abort_collectives()
            if self._computing:
                self._salvager.wake()
            self._mailbox.wake()

    def _may_salvage(self) -> bool:
        is_bound = self._bound or self._weight is not None or self.passes.planned.is_on
        return self._computing and not (is_bound or self.in_background) and self.collectives.can_salvage()

    def _gate(self, current: Callable[[], bool] = lambda: True) -> bool:
        """Return whether the script may use the averaged gradients of a backward pass.

        The result is True only if all ranks of this replica group have received their averages. The ranks
        must decide together, because the all-reduce cannot be redone once any rank has used the result.

        This runs on the thread that waited for the last average. The callback `current` returns whether the
        averages are still valid.
        """
        if self._connections.group_votes is None:
            return True
        collectives = self.collectives
        rank = self.rank
        with self.quorums.driving:
            if not current() or rank.phase is not Phase.COMPUTING or rank.resumes or collectives.failed:
                return False
            if self._is_held_back:  # The averages are those of the previous quorum.
                return False
            if collectives.opened:  # An earlier backward pass of this step has passed the gate.
                return True
            try:
                collectives.opened = not self.quorums.agree(can_salvage=self._may_salvage())
            except (FtkitError, SystemExit) as error:  # The next step raises it, outside autograd.
                self.quorums.fail(GroupError(first_line(error)))
            if not collectives.opened and not rank.resumes:
                collectives.fail()
        if rank.resumes:  # The quorum has ended for another rank, so all ranks salvage the step.
            self._salvager.wake()
        return collectives.opened

    def leave(self, why: str) -> None:
        """Leave the job because an operator has asked for it.

        With LocalSGD or DiLoCo, the exit is delayed so that this replica can send its local progress.
        """
        if time.monotonic() < self.stays_until:
            self.signalled = self.signalled or why
            self._mailbox.wake()
        else:
            self.quorums.leave(why)

    def report_error(self, error: Exception, *, at_once: bool = False) -> None:
        """Fail the step because of a local error.

        Peers learn of the failure immediately if `at_once` is set, and otherwise from the commit vote.
        """
        self.drops.report(error)
        self._salvager.wait_idle()
        if self.started and self.collectives.failed:  # The step is lost, and a new quorum is in place.
            return
        if self.quorums.fail(error, own=True) and at_once and self._computing:
            self._salvager.wake()

    @property
    def has_error(self) -> bool:
        """Whether an error has failed the latest step, as opposed to a check or a step that never counts."""
        is_counted = not (self.is_uncounted or self.rank.role is Role.REHEARSING)
        return is_counted and (self.collectives.failed or bool(self.rank.error))

    def abandon_state(self, reason: str) -> NoReturn:
        """Exit with a state that no peer and no checkpoint may get, because a failure has left a trace."""
        self.rank.begin_heal()  # I5
        self._tell()
        raise FtkitError(f"this replica must restart, so that it heals or resumes: {reason}")

    # -- the step ----------------------------------------------------------------------------------

    def join(self) -> None:
        """Join a quorum and fetch the peers' state if necessary, without beginning a step.

        The call is cheap if the quorum has not changed.
        """
        if self.started:
            return
        if self.rank.phase is Phase.APPLYING:
            self.finish()
        self._salvager.wait_idle()
        self.rank.loop.turns.begin_step()
        if self.rank.keeps_peers_waiting:
            self.end_deferral()
        elif self.rank.lacks_members:
            self.quorums.fail(GroupError("fewer than min_replicas replicas are left"))
        self.advance()

    def advance(self) -> None:
        """Enter a quorum if the last one has ended, and raise a fatal error that the keeper has sent."""
        try:
            self.refusals.check()  # The script may have caught that error.
            self.quorums.advance()
            self._mailbox.check()
        except BaseException:
            self._tell()
            raise

    def _tell(self) -> None:
        """Record that a fatal error is being raised to the script.

        The watchdog then does not need to kill the process.
        """
        self.lacks_averages = False  # The error closes the script's loops, which must not count as a `break`.
        if not self.in_background:  # Otherwise the error has yet to reach the training thread.
            self.told()

    def told(self) -> None:
        """Record that the training thread has received the fatal error.

        The watchdog then does not kill the process as stuck.
        """
        self._mailbox.untold_since = None

    def start(self) -> bool:
        """Begin a step, unless one is already running.

        Return True if this is the first step since the set of replicas changed.
        """
        if self.started:
            self.collectives.end_backward()
            self.drops.go_on()
            return False
        self.collectives.begin()
        assert self.quorums.quorum is not None, "it has been joined"
        previous_weight = self._weight
        previous_members = self.begun_by
        self.passes.begin()
        self.passes.planned.begin_step()
        self.drops = Drops(self.passes)
        self.begun_by = self.takers = self.quorums.members()
        self._features.call(Feature.on_begin)
        begun_in = (self.quorums.quorum.id, len(self.begun_by))
        self.shardings_differ = self._connections.shard_table is not None
        self._bound = False
        self._given_weight = None
        # The same members may finish their iteration in a new quorum.
        self._previous_weight = previous_weight if self.begun_by == previous_members else None
        self.questions.begin_step()
        self.lacks_averages = False
        self.started = True
        if self.is_uncounted:
            self.collectives.fail()
            return False
        if self.rank.role is Role.REHEARSING:
            self.collectives.fail()  # The all-reduces of a failed step return at once.
        else:
            self.rank.begin()
            if self.rank.loop.is_out_of_step:
                self.collectives.fail()
                return False
            if self._connections.is_postponed and self.communicates():
                self.collectives.pause()
            self._computing = True
        before = self._begun_in
        self._begun_in = begun_in
        self._progress.mark(StepPhase.COMPUTE)
        if self.rank.error:  # The quorum has failed just now.
            self._salvager.wake()
        return begun_in != before

    def introduce(self, features: Sequence[Feature]) -> None:
        """Let features agree with the quorum's members, at the start of their first step together."""
        vote = SharedVote(feature.opening_ballot() for feature in features)
        reduced = self.ask(lambda votes: votes.highest(vote.numbers)) if vote.numbers else None
        vote.read(reduced or [0] * len(vote.numbers))
        for feature in features:
            feature.on_quorum()

    def arrange(self, takers: tuple[str, ...], *, is_muted: bool) -> None:
        """Set the order of `takers`, and whether this replica adds zeros to the step's averages."""
        self.takers = takers
        self._is_muted = is_muted

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Let the steps of the block fail without involving the protocol. Enter it between two steps."""
        self.is_uncounted = True
        try:
            yield
        finally:
            self.is_uncounted = self.lacks_averages = False
            self.collectives.begin()

    def num_replicas(self) -> int:
        """Return how many replica groups take part in the current step."""
        return 0 if self.quorums.quorum is None else len(self.quorums.quorum.members)

    def num_copies(self) -> int:
        """Return how many copies of the model take part in the current step."""
        quorum = self.quorums.quorum
        return 0 if quorum is None else len(quorum.members) * self._connections.copies

    @property
    def has_peers(self) -> bool:
        """Whether several copies of the model began the current step."""
        return len(self.begun_by) > 1 or self._connections.copies > 1

    def communicates(self) -> bool:
        """Return whether the step's all-reduces involve another process."""
        return self.num_copies() > 1

    def num_contributors(self) -> int:
        """Return the number by which a sum over the replicas is divided to get an average.

        Normally this is `num_copies()`. It is 1 if the replicas have weights in this step.
        """
        return 1 if self._bound else max(self.num_copies(), 1)

    @property
    def _weight(self) -> float | None:
        """The weight that applies, if any. A rank without a lane stays idle in all updates of a batch."""
        is_kept = self._given_weight is None and self.passes.has_lanes and not self.passes.num_batches
        return self._previous_weight if is_kept else self._given_weight

    def fraction(self) -> float:
        """Return this replica's weight in the current step's weighted averages."""
        return 1 / max(self.num_copies(), 1) if self._weight is None else self._weight

    def reduce(self, call: Collective) -> Collective:
        """Start an all-reduce of the current step. Call this on the thread that runs the script.

        After the set of replicas has changed, the new NCCL group may not exist yet. Gradient buckets are then
        queued. The group is created at the last bucket, or at an earlier all-reduce that is not a bucket.
        Blocking is safe at these two points, because all ranks of all replicas reach them in the same order
        (invariants H1 and H8).
        """
        with self._connections.script_waits():
            self.collectives.reduce(call)
            if not (call.handed_out if call.last else call.held or call.started):
                self._start_held_back()
        return call

    @property
    def _is_held_back(self) -> bool:
        """Whether the step's all-reduces wait for the training thread to create the NCCL group."""
        return self.collectives.paused and self._connections.is_postponed

    def _start_held_back(self) -> None:
        """Create the postponed NCCL group, and start the queued all-reduces.

        If a replica dies meanwhile, try again with the survivors until the all-reduces start or the step
        fails.
        """
        if not self._connections.shares_device:
            return
        waiting = self._timer.begin_wait()
        try:
            while True:
                self._salvager.wait_idle()
                with self.quorums.driving:
                    if not self._is_held_back:
                        if not self._salvager.busy:
                            return
                    elif self.rank.error or self.rank.resumes:
                        self._salvager.wake()
                    else:
                        self.collectives.resume()
        finally:
            self._timer.end_wait(waiting)

    def wait_for_group(self) -> None:
        """Wait until the process group for gradients has formed. If it cannot, fail the quorum."""
        if self.in_background or self.rank.role is Role.REHEARSING:
            return
        self._start_held_back()
        self._salvager.wait_idle()
        with self.quorums.driving:
            try:
                if not self.collectives.paused:
                    self._connections.formed()
            except GroupError as error:
                self.abort(0, first_line(error))

    def _admits(self, call: Collective) -> bool:
        try:
            return self.in_background or self._size_check.admits(call)
        except Clash:
            self._bound = True  # Another quorum could not salvage this step.
            raise

    def _launch(self, call: Collective) -> Work | None:
        num = self.num_copies()
        if call.average:  # Scaling before the sum prevents an overflow in reduced precision.
            # torch's reducer does the same, so the results are bitwise equal.
            factor = call.divided_by / num if self._weight is None else self._weight * call.divided_by
            if factor != 1.0:
                call.tensor.mul_(factor)
        if not (call.parts or self._connections.represents):
            call.tensor.zero_()  # Only each group's first rank contributes to the script's own reductions.
        if self._is_muted and call.average:
            call.tensor.zero_()
        if num == 1:
            return None
        return self._connections.reduce(call.tensor, call.codec, call.sent, call.parts, is_bucket=call.held)

    def ask(self, question: Callable[[BallotBox], T], *, binds: bool = False) -> T | None:
        """Run a small collective over all replicas. Return the result, or None if the step has failed.

        All replicas must call this method at the same point. Set `binds` if the step's computation depends on
        the result. If a replica then dies, the survivors repeat the whole step.

        Between steps, the collective includes the replicas of the last step, but not those that are about to
        join.
        """
        self.passes.planned.refuse_in_part("a collective")
        self.questions.attempt()
        self._salvager.wait_idle()
        # If it fails, some members may have the answer.
        before = self._bound
        self._bound = True
        self._salvager.wait_idle()  # The salvager may have started just before.
        if self.owes_heal or (self.started and (self.rank.error or self.collectives.failed)):
            return None
        self._connections.votes.reduced = self.collectives.num_begun if self.started else 0
        waiting = self._timer.begin_wait()
        try:
            answer = question(self._connections.votes)
        except GroupError as error:
            self.fail(error, quorum_id=0 if self.quorums.quorum is None else self.quorums.quorum.id)
            return None
        finally:
            self._timer.end_wait(waiting)
        self._bound = before or binds
        return answer

    @property
    def owes_heal(self) -> bool:
        """Whether the replicas have regrouped, and still have to compare or copy their training state.

        No other collective may run before that. A replica that rehearses has not even connected.
        """
        return (
            self.rank.role is Role.REHEARSING
            or self.is_uncounted
            or self.rank.phase in (Phase.COMPARING, Phase.HEALING)
            or self.quorums.is_owed
        )

    def end_deferral(self) -> None:
        """End the quorum after a barrier, so that no member loses the result of its last collective."""
        self.ask(lambda votes: votes.highest([0], timeout_s=self.quorums.settings.heal_timeout))
        self.quorums.fail(Aborted("a replica that has missed a commit can now receive the state"))

    def agree(self, numbers: list[int]) -> list[int]:
        """Return the elementwise maximum over the ranks of this group."""
        return self.in_group(lambda: self._connections.agree(numbers))

    def in_group(self, ask: Callable[[], T]) -> T:
        """Call `ask`, which runs a collective among the ranks of this replica group.

        If another rank of the group has exited, raise an error that stops this rank too.
        """
        try:
            return ask()
        except GroupError as error:
            try:
                self.quorums.departure.end_with_group(error)
            finally:
                self._tell()

    def set_weight(self, weight: float) -> None:
        """Set this member's weight in the step's averages; every member must call this in the same step.

        Raises:
            FtkitError: the weight is negative or not finite, or all weights are zero.
        """
        if not 0.0 <= weight < float("inf"):
            raise FtkitError(f"a weight must be finite and not negative, got {weight}")
        own = weight if self._connections.represents else 0.0
        total = self.ask(lambda votes: votes.total(own), binds=True)
        if total == 0.0:
            raise FtkitError("the weights of all members are zero in this step")
        if total is not None:
            self._given_weight = weight / total

    # -- the vote ----------------------------------------------------------------------------------

    def vote(self) -> bool:
        """Ask all replicas whether the step has succeeded. This is the commit vote, and it ends the step.

        If the result is True, the caller must apply the optimizer update.

        Raises:
            ConfigError: a check on any rank has refused the script.
        """
        if self.rank.role is Role.REHEARSING or self.is_uncounted:
            self.started = False
            return False
        self._progress.mark(StepPhase.VOTING)
        waiting = self._timer.begin_wait()
        try:
            with self._connections.script_waits():
                self._end_reductions()
            self._features.call(Feature.before_ballot)
            self.started = False
            self.questions.vote()
            self.rank.loop.end()
            # In any other phase, salvaging the step has failed.
            committed = self.rank.phase is Phase.COMPUTING and self._decide()
        finally:
            self._timer.end_wait(waiting)
        if not committed:
            self.refusals.check()
            self.quorums.log.failed_step()
        return committed

    def _decide(self) -> bool:
        """Return whether to commit the step. All replicas, and all ranks within each, must agree to it."""
        is_lost = bool(self.rank.error) or self.collectives.failed
        if is_lost:
            self.quorums.abort_collectives()  # The peers may be blocked in a collective.
        ballot = FeatureBallot(self._features.using(Feature.ballot))
        reduced, across = (None, ballot.across) if is_lost else self._cast(ballot)
        outcome = self.rank.count(reduced)
        agreed = outcome + ballot.within(across)
        if self._connections.group_votes is not None:
            agreed = self.agree(agreed)
        results = ballot.results(across, agreed[len(outcome) :])
        is_approved = not unpack(RankVerdict, agreed).has_failed
        for feature in self._features.using(Feature.approves):
            is_approved = is_approved and (feature not in results or feature.approves(results[feature]))
        committed = self.rank.conclude(agreed, is_approved=is_approved)
        if committed:
            for feature in self._features.using(Feature.read_ballot):
                if feature in results:
                    feature.read_ballot(results[feature])
        else:
            self.rank.dispute.lost_step(
                hash((ballot.position, ballot.digest, self.collectives.num_begun)) >> 2
            )
        return committed

    def _end_reductions(self) -> None:
        """Wait until every rank of this replica group has its averaged gradients, or the step has failed."""
        if self.rank.error and self.rank.error_is_own and self._connections.copies > 1:
            self.quorums.abort_collectives()  # The group's other ranks may be waiting for gradients.
        while True:
            self._start_held_back()
            self.collectives.drain()
            self._salvager.wait_idle()
            done = (
                self.collectives.opened or self.collectives.failed or self.rank.phase is not Phase.COMPUTING
            )
            if done or self._connections.group_votes is None or self._gate():
                break
        self._computing = False
        self._salvager.wait_idle()

    def _cast(self, ballot: FeatureBallot) -> tuple[list[int] | None, list[int]]:
        """Send this rank's vote on the step, and return the combined votes of all replicas.

        A vote is a list of integers, and the lists are all-reduced with MAX. The result has two parts: the
        integers that decide the step, and those of the features. The first is None if the exchange fails.
        """
        rank = self.rank
        fence = self.quorums.fence()
        try:
            compares = rank.compares(finite=self.collectives.finite)
            digest = self.quorums.comparer.digest(ballot.covered) if compares else 0
            digest = (digest + ballot.digest) % WRAP
            ready = self.quorums.enterable()
            own = rank.ballot(ok=fence is None, ready=ready, digest=digest, taken=ballot.position)
            self._connections.votes.reduced = self.collectives.num_begun
            reduced = self._connections.votes.highest(own + ballot.across)
        except GroupError as error:
            self.quorums.fail(error)
            self.quorums.abort_collectives()
            return None, ballot.across
        fence = fence or self.quorums.fence()  # I3: this member may have been replaced during the vote.
        if fence is not None:
            self.quorums.fail(FtkitError(fence))
            return None, ballot.across
        return reduced[: len(own)], reduced[len(own) :]

    def finish(self, error: BaseException | None = None) -> None:
        """Record that the committed update was applied, or that it failed partway with `error`."""
        if self.rank.phase is not Phase.APPLYING:
            return
        if error is not None:
            self.rank.broke(f"{type(error).__name__}: {first_line(error)}")
            return
        self.count_batches()
        self.rank.applied()
        if self.quorums.report_entered():
            self.quorums.record("commit")
        self._progress.committed(self.rank.version)

    def resume(self, version: Version, batches_committed: int) -> None:
        """Continue from the counters of the script's own checkpoint. Call this before the first quorum."""
        self.rank.adopt(version)
        self.batches_committed = batches_committed

    def count_batches(self) -> None:
        """Add one batch per replica to `batches_committed`, after a committed step."""
        planned = self.passes.planned
        self.batches_committed += planned.num_planned() if planned.is_on else self.num_replicas()

    @property
    def current_step(self) -> int:
        """The number of committed steps, including one whose update is being applied."""
        if self.rank.role is Role.REHEARSING and (expected := self.quorums.quorum) is not None:
            return expected.members[0].version.step
        return max(self.rank.version.step, 0) + int(self.rank.phase is Phase.APPLYING)

    # -- the replicated state -----------------------------------------------------------------------

    def save_entries(self) -> dict[str, object]:
        """Return ftkit's own part of the state: the step's entries, and those of the features."""
        entries = {
            "batches_committed": self.batches_committed,
            "wrappers": [replica.state_dict() for replica in self.passes.replicas],
            **self._features.save_entries(),
            **self.passes.planned.seed.state_dict(),
            "averages": json.dumps(self.averages),
        }
        return migrations.STEP.stamp(entries)

    def load_entries(self, entries: Any) -> None:
        """Load a result of `save_entries`."""
        entries = migrations.STEP.read(entries)
        self.batches_committed = int(entries["batches_committed"])
        self.passes.receive(entries["wrappers"])
        self._features.load_entries(entries)
        self.passes.planned.seed.load_state_dict(entries)
        self.averages = json.loads(entries["averages"])

    # -- shutdown -----------------------------------------------------------------------------------

    def stop(self) -> None:
        """Stop the background thread that redoes all-reduces. A second call is harmless."""
        self._computing = False
        self._salvager.close()

    def close(self, wait_s: float = 0.0) -> None:
        """Stop stepping, and wait until the peers know whether the last step was committed.

        `wait_s` raises the time limit for that.
        """
        if self.committing:
            self.finish()
        self.stop()
        if not self.started and self.rank.quorum is not None and not self.rank.error:
            # If a step had begun, the peers would wait for gradients and would not answer.
            with suppress(GroupError):
                self._connections.votes.reduced = ALL  # Peers within a step then notice the exit quickly.
                self._connections.votes.highest([0], timeout_s=max(wait_s, LAST_WORD_S))
