"""Run the steps as the script calls for them, and tell the features of each event on the training thread.

`Manager`, the wrappers and the adapters use the runtime through `StepDriver`. Nothing here is public API.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TypeVar

import torch

from ftkit.core.model import Version
from ftkit.core.rank import Fault
from ftkit.core.role import Role, RoleEvent
from ftkit.errors import ConfigError, FtkitError, GroupError
from ftkit.groups.ballots import BallotBox
from ftkit.groups.quantized import Codec
from ftkit.runtime.activity.loading import time_loaders
from ftkit.runtime.activity.sections import section
from ftkit.runtime.checkpoints.loop import LoopWatch
from ftkit.runtime.drivers.hooks import Event, Hook, HookFeature
from ftkit.runtime.feature import Feature
from ftkit.runtime.joining.rehearsal import Rehearsal
from ftkit.runtime.quorum.connections import gather_integers
from ftkit.runtime.quorum.copies import Copies
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.channel import Channel
from ftkit.runtime.step.collectives import Collective
from ftkit.runtime.step.training_step import TrainingStep

logger = logging.getLogger(__name__)

T = TypeVar("T")

_AVERAGED_LATE = (
    "some gradients were averaged only in step(), because they come from autograd.grad, from no_sync() or "
    "from a model that is not wrapped. If the script clips them with torch's clip_grad_norm_ or "
    "clip_grad_value_, they are clipped BEFORE they are averaged, which trains a different model. Use "
    "ftkit.clip_grad_norm_, or call ftkit.average_gradients before you clip"
)


class StepDriver:
    """The script's side of one rank's steps."""

    def __init__(
        self,
        step: TrainingStep,
        rehearsal: Rehearsal,
        state: StateRegistry,
        copies: Copies,
        loop: LoopWatch,
        enter_job: Callable[[], None],
        opened: ExitStack,
    ) -> None:
        """`enter_job` registers this rank with the job. It is called once, before the first quorum.

        Closing `opened` undoes what the driver has installed.
        """
        self._step, self._loop, self._enter_job, self._opened = step, loop, enter_job, opened
        self._quorums, self._features, self._timer = step.quorums, step.quorums.features, step.quorums.timer
        self.state, self._copies = state, copies
        self.passes = step.passes
        """The record of the current step's forward and backward passes."""
        self._rehearsal = rehearsal
        self.committed = self.saves = False
        """`committed` says whether the replicas accepted the last step.

        `saves` says whether this replica group is the one that should write a checkpoint of that step.
        """
        self.joined = self.closed = False
        self.has_finished = False
        """Whether the manager is closed or closing because the script has reached the end of its training."""
        self.is_local = False
        """Whether LocalSGD or DiLoCo runs the steps, through `Peers`."""
        self.allocator: object = None  # In local training, it assigns samples to `DataLoader`.
        self.in_commit_hooks = False
        self.before_validation_batch: Callable[[], None] = lambda: None
        """An adapter calls this outside of any forward pass. A replica that wants to leave may then save."""
        self.complete_state: Callable[[], None] = lambda: None
        """Call this when a training loop ends. A replica that catches up then gets the rest of the state."""
        self.reports_validation = False
        """Whether an adapter reports all validation batches, and repeats the validation after a resume."""
        self._merged = self._num_buckets = 0
        self._warned_of_clipping = False
        self._streams: list[Callable[[], bool]] = []
        """One function for each data loader, which tells whether the loader is finished.

        A loader is finished when all of its samples were used in committed steps.
        """

    # -- features --------------------------------------------------------------------------------------

    def add_feature(self, feature: Feature) -> None:
        """Let `feature` take part in the steps, after all features that were added earlier."""
        self._features.add(feature)

    def remove_feature(self, feature: Feature) -> None:
        """Stop calling `feature`. A second call is harmless."""
        self._features.remove(feature)

    def add_hook(self, event: Event, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` whenever the features' method `event` is called."""
        self.add_feature(HookFeature(event, fn, self.current_step))

    def on_quorum(self, fn: Hook) -> None:
        """Register a callback that runs on every replica after the set of replicas has changed.

        It runs when the first step of the new set has begun. It is called as `fn()` or `fn(step)`.
        """
        self.add_hook(Feature.on_quorum, fn)

    def on_give_up(self, fn: Hook) -> None:
        """Register a callback that runs when the script abandons a step.

        The callback can discard that step's gradients. It is called as `fn()` or `fn(step)`.
        """
        self.add_hook(Feature.on_give_up, fn)

    # -- a step ----------------------------------------------------------------------------------------

    def join_job(self) -> None:
        """Register this rank with the job unless it is registered, and finish a committed step."""
        if not self.joined:
            self._enter_job()
            self.joined = True
        if self._step.committing:
            self.finish_step()

    def join(self, *, may_rehearse: bool = True) -> None:
        """Connect to the other replicas, and download their training state if this replica is behind.

        This does not begin a step. With `may_rehearse`, the first call may only copy the state and begin a
        rehearsal. The state is then replaced once more, so the caller must not keep its position.
        """
        self.refuse_in_local_training()
        self.join_job()
        if not self._timer.thread:
            self.start_timer()
        self.passes.updates.close()
        self._rehearsal.join(may_rehearse=may_rehearse)
        if self.state.received:
            self.state.received = self.saves = False
            self._features.call(Feature.on_heal)
        if not (self._step.started or self.role is Role.REHEARSING):
            self._features.call(Feature.before_step)

    def start_timer(self) -> None:
        """Start measuring the step times of the calling thread, which must be the training thread."""
        self._timer.start(by_rounds=self.is_local)
        time_loaders(self._timer, self._opened)

    def start_step(self) -> int:
        """Begin a training step, and return the number of steps committed so far.

        If the set of replicas has changed, first connect to the new set.
        """
        self.refuse_in_local_training()
        if not (self._step.started or self.is_dry):
            self._loop.begin()
            self.join()
            self._timer.close_gap()
        if self._step.start():
            self._features.call(Feature.on_quorum)
        if self._step.drops.count or self._step.rank.error:
            self._limit_drops(self._quorums.settings.max_retries, at_end=False)
        return self.current_step()

    def _limit_drops(self, limit: int, *, at_end: bool) -> None:
        """Raise `StepFailed` if the script has dropped more than `limit` batches in the failed step."""
        if why := self._step.drops.excess(limit, at_end=at_end):
            self._step.rank.give_up(Fault.FAILS, why)
            self.give_step_up(why)
            self.join(may_rehearse=False)  # It saves the state, and raises the error.

    def end_data(self) -> None:
        """Cancel a step that the script has abandoned at the end of its data, so that its batches return."""
        if self.in_step and self._step.drops.count:
            self.give_step_up(self._step.drops.error)
        elif self.in_step and self.errored() is not None:
            self._limit_drops(self._quorums.settings.max_retries, at_end=True)

    @property
    def keeps_failing(self) -> bool:
        """Whether the script has reported errors in several batches, and no vote has followed."""
        return self.in_step and self._step.drops.count > 1 and not (self.closed or self.is_local)

    def refuse_failed_end(self) -> None:
        """Raise `StepFailed` if the script has come to its end although it keeps failing."""
        if self.keeps_failing:
            self._limit_drops(1, at_end=True)

    @contextmanager
    def dry_run(self) -> Iterator[None]:
        """Begin a step that is not committed and that the peers do not see, and drop it after the block."""
        with self._step.dry():
            self.start_step()
            yield
            if self.in_step:
                self._step.vote()
                self._features.call(Feature.on_abort)
            self._features.call(Feature.on_give_up)
        self.passes.turns.restart()
        self.choose_writer()

    @property
    def is_dry(self) -> bool:
        """Whether the script is inside `dry_run`."""
        return self._step.is_dry

    def need_step(self) -> None:
        """Begin a step unless one is running."""
        self.refuse_in_local_training()
        if not self._step.started:
            self.start_step()

    def reduce_bucket(
        self,
        buffer: torch.Tensor,
        restore: Callable[[], None] | None,
        last: bool,
        *,
        divided_by: int = 1,
        codec: Codec | None = None,
        parts: Mapping[torch.Tensor, torch.Tensor] | None = None,
    ) -> Collective:
        """Average one gradient bucket over the replicas.

        The results of all buckets of a backward pass become available together.

        `restore` copies this replica's own gradients back into `buffer`. If a peer dies before the results
        are available, `restore` lets the surviving replicas redo the all-reduce. Without `restore`, they
        repeat the whole step.

        `divided_by` is the number by which `buffer` is already divided, such as an earlier result of
        `num_contributors()`. `codec` is the quantization for the transfer. `parts` maps each parameter to the
        view of its gradient. `parts` is required if `shardings_differ()` is True.
        """
        self.need_step()
        self._num_buckets += 1
        collectives = self._step.collectives
        call = Collective(
            collectives,
            buffer,
            average=True,
            restore=restore,
            held=True,
            last=last,
            divided_by=divided_by,
            codec=codec,
            parts=self.state.numbered(parts or {}) if self._step.shardings_differ else (),
        )
        return self._step.reduce(call)

    def allreduce(self, tensor: torch.Tensor, codec: Codec | None, *, average: bool) -> Collective:
        """Average or sum one of the script's tensors over the replicas; see `Manager.allreduce`."""
        self.need_step()
        group = self._quorums.connections.data
        if not (tensor.is_cuda or group.takes_host_tensors):
            raise ConfigError(
                f"{type(group).__name__} reduces tensors on a GPU only; move the tensor "
                "to the GPU, or pass `pg=ProcessGroupGloo()` to the manager"
            )
        self.passes.note_averaged(tensor.numel() * average)
        call = Collective(self._step.collectives, tensor, average=average, codec=codec)
        is_plain = type(call.tensor) is torch.Tensor and call.tensor.is_floating_point() and tensor.dim() > 0
        if (
            average
            and is_plain
            and not self.passes.replicas
            and (self.has_peers or self.passes.norms.is_exact)
        ):
            self.passes.norms.add(call.tensor, last=False)  # The script averages its gradients itself.
        return self._step.reduce(call)

    def section(self, name: str, timeout: float | None) -> AbstractContextManager[None]:
        """Mark a slow phase of the script; see `Manager.section`."""
        return section(self._quorums.progress, self._timer, name, timeout)

    def break_off_backward(self) -> None:
        """Fail the step, because a backward pass has sent only some of its buckets."""
        self._step.collectives.break_off()

    def should_commit(self) -> bool:
        """Ask all replicas whether the current step has succeeded, and return True if they commit it."""
        num_buckets = self._num_buckets
        self.passes.end()
        if self._num_buckets > num_buckets and self.has_peers and not self._warned_of_clipping:
            self._warned_of_clipping = True
            if not self.passes.has_framework:
                logger.warning(_AVERAGED_LATE)
        self._features.call(Feature.on_vote)
        self.need_step()
        self.committed = self._step.vote()
        # This is decided now, because rank 0 of the next quorum may be a group that has yet to heal.
        self.saves = self.committed and self.participating_rank() == 0
        if self.committed:
            return True
        self._features.call(Feature.on_abort)
        return False

    def give_step_up(self, why: str) -> None:
        """Cancel a step that the script has abandoned.

        This replica votes against committing the step, so all replicas repeat it. `why` is the reason to
        report.
        """
        self.need_step()
        self._step.report_error(FtkitError(why))
        self._step.vote()
        self.saves = False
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
        if self.passes.updates.is_incomplete:
            self.finish_step()

    def _call_commit_hooks(self) -> None:
        self.in_commit_hooks = True
        try:
            self._features.call(Feature.on_commit)
        finally:
            self.in_commit_hooks = False

    def close(self, *, ended: bool) -> None:
        """Record that the manager is closing. `ended` means that the script has finished its training."""
        self.closed, self.has_finished = True, ended

    def choose_writer(self) -> None:
        """Let the first member save, even if no step was committed since a resume."""
        self.saves = self.role.may_save and self.participating_rank() == 0

    def succeed_writer(self) -> None:
        """Let this group save until the next step, because all its ranks know that the writer has died."""
        self.saves = True

    def begin_stale_epoch(self) -> None:
        """Record that the job has left the script's epoch, so that a `break` does not end the training."""
        self._step.rank.change_role(RoleEvent.STALE_EPOCH_BEGAN)
        self.committed = self.saves = False

    def end_stale_epoch(self) -> None:
        """Record that the script is in no epoch that the job has left."""
        self._step.rank.change_role(RoleEvent.STALE_EPOCH_ENDED)

    # -- small values ----------------------------------------------------------------------------------

    def ask(self, question: Callable[[BallotBox], T], *, binds: bool = False) -> T | None:
        """Run a small collective over all replicas; see `TrainingStep.ask`."""
        return self._step.ask(question, binds=binds)

    def highest(self, number: int) -> int:
        """Return the maximum of `number` over all replicas. All replicas must call this at the same point."""
        self.need_step()
        return self._step.ask(lambda votes: votes.highest([number])[0]) or 0

    def gather(self, number: int) -> list[int]:
        """All-gather a non-negative integer over the replicas, and return the integers in rank order.

        All replicas must call this method at the same point. The list is empty if the step has failed. If a
        replica dies later in the step, the survivors repeat the step.
        """
        self.need_step()
        if self.role is Role.REHEARSING:  # The shapes that follow should be those of a real step.
            return [number] * self._step.num_copies()
        return self._step.ask(lambda votes: gather_integers(votes, number), binds=True) or []

    @contextmanager
    def channel(self) -> Iterator[Channel]:
        """Yield the channel for sums and all-gathers, after joining the job if necessary."""
        self.refuse_in_local_training()
        self.finish_update()
        if not self.quorum_id:
            self.join(may_rehearse=False)
        before = self.quorum_id
        yield Channel(self._step)
        if self.quorum_id != before:  # The checkpoint writer may be among the lost replicas.
            self.saves = self.committed and self.participating_rank() == 0

    # -- queries ---------------------------------------------------------------------------------------

    @property
    def in_step(self) -> bool:
        """Whether the script has begun a step and not voted on it yet."""
        return self._step.started

    @property
    def role(self) -> Role:
        """What this replica may do."""
        return self._step.rank.role

    @property
    def is_committing(self) -> bool:
        """Whether the replicas have voted to commit the step, but the update is not applied yet."""
        return self._step.committing

    @property
    def lacks_averages(self) -> bool:
        """Whether the script has received unaveraged metrics in the latest step, which has failed."""
        return self._step.lacks_averages

    def compares_states(self) -> bool:
        """Return whether the replicas compare the hashes of their states at the end of this step."""
        return self._step.rank.compares()

    @property
    def quorum_id(self) -> int:
        """The number that identifies the current set of replicas (the quorum). It is 0 before joining."""
        quorum = self._quorums.quorum
        return 0 if quorum is None else quorum.id

    def errored(self) -> Exception | None:
        """Return the first error of the current step, or None."""
        step = self._step
        if self.role is Role.REHEARSING or not (step.rank.error or step.collectives.failed):
            return None
        return step.quorums.error or GroupError("the step is lost")

    def current_step(self) -> int:
        """Return the number of committed steps.

        With LocalSGD or DiLoCo, return the number of synchronizations that were applied to the model.
        """
        return self._merged if self.is_local else self._step.current_step

    def read_step(self) -> int:
        """Return `current_step()` when the script itself asks for the step number.

        The call is recorded, because a loop that tests the step number may run one step too many after a
        resume.
        """
        self._loop.read(is_within_step=self._step.started and not self._step.committing)
        return self.current_step()

    def need_quorum(self) -> None:
        """Raise an error if the job has not been joined yet."""
        if self._quorums.quorum is None:
            how = "enter the context of LocalSGD or DiLoCo" if self.is_local else "call manager.join()"
            raise FtkitError(f"this replica has not joined the job, so its peers are unknown: {how} first")

    @property
    def version(self) -> Version:
        """The version of this replica's state."""
        return self._step.rank.held

    def is_participating(self) -> bool:
        """Return whether this replica group is a member of a quorum, and does not only catch up."""
        return self._step.rank.plan is not None and self.role.may_contribute

    def members(self) -> tuple[str, ...]:
        """Return the ids of the replica groups that take part in the current step, in rank order."""
        self.need_quorum()
        return self._quorums.members()

    def step_members(self) -> tuple[str, ...]:
        """Return the ids of the replica groups that began the current step, in rank order.

        The result is the same on every replica, and does not change during the step. In contrast, `members()`
        shrinks if a replica dies and the survivors finish the step.
        """
        return self._step.begun_by

    def takers(self) -> tuple[str, ...]:
        """Return `step_members()` in the order in which they take the step's batches."""
        return self._step.takers

    @property
    def acts_for(self) -> str:
        """The member of `step_members()` whose samples this replica reads.

        That is this replica itself, or its source while it catches up.
        """
        own, members = self._quorums.settings.replica_id, self._step.begun_by
        return own if own in members else members[-1]

    @property
    def copies(self) -> int:
        """The size of this group if each of its ranks holds a copy of the model, and otherwise 1."""
        return self._copies.number

    @property
    def ranks_look_alike(self) -> bool:
        """Whether this group's ranks started with equal weights, but do not count as copies."""
        return self._copies.look_alike

    @property
    def has_peers(self) -> bool:
        """Whether several copies of the model began the current step, counting those that catch up."""
        step = self._step
        return len(step.begun_by) > 1 or self._quorums.connections.copies > 1 or bool(step.rank.behind)

    def place(self) -> tuple[int, int]:
        """Return the index of this rank's copy of the model in the current step, and the number of copies."""
        copies = self._quorums.connections.copies
        replica = min(self.participating_rank(), self._step.num_replicas() - 1)  # See `acts_for`.
        index = replica * copies + self._quorums.settings.group_rank % copies
        return index, self._step.num_copies()

    def shardings_differ(self) -> bool:
        """Return whether the replica groups in the current step use different sharding layouts."""
        return self._step.shardings_differ

    def num_contributors(self) -> int:
        """Return the number by which summed gradients are divided to get their average.

        Normally this is the number of copies of the model. It is 1 if the step uses a weighted average.
        """
        return self._step.num_contributors()

    def fraction(self) -> float:
        """Return this replica's weight in the step's averages; the weights of all members sum to 1."""
        self.need_step()
        return self._step.fraction()

    def participating_rank(self) -> int:
        """Return this replica group's rank in the current step.

        A replica that does not contribute gets the last rank, but never 0, so that it does not log or save.
        """
        self.need_quorum()
        plan = self._step.rank.plan
        if plan is None or not self.role.may_contribute:
            return max(self._step.num_replicas() - 1, 1)
        return plan.replica_rank

    def is_left_out(self) -> bool:
        """Return whether the peers have continued without this replica group.

        That happens while a group is suspended, is cut off from the network, or rehearses. The group's state,
        or the script's epoch, is then out of date. The group catches up with its peers at the next step.
        """
        if not self.role.may_decide:
            return True
        if self.quorum_id:
            self._quorums.mailbox.catch_up()
        return self._step.rank.left_out or (not self.role.may_contribute and self.errored() is not None)

    def in_state_callback(self) -> bool:
        """Return whether the script's `state_dict` or `load_state_dict` is running."""
        return self.state.in_callback

    # -- models, optimizers and data -------------------------------------------------------------------

    def declare_model(
        self,
        module: torch.nn.Module,
        name: str = "",
        *,
        any_cut: bool = False,
        sent: str = "",
        is_ddp: bool = False,
    ) -> None:
        """Register a model's parameter names, shapes and dtypes.

        The job refuses a replica whose model differs. With `any_cut`, each replica group may use its own
        sharding layout; see `shardings_differ`. `sent` is a text that describes how the gradients are sent.
        That text must also be the same on all replicas. `is_ddp` marks a wrapper for unsharded models.
        """
        self.state.declare_model(module, name, any_sharding=any_cut, sent=sent)
        self._copies.note_model(is_ddp=is_ddp)

    def replicate_ranks(self) -> None:
        """Declare, before the join, that each rank of this group holds a copy of the model."""
        self._copies.declare()

    def declare_optimizer(
        self,
        optimizer: torch.optim.Optimizer,
        create_state: Callable[[torch.optim.Optimizer], None] | None = None,
    ) -> None:
        """Register an optimizer, so that its parameters and state are compared between replicas.

        `ftkit.Optimizer` calls this method. `create_state` is a function that fills in the initial state of a
        new optimizer. It is called before an optimizer without state is saved.
        """
        self.state.declare_optimizer(optimizer, create_state)

    def declare_data(self, has_ended: Callable[[], bool], close: Callable[[], None]) -> None:
        """Register two callbacks of a data loader.

        `has_ended` returns whether the loader is exhausted, and `close` is called at shutdown.
        """
        self._streams.append(has_ended)
        found = weakref.WeakMethod(close)  # A script may create a new loader for each epoch.
        self._opened.callback(lambda: (end := found()) and end())

    def data_has_ended(self) -> bool:
        """Return whether all data loaders are exhausted.

        In that case no further step follows, and the peers may already have left the job.
        """
        return bool(self._streams) and all(has_ended() for has_ended in self._streams)

    def has_loader(self) -> bool:
        """Return whether a data loader was declared."""
        return bool(self._streams)

    # -- local training --------------------------------------------------------------------------------

    def train_locally(self, allocator: object) -> None:
        """Leave the steps to LocalSGD or DiLoCo, whose `allocator` assigns the samples."""
        self.is_local, self.allocator = True, allocator
        for feature in self._features:
            if not feature.in_local_training:
                self._features.remove(feature)

    @staticmethod
    def refuse_shared(*names: str) -> None:
        """Raise `ConfigError` if any `names` are given.

        Each name is a piece of training state that must be kept equal on all replicas in every step. LocalSGD
        and DiLoCo synchronize only now and then, so they cannot support such state.
        """
        if names:
            raise ConfigError(
                f"LocalSGD and DiLoCo synchronize only the global parameters, not the state {names[0]!r}; "
                "create ftkit's DataLoader after LocalSGD or DiLoCo, and use torch's own optimizer and "
                "GradScaler"
            )

    def refuse_in_local_training(self) -> None:
        """Raise an error if LocalSGD or DiLoCo is in use.

        These algorithms do all communication on a background thread. The script must not start steps or
        all-reduces itself.
        """
        if self.is_local:
            raise FtkitError(
                "the script began a step or an all-reduce through the Manager, but LocalSGD and DiLoCo "
                "communicate on a thread of their own. Remove calls such as manager.start_step() and "
                "manager.allreduce() from the training loop"
            )

    def note_merge(self, step: int, *, saves: bool = False, healed: bool = False) -> None:
        """Record that the model now includes a LocalSGD or DiLoCo synchronization, and run the hooks.

        `step` is the step number after that synchronization. `saves` means that this replica group should
        write a checkpoint. `healed` means that this replica downloaded the result from its peers.
        """
        self._merged, self.saves = step, saves
        if healed:
            self._features.call(Feature.on_heal)
        self._call_commit_hooks()
