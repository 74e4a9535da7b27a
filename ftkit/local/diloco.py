"""DiLoCo: train independently for many inner steps, then average the replicas' parameter updates.

A round is one such synchronization, and a fragment is the part of the model that a round averages. The
training thread does its part in hooks on the inner optimizer's `step()`. The hooks count the steps, and let
each round take a capture of the model. They also merge the round's result into the model. All communication
between replicas runs on a background thread (`ftkit.local.round_thread`).
"""

from __future__ import annotations

import copy
import logging
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from types import TracebackType
from typing import Any

import torch
from torch import nn

from ftkit.algorithms.gradients import local
from ftkit.algorithms.optimizer import Scheduler, step_schedule
from ftkit.core.rounds import Need, has_unsent, need_of
from ftkit.data.samples.allocator import SampleAllocator
from ftkit.errors import ConfigError, FtkitError
from ftkit.groups.quantized import Quantize, codec_of
from ftkit.local.fragments import FragmentSchedule, fragments_of
from ftkit.local.handover import Handover, RoundStage
from ftkit.local.inner_average import InnerAverage
from ftkit.local.outer import GivenOptimizer, GlobalParameters, Nesterov
from ftkit.local.round_thread import RoundThread
from ftkit.local.rounds import FragmentRound, RoundOutcome
from ftkit.local.saves import LastSave
from ftkit.local.script_state import LoopPoint, ScriptState, groups_of
from ftkit.manager import Manager, train_locally, wrapper_interface
from ftkit.runtime.activity.timer import Use
from ftkit.runtime.checkpoints.switch import DATA_RESTARTS, LOCAL
from ftkit.runtime.checks.batch_check import UncopiedHook
from ftkit.runtime.checks.restore_check import StateProbe
from ftkit.runtime.state.optimizer_state import parameters_of
from ftkit.runtime.state.registry import can_be_sent, reshard

logger = logging.getLogger(__name__)

InnerOptimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer]
OuterOptimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None


