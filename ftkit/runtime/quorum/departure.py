"""Take a rank out of the job: on request, at the end of training, or because its group has given up."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from typing import NoReturn

from ftkit.config import Settings
from ftkit.core import events as ev
from ftkit.core.exits import Failure, Kind
from ftkit.core.failures import describe_debt
from ftkit.core.model import QuorumMember
from ftkit.core.rank import FINISHED, ITERATION_S, GiveUpReason, Phase
from ftkit.errors import (
    AlreadyFinished,
    FailedAfterTraining,
    GroupError,
    Left,
    ReplicaSick,
    StateDiffers,
    StepFailed,
    StorageError,
)
from ftkit.keeper.progress import StepPhase
from ftkit.process.exit_code import kind_of_own_exception
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.feature import Feature, Features, SaveStatus
from ftkit.runtime.quorum.connections import Connections
from ftkit.runtime.quorum.locked_rank import LockedRank
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.quorum.rank_log import RankLog

logger = logging.getLogger(__name__)

LAST_WORD_S = 2.0
"""The timeout in seconds for two short waits that occur when a process exits.

When another rank closes its connections, this rank waits for the keeper to report why. At shutdown,
the replicas wait for each other, so that all of them receive the last commit vote.
"""

PREPARE_S = 10.0
"""How many more seconds a leaving replica keeps training while the others prepare their next process group.

