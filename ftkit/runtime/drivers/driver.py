"""Run the steps as the script calls for them, and tell the features of each event on the training thread.

Wrappers, loaders and adapters do not see `StepDriver`; they use `ftkit.runtime.interfaces`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from ftkit.core.rank import GiveUpReason
from ftkit.core.role import Role
from ftkit.errors import ConfigError, FtkitError
from ftkit.runtime.activity.loading import time_loaders
from ftkit.runtime.checkpoints.loop_watch import LoopWatch
from ftkit.runtime.drivers.hooks import Hook, HookFeature
from ftkit.runtime.feature import Event, Feature
from ftkit.runtime.joining.rehearsal import Rehearsal
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.channel import Channel
from ftkit.runtime.step.planned import REPEATS_TRIAL
from ftkit.runtime.step.standing import Standing
from ftkit.runtime.step.survivors import Survivors
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.writer import Writer

logger = logging.getLogger(__name__)


_AVERAGED_LATE = (
    "some gradients were averaged only in step(), because they come from autograd.grad, from no_sync() or "
    "from a model that is not wrapped. If the script clips them with torch's clip_grad_norm_ or "
    "clip_grad_value_, they are clipped BEFORE they are averaged, which trains a different model. Use "
    "ftkit.clip_grad_norm_, or call ftkit.average_gradients before you clip"
)
_IS_LOCAL = (
    "the script began a step or an all-reduce through the Manager, but LocalSGD and DiLoCo communicate on a "
    "thread of their own. Remove calls such as manager.start_step() and manager.allreduce() from the "
    "training loop"
)


class StepDriver:
    """The order of the events in one rank's steps: join, begin, vote, and finish or give up."""

    def __init__(
        self,
        step: TrainingStep,
        survivors: Survivors,
        standing: Standing,
        writer: Writer,
        rehearsal: Rehearsal,
        state: StateRegistry,
        loop: LoopWatch,
        enter_job: Callable[[], None],
        opened: ExitStack,
    ) -> None:
        """`enter_job` registers this rank with the job. It is called once, before the first quorum.

        Closing `opened` undoes what the driver has installed.
        """
        self._step = step
        self._standing = standing
        self._writer = writer
        self._rehearsal = rehearsal
        self._state = state
        self._loop = loop
        self._enter_job = enter_job
        self._opened = opened
        self._features = step.quorums.features
        self._timer = step.quorums.timer
        self._survivors = survivors
        self.joined = self.closed = False
        self.has_finished = False
        """Whether the manager is closed or closing because the script has reached the end of its training."""
        self.is_local = False
        """Whether LocalSGD or DiLoCo runs the steps, through `Peers`."""
        self.allocator: object = None  # In local training, it assigns samples to `DataLoader`.
        self.in_commit_hooks = False
        self._merged = 0
        self._warned_of_clipping = False

    def current_step(self) -> int:
        """Return the number of committed steps.

        With LocalSGD or DiLoCo, return the number of synchronizations that were applied to the model.
        """
        return self._merged if self.is_local else self._step.current_step

    def add_hook(self, event: Event, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` whenever the features' method `event` is called."""
        self._features.add(HookFeature(event, fn, self.current_step))

    # -- a step -----------------------------------------------------------------------------------------

    def join_job(self) -> None:
        """Register this rank with the job unless it is registered, and finish a committed step."""
        if not self.joined:
            self._enter_job()
            self.joined = True
        self.finish_step()

    def join(self, *, may_rehearse: bool = True) -> None:
        """Connect to the other replicas, and download their training state if this replica is behind.

        This does not begin a step. With `may_rehearse`, the first call may only copy the state and begin a
        rehearsal. The state is then replaced once more, so the caller must not keep its position.
        """
        if self.is_local:
            raise FtkitError(_IS_LOCAL)
        if not self.joined or self._step.committing:
            self.join_job()
        if not self._timer.thread:
            self.start_timer()
        self._step.passes.updates.close()
        self._rehearsal.join(may_rehearse=may_rehearse)
        if self._state.received:
            self._state.acknowledge()
            self._writer.resign()
            self._features.call(Feature.on_heal)
        if not (self._step.started or self._step.rank.role is Role.REHEARSING):
            self._features.call(Feature.before_step)

    def start_timer(self) -> None:
        """Start measuring the step times of the calling thread, which must be the training thread."""
        self._timer.start(by_rounds=self.is_local)
        time_loaders(self._timer, self._opened)

    def start_step(self, *, has_joined: bool = False) -> int:
        """Begin a training step, and return the number of steps committed so far.

        If the set of replicas has changed, first connect to the new set. `has_joined` means that the caller
        has just called `join`, and relies on the state that it has found. If that quorum has failed since,
        the step fails too.
        """
        if self.is_local:
            raise FtkitError(_IS_LOCAL)
        if not (self._step.started or self._step.is_uncounted):
            self._loop.begin()
            if not has_joined:
                self.join()
            self._timer.close_gap()
        if self._step.start():
            self._step.introduce(list(self._features))
        if self._step.drops.count or self._step.rank.error:
            self._limit_drops(self._step.quorums.settings.max_retries, at_end=False)
        return self.current_step()

    def need_step(self) -> None:
        """Begin a step unless one is running."""
        if self.is_local or not self._step.started:  # Local training refuses the call.
            self.start_step()

    def should_commit(self) -> bool:
        """Ask all replicas whether the current step has succeeded, and return True if they commit it."""
        num_buckets = self._step.passes.num_buckets
        self._step.passes.end()
        is_counted = not (self._step.is_uncounted or self._step.rank.role is Role.REHEARSING)
        if self._step.passes.planned.may_lack and is_counted:
            self._step.passes.planned.check_step(is_first=not self.current_step())
            if self._step.passes.planned.has_summed_trial:
                self._step.report_error(FtkitError(REPEATS_TRIAL))
        is_late = self._step.passes.num_buckets > num_buckets and self._step.has_peers
        if is_late and not (self._warned_of_clipping or self._step.passes.has_framework):
            self._warned_of_clipping = True
            logger.warning(_AVERAGED_LATE)
        self._features.call(Feature.on_vote)
        self.need_step()
        committed = self._step.vote()
        self._writer.follow_vote(committed=committed)
        if not committed:
            self._features.call(Feature.on_abort)
        return committed

    def give_step_up(self, why: str) -> None:
        """Cancel a step that the script has abandoned.

        This replica votes against committing the step, so all replicas repeat it. `why` is the reason to
        report.
        """
        self.need_step()
        self._step.report_error(FtkitError(why))
        self._step.vote()
        self._writer.resign()
        self._features.call(Feature.on_give_up)
        self._features.call(Feature.on_abort)

    def finish_step(self, error: BaseException | None = None) -> None:
        """Record that the committed update was applied, or that it failed with `error`."""
        if not self._step.committing:
            return
        self._step.finish(error)
        if error is None:
            self._call_commit_hooks()
        self._timer.open_gap()

    def finish_update(self) -> None:
        """Mark the current step as finished, without waiting for further optimizers.

        With several optimizers, a step stays open until the last one has stepped. This method is called when
        the script is about to read the step's result.
        """
        if self._step.passes.updates.is_incomplete:
            self.finish_step()

    def _call_commit_hooks(self) -> None:
        self.in_commit_hooks = True
        try:
            self._features.call(Feature.on_update)
            self._features.call(Feature.on_commit)
        finally:
            self.in_commit_hooks = False

    @contextmanager
    def uncounted_step(self) -> Iterator[None]:
        """Begin a step that is not committed and that the peers do not see, and drop it after the block."""
        with self._step.uncounted():
            self.start_step()
            yield
            if self._step.started:
                self._step.vote()
                self._features.call(Feature.on_abort)
            self._features.call(Feature.on_give_up)
        self._step.rank.loop.turns.restart()
        self._writer.choose()

    @contextmanager
    def channel(self) -> Iterator[Channel]:
        """Yield the channel for sums and all-gathers, after joining the job if necessary."""
        if self.is_local:
            raise FtkitError(_IS_LOCAL)
        self.finish_update()
        if not self._standing.quorum_id:
            self.join(may_rehearse=False)
        before = self._standing.quorum_id
        yield Channel(self._step, self._survivors)
        if self._standing.quorum_id != before:  # The checkpoint writer may be among the lost replicas.
            self._writer.follow_vote(committed=self._writer.committed)
            if self._state.received and not self._step.started:
                self._features.call(Feature.on_heal_in_script)

    def close(self, *, ended: bool) -> None:
        """Record that the manager is closing. `ended` means that the script has finished its training."""
        self.closed = True
        self.has_finished = ended

    # -- a script that drops its batches ----------------------------------------------------------------

    def _limit_drops(self, limit: int, *, at_end: bool) -> None:
        """Raise `StepFailed` if the script has dropped more than `limit` batches in the failed step."""
        if why := self._step.drops.excess(limit, at_end=at_end):
            self._step.rank.give_up(GiveUpReason.FAILS, why)
            self.give_step_up(why)
            self.join(may_rehearse=False)  # It saves the state, and raises the error.

    def end_data(self) -> None:
        """Cancel a step that the script has abandoned at the end of its data, so that its batches return."""
        if self._step.started and self._step.drops.count:
            self.give_step_up(self._step.drops.error)
        elif self._step.started and self._standing.errored() is not None:
            self._limit_drops(self._step.quorums.settings.max_retries, at_end=True)

    @property
    def keeps_failing(self) -> bool:
        """Whether the script has reported errors in several batches, and no vote has followed."""
        return self._step.started and self._step.drops.count > 1 and not (self.closed or self.is_local)

    def refuse_failed_end(self) -> None:
        """Raise `StepFailed` if the script has come to its end although it keeps failing."""
        if self.keeps_failing:
            self._limit_drops(1, at_end=True)

    # -- local training ---------------------------------------------------------------------------------

    def train_locally(self, allocator: object) -> None:
        """Leave the steps to LocalSGD or DiLoCo, whose `allocator` assigns the samples."""
        self._step.passes.planned.shrink()
        if self._step.passes.planned.is_on:
            raise ConfigError(
                "planned_batch does not work with DiLoCo or LocalSGD, whose replicas step apart"
            )
        self.is_local = True
        self.allocator = allocator
        for feature in self._features:
            if not feature.in_local_training:
                self._features.remove(feature)

    def note_merge(
        self, step: int, *, saves: bool = False, healed: bool = False, members: Sequence[str] = ()
    ) -> None:
        """Record that the model now includes a LocalSGD or DiLoCo synchronization, and run the hooks.

        `step` is the step number after that synchronization. `saves` means that this replica group should
        write a checkpoint. `healed` means that this replica downloaded the result from its peers.
        `members` are the replicas that took part in the synchronization, if this one did.
        """
        self._merged = step
        self._writer.round = members
        if saves:
            self._writer.take_over()
        else:
            self._writer.resign()
        if healed:
            self._features.call(Feature.on_heal)
        self._call_commit_hooks()