class DiLoCo:
    """A context manager that wraps the training loop and runs local training with an outer optimizer.

    Write the loop as for a single process, with torch's own optimizer and GradScaler. With ftkit's
    DataLoader, each sample is counted exactly once. At the end of the `with` block, a final round averages
    the steps that the replicas have made since the last one.

    Args:
        manager: the manager of this replica; it needs no `state_dict`.
        model_fragments: the model, or a list of its fragments, each of which is averaged separately.
        inner_optimizer: the optimizer that trains the model between rounds, or a list of optimizers that
            divide the parameters among them. A step of the last optimizer completes an inner step.
        outer_optimizer: a new torch optimizer over the model's parameters, or one per fragment. None selects
            SGD with lr 0.7 and a Nesterov momentum that grows to 0.9 in the first 27 rounds. If the
            script changes the learning rate, a round uses the lowest rate among its members.
        sync_every: each fragment is averaged once every `sync_every` inner steps.
        backup_device: accepted for torchft compatibility; the global parameters are always in host memory.
        pin_memory: whether to keep the global parameters in pinned memory if there is a CUDA device.
        use_bucketization: accepted for torchft compatibility; ftkit always uses buckets.
        bucket_cap_mb: the size of a bucket in MiB.
        should_quantize: send 8-bit integers (True or "int8") or 4-bit integers ("int4"). The quantization
            error is sent in later rounds.
        fragment_sync_delay: how many inner steps training continues between copying a fragment (the capture)
            and writing the averaged result into the model (the merge). None allows as many steps as needed,
            so training never waits for a slower replica.
        fragment_update_alpha: the weight, from 0 to 1, that a merge gives to the replica's local parameters.
        num_fragments: the number of fragments of about equal size into which the model is split.
        keep_overlap: whether to keep the updates made between capture and merge. False selects the rule of
            the Streaming DiLoCo paper.
        schedulers: learning rate schedulers that ftkit steps after each inner step. If a fast replica takes
            extra inner steps in a round, those do not advance the schedulers. All replicas, including new
            ones, thus follow the same schedule.
    """

    _averages = False
    _has_final_round = True
    """Whether the end of the `with` block runs the final round."""

    def __init__(
        self,
        manager: Manager,
        model_fragments: nn.Module | Sequence[nn.Module],
        inner_optimizer: InnerOptimizers,
        outer_optimizer: OuterOptimizers = None,
        sync_every: int = 100,
        backup_device: torch.device | None = None,
        pin_memory: bool = True,
        use_bucketization: bool = True,
        bucket_cap_mb: float | None = 25,
        should_quantize: Quantize = False,
        fragment_sync_delay: int | None = 0,
        fragment_update_alpha: float = 0.0,
        *,
        num_fragments: int = 1,
        keep_overlap: bool = True,
        schedulers: Iterable[Scheduler] = (),
    ) -> None:
        self._inner = list(inner_optimizer) if isinstance(inner_optimizer, Sequence) else [inner_optimizer]
        for optimizer in self._inner:
            if not isinstance(optimizer, torch.optim.Optimizer):
                raise ConfigError(
                    f"the inner optimizer must be a torch.optim.Optimizer, not {type(optimizer).__name__}"
                )
        self._manager = manager
        self._runtime = wrapper_interface(manager)
        self._rank = f"rank {manager.settings.group_rank}"
        self._schedulers = list(schedulers)
        if any(isinstance(s, torch.optim.lr_scheduler.ReduceLROnPlateau) for s in self._schedulers):
            raise ConfigError(
                "ReduceLROnPlateau needs a metric; remove it from `schedulers` and call its step() yourself"
            )
        trained = self._trained()
        self._num_trained = len(trained)
        fragments = fragments_of(model_fragments, trained, num_fragments)
        self._schedule = FragmentSchedule(sync_every, len(fragments), fragment_sync_delay)
        self._global = GlobalParameters(
            fragments,
            averages=self._averages,
            alpha=fragment_update_alpha,
            keep_overlap=keep_overlap,
            pin_memory=pin_memory,
        )
        self._given = None if outer_optimizer is None else GivenOptimizer(self._global, outer_optimizer)
        self._global.optimizer = None if self._averages else self._given or Nesterov(self._global)
        modules = [model_fragments] if isinstance(model_fragments, nn.Module) else list(model_fragments)
        bucket = max(1, int((bucket_cap_mb or 25) * 2**20 / 4))
        codec = codec_of(should_quantize)
        how = "float32" if codec is None else codec.name
        sent = f"as {how} in {len(fragments)} fragments, in buckets of {bucket} numbers"
        for module in modules:
            self._runtime.declare_model(module, sent=sent, is_ddp=True)
        self._modules = nn.ModuleList(modules)
        self._allocator = SampleAllocator(
            manager.replica_id, len(fragments), self._wait_for_round, self._before_draw
        )
        self._round = FragmentRound(self._global, self._schedule, self._allocator, bucket=bucket, codec=codec)
        self._peers = train_locally(manager, self._allocator)
        is_restored = self._peers.checkpoints is not None or not manager.settings.alone
        outer = [] if self._given is None else self._given.optimizers
        self._script = ScriptState(
            self._peers, self._modules, self._steps_since_round, self._inner, outer, self._restore_schedules
        )
        self._hidden: dict[torch.Tensor, torch.Tensor | None] = {}
        """The gradients that the optimizers must not see in a dry run; see `ftkit.local.script_state`."""
        self._num_dry = 0
        self._probe = StateProbe(
            self._script.save if is_restored else dict,
            lambda: [list(optimizer.state.values()) for optimizer in self._inner],
        )
        self._timer = self._peers.timer
        self._meter = self._peers.meter
        self._meter.train_locally(holds_up=fragment_sync_delay is not None)
        self._timed = [module for module in modules if not isinstance(module, torch.jit.ScriptModule)]
        """The modules that get a forward pre-hook to measure data loading, which ends at the forward pass."""
        self._round_thread = RoundThread(
            self._peers,
            self._round,
            self._script,
            (self._resume_at, lambda: self.local_step),
            self._schedulers,
            num_fragments=len(fragments),
        )
        self._rounds: Handover[RoundOutcome] = self._round_thread.handover
        self.last_round = self._round.place(manager.version)
        """The last round that was merged into the model, with its `number`, `version` and `members`."""
        manager.register_state_dict_fn(LOCAL, self._round_thread.load, self._round.save)
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self.local_step = 0
        """The number of inner steps that this replica has taken."""
        self._sent = [0] * len(fragments)
        """For each part of the model, how much of this replica's training has already been averaged.

        Each entry is an earlier value of `_done`, in samples or steps. This replica's weight in the next
        average is `_done` minus the entry.
        """
        self._taken = 0
        """The value of `_done` when the model's weights were last copied for averaging.

        The value is stored in `_sent` once that synchronization has succeeded.
        """
        self._merge_at = 0
        """The inner step at which the result of the current synchronization is merged into the model.

        Steps are counted from the previous synchronization.
        """
        self._waits = False
        """Whether training blocks at `_merge_at` until the result has arrived."""
        self._syncing = 0
        """The number of synchronization rounds that a call of `sync()` is still waiting for."""
        self._needs_round = False
        """Whether this replica has used up its samples and needs a round to be assigned new ones."""
        self._is_ending = False
        """Whether the script has made its last step, and waits until those of all replicas are averaged."""
        self._is_in_round = False
        """Whether the training thread does its part of a round, which may call the script's hooks."""
        self._last_save = LastSave(self._timed, trained)
        self._resumed_at: int | None = None
        """The `local_step` of the loaded checkpoint, or None if no checkpoint was loaded."""
        self._begun = False
        self._scheduled = 0
        """The step number that the learning rate schedulers have reached.

        It follows the job's count of optimizer steps, which may differ from this replica's own count.
        """

    # -- the context ---------------------------------------------------------------------------------

    def __enter__(self) -> DiLoCo:
        """Join the job and load the global parameters into the model."""
        if self._begun:
            raise FtkitError(
                "the context of LocalSGD or DiLoCo can be entered once only; put the loop over epochs "
                "inside the `with` block"
            )
        self._hold_global()
        reshard(self._modules)
        self._global.share_rest(self._whole_model())
        if self._resumed_at is None:
            self._save_schedules()
        self._begun = True
        try:
            self._round_thread.start()
            self._adopt()
        except BaseException:
            self._round_thread.close(finished=False)
            raise
        self._global.take_rest(self._whole_model())
        self._probe.at(self.local_step)
        self._peers.start_timer()
        self._hooks = [optimizer.register_step_pre_hook(self._before_step) for optimizer in self._inner]
        self._hooks.append(self._inner[-1].register_step_post_hook(self._after_step))
        close_gap = UncopiedHook(lambda _: self._timer.close_gap())
        self._hooks += [module.register_forward_pre_hook(close_gap) for module in self._timed]
        if self._runtime.copies > 1:
            self._hooks += InnerAverage(self._peers, self._trained(), self._inner).hooks
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Run the final round if it is still due, and stop local training.

        This replica stays in the job until its manager is shut down, or until the other replicas start their
        next synchronization round.
        """
        finished = False
        try:
            if error is None and self._has_final_round:
                self._end()
            finished = error is None
        finally:
            while self._hooks:
                self._hooks.pop().remove()
            with self._last_save.set_aside():
                self._round_thread.close(finished=finished)
            is_writer = self._is_writer and self._manager.settings.group_rank == 0
            self._last_save.end(is_writer=finished and is_writer)

    # -- the final round -------------------------------------------------------------------------------

    @property
    def _is_writer(self) -> bool:
        """Whether this replica was the first member of the last round."""
        return self.last_round.members[:1] == (self._manager.replica_id,)

    @property
    def _has_unsent(self) -> bool:
        """Whether the global parameters lack a step of this replica."""
        return has_unsent(self._done, self._sent)

    def _end(self) -> None:
        """Take part in rounds until all replicas have ended their loops, and all their steps are averaged."""
        if self._hooks and self._rounds.error is None and not self._peers.is_closed():
            self._is_ending = True
            self._look_in()

    def _holds_last_samples(self) -> bool:
        """Return whether this replica has broken off its loop, and has samples that its peers wait for."""
        allocated = self.last_round.allocated
        has_run_out = allocated.fingerprint[0] > 0 and allocated.allocation.place.ended(allocated.total)
        holds = bool(allocated.allocation.held.get(self._manager.replica_id))
        return has_run_out and holds and not (self.last_round.asked_for or self._has_unsent)

    # -- around an inner step --------------------------------------------------------------------------

    def _trained(self) -> list[torch.Tensor]:
        return [p for group in groups_of(self._inner) for p in group["params"]]

    def _before_draw(self) -> None:
        if self._hooks and self._rounds.received:
            self._at(LoopPoint.DRAW, self._look_in)
        self._script.reach(LoopPoint.DRAW)

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._script.reach(LoopPoint.BEFORE_UPDATE)
        while self._rounds.state is RoundStage.COPYING:
            with self._waiting():
                self._rounds.wait_copied()
            self._at(LoopPoint.BEFORE_UPDATE, self._round_thread.check)
        self._hide_gradients(parameters_of(optimizer) if self._script.is_dry else ())

    def _hide_gradients(self, parameters: Iterable[torch.Tensor]) -> None:
        """Keep the optimizers from seeing these gradients until the end of the inner step."""
        for parameter in parameters:
            self._hidden.setdefault(parameter, parameter.grad)
            parameter.grad = None

    def _at(self, point: LoopPoint, work: Callable[[], None]) -> None:
        """Do work that may save or load the script's state. After an exception, the script stays there."""
        self._script.point = point
        work()
        self._script.point = LoopPoint.OUTSIDE

    def _after_step(self, *_: object) -> None:
        # The script may create its loader after the resume, so only the first step shows that it has none.
        if (
            self.local_step == self._resumed_at
            and not self._allocator.in_use
            and self._allocator.place.position
        ):
            logger.warning(DATA_RESTARTS)
        self.local_step += 1
        self._last_save.note_step()
        if self._script.reach(LoopPoint.AFTER_UPDATE):
            self._num_dry += 1
            self._allocator.put_back()
        else:
            self._round.since += 1
        for parameter, gradient in self._hidden.items():
            parameter.grad = gradient
        self._hidden.clear()
        self._allocator.end_step()
        self._peers.note_inner_step()
        self._meter.end_inner_step()
        self._follow_schedule()
        self._probe.at(self.local_step)
        if self._rounds.end_step() or self._round.since >= self._due:
            self._at(LoopPoint.AFTER_UPDATE, self._look_in)
        self._timer.open_gap()

    def _waiting(self) -> AbstractContextManager[None]:
        """Return a context manager that counts the time in its block as waiting for peers or for a quorum."""
        return self._timer.spend(Use.WAIT if self._rounds.in_quorum else Use.QUORUM)

    @property
    def _done(self) -> int:
        """How much this replica has trained since the process started.

        The unit is samples if the script uses ftkit's DataLoader, and optimizer steps otherwise.
        """
        made = self.local_step - (self._resumed_at or 0) - self._num_dry
        return self._allocator.num_applied if self._allocator.in_use else made

    @property
    def _interval(self) -> int:
        return self._schedule.interval(self.last_round.number)

    @property
    def _due(self) -> int:
        """The number of optimizer steps between the last synchronization and the start of the next one.

        A synchronization starts `fragment_sync_delay` steps early, so that communication overlaps with
        training.
        """
        return self._interval - (self._schedule.delay or 0)

    def _steps_since_round(self) -> int:
        """Return the steps that count towards the next round. They are negative until a merge is due."""
        is_unmerged = self._round.scheduled and self._round.merged < self._round.number
        return min(0, self._round.since - self._merge_at) if is_unmerged else self._round.since

    @property
    def _blocked(self) -> bool:
        """Whether training must wait for the next synchronization.

        This is the case if the script has called `sync` or has ended its loop, or if the replica has run out
        of samples.
        """
        return self._syncing > 0 or self._is_ending or self._needs_round

    def _look_in(self) -> None:
        """Do the training thread's part of synchronizing, between two optimizer steps.

        A finished result is written into the model, and a synchronization that is due is started. The call
        blocks if training must wait for a result.
        """
        if not self._hooks:
            raise FtkitError(
                "iterate over the DataLoader and call `sync` only inside the context of LocalSGD or DiLoCo"
            )
        self._is_in_round = True
        try:
            with self._last_save.set_aside():
                self._follow_round()
        finally:
            self._is_in_round = False

    def _follow_round(self) -> None:
        rounds = self._rounds
        rounds.look()
        while True:
            self._round_thread.check()
            # If the round is a whole interval overdue, block until it finishes. Without a fixed delay, block
            # only for a quorum, and never for a slower replica.
            overdue = self._round.since >= 2 * self._interval
            # A joiner that has received this replica's counters must reach the round at the same count.
            overdue |= self._script.has_lent and self._round.since >= self._due and not rounds.in_quorum
            blocked = self._blocked
            late = blocked or (overdue and not (self._schedule.delay is None and rounds.in_quorum))
            if rounds.received:
                if self._script.postpones():
                    return
                self._adopt()
            elif rounds.state is RoundStage.DONE:
                if self._round.since < self._merge_at and not blocked:
                    return
                self._merge()
                if self._is_ending and self._holds_last_samples():
                    return
            elif rounds.state is RoundStage.NEEDLESS:
                rounds.taken()
                return
            elif rounds.state is RoundStage.GATHERED:
                self._offer()
            elif rounds.under_way:
                waits = self._waits and self._round.since >= self._merge_at and not rounds.failed
                if not (waits or late):
                    return
                with self._waiting():
                    rounds.wait()
            elif self._round.since < self._due and not rounds.wanted and not blocked:
                return
            elif rounds.in_quorum and self._schedule.delay is None and not blocked:
                self._round.scheduled = self._round.since >= self._due
                self._round.need = Need.TRAINS
                self._round.stream = self._allocator.fingerprint()
                rounds.gather()
            elif rounds.in_quorum:
                self._offer()
            elif late:
                with self._waiting():
                    rounds.wait()
            else:
                return

    def _offer(self) -> None:
        """Let the background thread copy the model's weights, to average them with the other replicas.

        This method also sets how much this replica counts in the average, and when the result is due.
        """
        if len(self._trained()) != self._num_trained:
            raise ConfigError(
                "the inner optimizer's parameters changed after local training was set up, and new "
                "parameters would not be averaged; add all parameters, even frozen ones, before the setup"
            )
        part = self._round
        delay = self._schedule.delay
        if not self._rounds.under_way:
            part.need = need_of(
                self._done, self._sent, is_syncing=self._syncing > 0, is_ending=self._is_ending
            )
            part.scheduled = self._round.since >= self._due and not part.need.is_waiting
        self._taken = self._done
        part.weight = self._taken - self._sent[part.fragment]
        part.stream = self._allocator.fingerprint()
        part.rates = [] if self._given is None else self._given.rates(part.fragment)
        self._allocator.mark(part.fragment, self._interval)
        self._waits = part.scheduled and delay is not None
        self._merge_at = self._round.since + (delay or 0) if self._waits else 0
        self._global.take_buffers(part.fragment)
        self._rounds.offer(held=self._blocked or (self._waits and delay == 0), firmly=self._blocked)

    def _merge(self) -> None:
        self.last_round = place = self._reported_place()
        fragment = self._schedule.fragment(place.number - 1)
        if place.sound:
            reshard(self._modules)
            self._global.merge(fragment)
        if place.scheduled:
            self._round.since = 0
            self._script.has_lent = False
            self._follow_schedule()
            self._save_schedules()
        self._round.merged = place.number
        if place.has_updates:
            self._last_save.note_round(is_requested=self._syncing > 0)
        if place.asked_for and self._syncing:
            self._syncing -= 1
        self._sent[fragment] = self._taken
        self._allocator.merge(place.allocated, is_dropped=not place.sound)
        if not place.sound:  # non-finite values in one fragment would soon spread to all fragments
            samples = f"The samples of its last {self._round.weight} steps are skipped"
            if self._allocator.in_use:
                num_skipped = self._allocator.place.num_skipped
                samples = f"Each sample gets a second try; the job has skipped {num_skipped} samples so far"
            logger.warning(
                "this replica's parameters were not finite (NaN or infinity); it loaded the global "
                "parameters and reset the inner optimizer's state. %s",
                samples,
            )
            self._take_global()
            for optimizer in self._inner:
                optimizer.state.clear()
        self._needs_round = False
        self._rounds.taken()
        self._peers.note_merge(place.number, saves=self._is_writer, members=place.members)

    def _adopt(self) -> None:
        """Bring this replica in line with the others, for example after it has joined the job.

        The shared weights are loaded into the model. The learning rate schedulers are moved to the job's
        current step.
        """
        self.last_round = self._reported_place()
        healed = self._rounds.received
        since = self._script.load()  # It may hold a peer's own weights, so the global ones come after it.
        self._take_global()
        self._round.since = self._rounds.ahead if since is None else since
        self._round.merged = self.last_round.number
        self._needs_round = False
        self._restore_schedules()
        # A job that starts or resumes may end before its next round, and needs a writer until then.
        has_started = self._rounds.is_first and not (self._hooks or self._rounds.ahead)
        self._peers.note_merge(self.last_round.number, saves=has_started, healed=healed)

    def _restore_schedules(self) -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch warns about scheduler steps without optimizer steps
            self._load_schedules()
            self._follow_schedule()

    def _reported_place(self) -> RoundOutcome:
        assert self._rounds.place is not None, "a quorum was joined"
        return self._rounds.place

    def _take_global(self) -> None:
        """Reset the model to the weights that all replicas share.

        Any training that has not been averaged with the other replicas is lost.
        """
        reshard(self._modules)
        with self._round.still():
            self._global.adopt()
        self._rounds.taken()
        self._sent = [self._done] * len(self._sent)
        self._allocator.adopt(self.last_round.allocated)

    def _follow_schedule(self) -> None:
        """Advance the learning rate schedulers to the job-wide count of inner steps.

        This replica's own count may be higher, because the replica is faster or kept training while a
        synchronization was retried. With its own count, the replica would reach the end of the schedule
        early.
        """
        place = self.last_round.inner_steps + min(self._round.since, self._interval)
        for _ in range(self._scheduled, place):
            for scheduler in self._schedulers:
                step_schedule(scheduler)
        self._scheduled = max(self._scheduled, place)

    def _save_schedules(self) -> None:
        """Save the schedulers' state for replicas that join or resume.

        A step count is not enough, because a scheduler may compute each learning rate from the previous one.
        """
        if not self._schedulers:
            return
        found = {
            "steps": self._scheduled,
            "states": [scheduler.state_dict() for scheduler in self._schedulers],
            "groups": [{k: v for k, v in group.items() if k != "params"} for group in groups_of(self._inner)],
        }
        if can_be_sent(found):  # otherwise a joining replica replays its own schedulers from the start
            self._round.schedules = copy.deepcopy(found)

    def _load_schedules(self) -> None:
        """Restore the scheduler state that this replica or a peer saved."""
        saved = copy.deepcopy(self._round.schedules)
        if not self._schedulers or not saved:
            self._scheduled = max((getattr(s, "last_epoch", 0) for s in self._schedulers), default=0)
            return
        self._scheduled = saved["steps"]
        for scheduler, state in zip(self._schedulers, saved["states"], strict=True):
            scheduler.load_state_dict(state)
        for group, values in zip(groups_of(self._inner), saved["groups"], strict=True):
            group.update(values)

    # -- methods for user scripts ------------------------------------------------------------------

    def sync(self) -> None:
        """Synchronize the whole model now. All replicas must call this method, between two inner steps."""
        self._syncing = self._schedule.num_fragments
        try:
            self._look_in()
        finally:
            self._syncing = 0

    def _wait_for_round(self) -> None:
        """Wait until the next synchronization round assigns new samples to this replica."""
        self._needs_round = True
        self._at(LoopPoint.DRAW, self._look_in)

    @contextmanager
    def global_parameters(self) -> Iterator[None]:
        """Load the weights that all replicas share into the model for the duration of a `with` block.

        Use this for evaluation or export. The replica's own weights are restored afterwards.

        These are the weights of the last round, and nothing is communicated. If the script's last save
        lacks steps that `sync` or the final round then averages, the writer exits with an error.
        """
        self._hold_global()
        reshard(self._modules)
        tensors = [local(t.detach()) for fragment in self._global.fragments for t in fragment.tensors]
        own = [t.to("cpu", copy=True) for t in tensors]
        with self._round.still():
            self._global.copy_to_model()
        # A hook such as `on_commit` follows the rounds, so what it saves is never outdated by mistake.
        try:
            with nullcontext() if self._is_in_round else self._last_save.watch():
                yield
        finally:
            reshard(self._modules)
            with torch.no_grad():
                for tensor, value in zip(tensors, own, strict=True):
                    tensor.copy_(value)

    def _hold_global(self) -> None:
        """Prepare for reading the shared weights, or for writing them into the model.

        Before training starts, the shared weights are initialized from the model, unless a checkpoint was
        loaded. During training, this method waits until the background thread has finished copying the model.

        In a group of several ranks, it also waits for the all-reduce. Otherwise one rank could see updated
        shared weights while another rank still sees the old ones.
        """
        if not self._begun and self._resumed_at is None:
            self._global.copy_from_model()
        held = (
            (RoundStage.COPYING, RoundStage.REDUCING) if self._peers.num_ranks > 1 else (RoundStage.COPYING,)
        )
        while self._hooks and self._rounds.state in held and self._rounds.error is None:
            self._rounds.wait()
            self._round_thread.check()

    def state_dict(self) -> dict[str, object]:
        """Return a copy of the global parameters, the outer optimizer's state and the progress counters.

        The result is meant for a checkpoint; save the model and the inner optimizer separately. Each rank of
        a replica holds its own shard of this state, so call this method on every rank.
        """
        self._hold_global()
        with self._round.still() as state:
            counters = {"local_step": self.local_step, "manager": self._manager.state_dict()}
            # torch.distributed.checkpoint deduplicates keys that are equal on all ranks, hence the rank in
            # the key. It does not look inside a tuple.
            return {self._rank: ({**copy.deepcopy(state), **counters},)}

    def load_state_dict(self, state: dict[str, object]) -> None:
        """Resume from the result of `state_dict`. Call this method before entering the `with` block.

        The manager's step count is restored too. A replica that loaded a checkpoint is therefore ahead of the
        replicas that did not, and sends them its state.
        """
        if self._hooks:
            raise FtkitError("call load_state_dict() before entering the `with` block of LocalSGD or DiLoCo")
        found: Any = state.get(self._rank)
        if not found:
            raise FtkitError(
                f"the checkpoint has no local training state for {self._rank} of this replica; each rank "
                "must save and load its own state_dict() of LocalSGD or DiLoCo"
            )
        (saved,) = found
        self._manager.load_state_dict(saved["manager"])
        self._round.load(saved)
        if self._round.number:  # the state may have been saved before its last round was hashed
            self._round.reckon()
        self._resume_at(int(saved["local_step"]))

    def _whole_model(self) -> nn.Module:
        """Return a module that contains the whole model. Checkpoints use the keys of its state dict."""
        if len(self._modules) == 1:
            return self._modules[0]
        tensors = {*self._modules.parameters(), *self._modules.buffers()}
        known = self._peers.registered_modules().values()
        return next((one for one in known if {*one.parameters(), *one.buffers()} == tensors), self._modules)

    def _resume_at(self, local_step: int) -> None:
        if not self._hooks:  # A replica that is training keeps its own count.
            self._resumed_at = self.local_step = local_step