The limit leaves time to exit within the 30 s that schedulers usually allow after SIGTERM.
"""


class Departure:
    """Tells the features and the keeper that this rank exits, and raises the error that ends its training."""

    def __init__(
        self,
        settings: Settings,
        rank: LockedRank,
        tell_keeper: Callable[[ev.Leaving | ev.Goodbye], None],
        mailbox: Mailbox,
        connections: Connections,
        features: Features,
        progress: ProgressReporter,
        log: RankLog,
    ) -> None:
        self._settings = settings
        self._rank = rank
        self._tell_keeper = tell_keeper
        self._mailbox = mailbox
        self._connections = connections
        self._features = features
        self._progress = progress
        self.record = log.record
        self._handover_ends_at = math.inf
        self.finished = False
        """Whether training has reached its end."""
        self.was_asked = False
        """Whether an operator or a signal has told this rank to leave."""

    def announce(self, why: str, *, asked: bool) -> bool:
        """Tell the keeper that this group is leaving, and return True unless it has been told before."""
        self.was_asked = self.was_asked or asked
        with self._rank.lock:
            if self._rank.leaving:
                return False
            self._rank.leave(why, time.monotonic())
        self._tell_keeper(ev.Leaving(asked))
        self._mailbox.wake()
        return True

    @property
    def peers_prepare(self) -> bool:
        """Whether this replica is leaving while the others may still be creating their next group."""
        following = self._rank.following
        is_excluded = following is not None and following.entry(self._rank.replica_id) is None
        return is_excluded and self._connections.prepares and time.monotonic() < self._handover_ends_at

    def limit_handover(self, left_s: float) -> None:
        """Wait for the peers' next group for at most `left_s` from now, because a deadline follows."""
        self._handover_ends_at = time.monotonic() + left_s

    def end_with_group(self, error: GroupError) -> NoReturn:
        """Stop this rank because another rank of its group has exited.

        Raises:
            FtkitError: the other rank has failed. The message has the cause if the keeper reported one.
            Left: the group was asked to leave.
        """
        mailbox = self._mailbox
        mailbox.wait(lambda: mailbox.fatal or mailbox.leave is not None or mailbox.gone, LAST_WORD_S)
        if mailbox.fatal is None and mailbox.leave is not None:
            self._rank.leave(mailbox.leave, time.monotonic())
            self.leave_job()
        mailbox.check()
        raise StepFailed(f"a rank of this replica has stopped: {error}") from error

    def agree_or_end(self, numbers: list[int]) -> list[int]:
        """Return the elementwise maximum over the group's ranks, or stop this rank if another has exited."""
        try:
            return self._connections.agree(numbers)
        except GroupError as error:
            self.end_with_group(error)

    def stop_if_given_up(
        self, cause: Exception | None, differing: Callable[[], str], *, in_step: bool
    ) -> None:
        """Exit together with the group's other ranks if one of them has given up, but not within a step.

        `cause` is the error of the last quorum, and `differing` names the tensors that last differed.
        """
        rank = self._rank
        own = self._settings.replica_id
        fault = GiveUpReason(*self.agree_or_end([rank.fault]))
        if fault is GiveUpReason.NONE:
            return
        rank.give_up(fault, f"another rank of the replica has given up: {rank.failed}")
        rank.give_step_up()
        if in_step:
            return
        if (
            fault is GiveUpReason.FAILS
        ):  # The peers may give up too, so the last committed state must be saved.
            self._tell_keeper(ev.Leaving(False))
            for feature in self._features:
                feature.before_exit(ended=False)
        errors = {
            GiveUpReason.SICK: ReplicaSick,
            GiveUpReason.DISAGREES: StateDiffers,
            GiveUpReason.FAILS: StepFailed,
        }
        self.give_up(errors[fault], rank.gave_up)
        if fault is GiveUpReason.SICK:
            raise ReplicaSick(f"{rank.gave_up}. Test the devices of {own} before you restart it there")
        if fault is GiveUpReason.DISAGREES:
            raise StateDiffers(own, differing(), why=rank.gave_up)
        raise StepFailed(f"{own}: {rank.gave_up} (max_retries={self._settings.max_retries})") from cause

    def leave_job(self) -> NoReturn:
        """Leave the job gracefully, and stop training in this process."""
        why = self._rank.leaving
        if self._rank.loop.place and why != FINISHED and not self.finished:
            logger.warning(
                "%s leaves after update %d of an iteration that may have more. A leaving replica gets at "
                "most %g s to complete its iteration. A job that resumes repeats the iteration",
                self._settings.replica_id,
                self._rank.loop.place,
                ITERATION_S,
            )
        with self._features.during(Phase.LEAVING):
            if why != FINISHED:
                for feature in self._features:
                    feature.before_exit(ended=self.finished)
            elif self._rank.repeats_end:  # Its loop does not end, so it never reaches the code that saves.
                self.fail_after_training()
            self.say_goodbye(planned=self._rank.planned, finished=self.finished)
            if why == FINISHED:
                logger.warning(
                    "nothing is left to do: the others have finished training job %r. To train again, "
                    "give all members a new run_id (FTKIT_RUN_ID) or another job name",
                    self._settings.job,
                )
                raise AlreadyFinished(0)
            logger.info("left the job at step %d: %s", self._rank.version.step, why)
        raise Left(f"left the job gracefully ({why})")

    def fail_after_training(self) -> NoReturn:
        """Stop a restarted writer that cannot run the code after its loop with the final state."""
        quorum = self._rank.quorum
        step = (quorum and quorum.finished_at) or self._rank.version.step
        why = describe_debt(step, self._settings.replica_id)
        self.give_up(FailedAfterTraining, "it cannot repeat the code after its loop")
        raise FailedAfterTraining(why)

    def give_up(self, error: type[Exception], why: str) -> None:
        """Tell the keeper that this replica is about to raise `error`. All ranks do so, so none is named."""
        kind = kind_of_own_exception(error.__name__, why)
        is_known = kind in (Kind.SICK, Kind.HARDWARE) or error is StorageError
        failure = Failure(kind if is_known else Kind.GAVE_UP, error=error.__name__)
        self.say_goodbye(how=f"gave up: {why}", failure=failure)

    def say_goodbye(
        self,
        *,
        planned: bool = False,
        how: str = "left",
        failure: Failure | None = None,
        finished: bool = False,
        reached_end: bool = False,
        owed_by: QuorumMember | None = None,
    ) -> None:
        """Tell the keeper that this replica exits on purpose. Wait until etcd has recorded that.

        `finished` means that training is complete. A replica that restarts later then has nothing left to do.
        `reached_end` only keeps such a replica from training again from step 0. Neither is recorded unless
        the final state is stored (invariant C5). `owed_by` is the writer that may have yet to save.
        """
        is_stored = self._rank.repeats_end  # A restarted writer has loaded the final state.
        if self._features.any_has(SaveStatus.LACKS_RESULT) and not is_stored:
            finished = reached_end = False
        self._progress.mark(StepPhase.LEAVING)
        self.record("left")
        self._features.call(Feature.before_goodbye)
        version = self._rank.held
        since = self._rank.trains_since or 0
        self._tell_keeper(
            ev.Goodbye(
                how=how,
                failure=failure or Failure(Kind.LEFT),
                version=version,
                planned=planned,
                finished=finished,
                reached_end=reached_end,
                trains_since=since,
                owed_by=owed_by,
            )
        )
        self._mailbox.wait(lambda: self._mailbox.gone or self._mailbox.fatal, self._settings.lease_ttl)
