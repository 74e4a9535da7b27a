"""Train alone for many inner steps, then average with the other replicas what has been learnt: DiLoCo.

The hooks around the inner optimizer's step run on the training thread: they count, let a round take its
snapshot, and merge its result. All that members do together happens beside it (`runtime.round_thread`).
"""

from __future__ import annotations

import copy
import logging
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import Any

import torch
from torch import nn

from ftkit.algorithms.gradients import local
from ftkit.algorithms.optimizer import Scheduler, step_schedule
from ftkit.data.dealer import Dealer
from ftkit.errors import ConfigError, FtkitError
from ftkit.groups.quantized import Quantize, codec_of
from ftkit.local.fragments import Schedule, fragments_of
from ftkit.local.handover import Handover, State
from ftkit.local.outer import GivenOptimizer, GlobalParameters, Nesterov
from ftkit.local.round_thread import RoundThread
from ftkit.local.rounds import FragmentRound, Place
from ftkit.manager import Manager, engine_of
from ftkit.runtime.state import can_be_sent, reshard

logger = logging.getLogger(__name__)

InnerOptimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer]
OuterOptimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None


class DiLoCo:
    """Local training with an outer optimizer; use it as a context around the training loop.

    The loop is that of a single process, with torch's own optimizer and GradScaler; with ftkit's DataLoader
    each sample counts once.

    Args:
        manager: the manager of this replica; it needs no `state_dict`.
        model_fragments: the model, or a list of its parts, each of which is averaged by itself.
        inner_optimizer: trains the model between rounds, as without ftkit; or a list of several, which share
            the parameters: a step of the last one ends an inner step.
        outer_optimizer: a new torch optimizer over the model's parameters, or one per fragment. None: SGD
            with Nesterov momentum, lr 0.7, and a momentum that grows to 0.9 in the first 27 rounds.
        sync_every: inner steps in which each fragment is averaged once.
        backup_device: accepted for torchft's sake; the global parameters are in host memory.
        pin_memory: pin that memory, if there is a CUDA device.
        use_bucketization: accepted; there are always buckets.
        bucket_cap_mb: the size of a bucket.
        should_quantize: send 8-bit integers (True or "int8"), or "int4"; what is lost by that is sent later.
        fragment_sync_delay: inner steps between the snapshot and the merge, during which the others are
            waited for; None: as many as it takes, so that training never waits for a slower replica.
        fragment_update_alpha: how much of its own way a replica keeps in a merge.
        num_fragments: cut the model into so many fragments of about equal size.
        keep_overlap: keep what is learnt between snapshot and merge; False is the published rule.
        schedulers: stepped after each inner step, but not after those that a faster replica makes beyond the
            others'; so all keep to the job's place, joiners too.
    """

    _averages = False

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
                raise ConfigError(f"the inner optimizer is a {type(optimizer).__name__}, not one of torch's")
        self._manager = manager
        self._engine = engine_of(manager)
        self._rank = f"rank {manager.settings.group_rank}"
        self._schedulers = list(schedulers)
        if any(isinstance(s, torch.optim.lr_scheduler.ReduceLROnPlateau) for s in self._schedulers):
            raise ConfigError("ReduceLROnPlateau follows a metric: leave it out of `schedulers`, and step it")
        trained = self._trained()
        self._num_trained = len(trained)
        fragments = fragments_of(model_fragments, trained, num_fragments)
        self._schedule = Schedule(sync_every, len(fragments), fragment_sync_delay)
        self._global = GlobalParameters(
            fragments,
            averages=self._averages,
            alpha=fragment_update_alpha,
            keep_overlap=keep_overlap,
            pin_memory=pin_memory,
        )
        if outer_optimizer is not None:
            self._global.optimizer = GivenOptimizer(self._global, outer_optimizer)
        elif not self._averages:
            self._global.optimizer = Nesterov(self._global)
        modules = [model_fragments] if isinstance(model_fragments, nn.Module) else list(model_fragments)
        bucket, codec = max(1, int((bucket_cap_mb or 25) * 2**20 / 4)), codec_of(should_quantize)
        how = "float32" if codec is None else codec.name
        sent = f"as {how} in {len(fragments)} fragments, in buckets of {bucket} numbers"
        for module in modules:
            self._engine.declare_model(module, sent=sent)
        self._modules = nn.ModuleList(modules)
        self._dealer = Dealer(manager.replica_id, len(fragments), self._wait_for_round)
        self._round = FragmentRound(self._global, self._schedule, self._dealer, bucket=bucket, codec=codec)
        self._peers = self._engine.train_locally(self._dealer)
        self._round_thread = RoundThread(self._peers, self._round, num_fragments=len(fragments))
        self._rounds: Handover[Place] = self._round_thread.handover
        self.last_round = self._round.place(manager.version)
        """The last one that is in the model: its `number`, `version` and `members`."""
        manager.register_state_dict_fn("local training", self._round_thread.load, self._round.save)
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self.local_step = 0
        """Inner steps that this member has made."""
        self._sent = [0] * len(fragments)
        """What was done at the last snapshot that was committed, by fragment."""
        self._taken = 0
        """What was done at the last snapshot."""
        self._merge_at = 0
        """How many inner steps after the last round the result of the round that is under way is merged."""
        self._waits = False
        """Whether training waits for that result then."""
        self._syncing = 0
        """Rounds that `sync` still waits for."""
        self._needs_round = False
        """Whether the samples that this member holds are used up."""
        self._resumed_at: int | None = None
        """Inner steps that were made before the checkpoint was written, if one was loaded."""
        self._begun = False
        self._scheduled = 0
        """To which inner step of the job the schedulers have come."""

    # -- the context ---------------------------------------------------------------------------------

    def __enter__(self) -> DiLoCo:
        """Join the job; the model then holds the global parameters."""
        if self._begun:
            raise FtkitError(
                "local training ends with its context, which can be entered once: put the loop over data "
                "epochs inside of it"
            )
        self._hold_global()
        reshard(self._modules)
        self._global.share_rest(self._modules)
        if self._resumed_at is None:
            self._save_schedules()
        self._begun = True
        try:
            self._round_thread.start()
        except BaseException:
            self._round_thread.close(finished=False)
            raise
        self._adopt()
        self._global.take_rest()
        self._hooks = [optimizer.register_step_pre_hook(self._before_step) for optimizer in self._inner]
        self._hooks.append(self._inner[-1].register_step_post_hook(self._after_step))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """End local training here: the manager stays in the job until its own end, or the next round."""
        while self._hooks:
            self._hooks.pop().remove()
        self._round_thread.close(finished=error is None)

    # -- around an inner step --------------------------------------------------------------------------

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._inner for group in optimizer.param_groups]

    def _trained(self) -> list[torch.Tensor]:
        return [p for group in self._groups() for p in group["params"]]

    def _before_step(self, *_: object) -> None:
        if self._rounds.state is State.COPYING:
            self._rounds.wait_copied()
            self._round_thread.check()

    def _after_step(self, *_: object) -> None:
        self.local_step += 1
        self._round.since += 1
        self._dealer.end_step()
        self._peers.note_inner_step()
        self._follow_schedule()
        if self._rounds.end_step() or self._round.since >= self._due:
            self._look_in()

    @property
    def _done(self) -> int:
        """How much this member has done: samples, or inner steps if it does not read them from ftkit."""
        made = self.local_step - (self._resumed_at or 0)
        return self._dealer.num_drawn if self._dealer.in_use else made

    @property
    def _interval(self) -> int:
        return self._schedule.interval(self.last_round.number)

    @property
    def _due(self) -> int:
        """At which inner step after the last round the next snapshot is taken."""
        return self._interval - (self._schedule.delay or 0)

    @property
    def _blocked(self) -> bool:
        """Whether there is nothing to train on before the next round."""
        return self._syncing > 0 or self._needs_round

    def _look_in(self) -> None:
        """Merge what is there, and let the next round begin when it is due."""
        if not self._hooks:
            raise FtkitError(
                "read the DataLoader, and call `sync`, inside of the context of LocalSGD or DiLoCo"
            )
        rounds = self._rounds
        rounds.look()
        while True:
            self._round_thread.check()
            # A whole interval over time: wait for whatever it takes, but for no slower replica if there is no
            # fixed delay.
            overdue = self._round.since >= 2 * self._interval
            blocked = self._blocked
            late = blocked or (overdue and not (self._schedule.delay is None and rounds.in_quorum))
            if rounds.received:
                self._adopt()
            elif rounds.state is State.DONE:
                if self._round.since < self._merge_at and not blocked:
                    return
                self._merge()
            elif rounds.state is State.GATHERED:
                self._offer()
            elif rounds.under_way:
                waits = self._waits and self._round.since >= self._merge_at and not rounds.failed
                if not (waits or late):
                    return
                rounds.wait()
            elif self._round.since < self._due and not rounds.wanted and not blocked:
                return
            elif rounds.in_quorum:
                if self._schedule.delay is None and not blocked:
                    self._round.scheduled, self._round.asked_for = self._round.since >= self._due, False
                    self._round.stream = self._dealer.words()
                    rounds.gather()
                else:
                    self._offer()
            elif late:
                rounds.wait()
            else:
                return

    def _offer(self) -> None:
        """Let a round take its snapshot now."""
        if len(self._trained()) != self._num_trained:
            raise ConfigError(
                "the inner optimizer was given other parameters after local training was set up: they would "
                "not be averaged. Give it all that it will ever train before that, frozen or not"
            )
        part, delay = self._round, self._schedule.delay
        if not self._rounds.under_way:
            part.scheduled = self._round.since >= self._due and not self._syncing
            part.asked_for = self._syncing > 0
        self._taken = self._done
        part.weight = self._taken - self._sent[part.fragment]
        part.stream = self._dealer.words()
        self._dealer.mark(part.fragment, self._interval)
        self._waits = part.scheduled and delay is not None
        self._merge_at = self._round.since + (delay or 0) if self._waits else 0
        self._global.take_buffers(part.fragment)
        self._rounds.offer(held=self._blocked or (self._waits and delay == 0), firmly=self._blocked)

    def _merge(self) -> None:
        self.last_round = place = self._told()
        fragment = self._schedule.fragment(place.number - 1)
        if place.sound:
            reshard(self._modules)
            self._global.merge(fragment)
        if place.scheduled:
            self._round.since = 0
            self._follow_schedule()
            self._save_schedules()
        self._round.merged = place.number
        if place.asked_for and self._syncing:
            self._syncing -= 1
        self._sent[fragment] = self._taken
        self._dealer.merge(place.dealt)
        if not place.sound:  # in one fragment, so soon in all
            logger.warning(
                "parameters were not finite: took the global ones, and a new inner optimizer state"
            )
            self._take_global()
            for optimizer in self._inner:
                optimizer.state.clear()
        self._needs_round = False
        self._rounds.taken()
        self._engine.note_merge(place.number, saves=place.members[:1] == (self._manager.replica_id,))

    def _adopt(self) -> None:
        """Take over the global parameters, and the place of the others in the schedule."""
        self.last_round, healed = self._told(), self._rounds.received
        self._take_global()
        self._round.since, self._round.merged = self._rounds.ahead, self.last_round.number
        self._needs_round = False
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch misses the steps of the optimizer
            self._load_schedules()
            self._follow_schedule()
        self._engine.note_merge(self.last_round.number, healed=healed)

    def _told(self) -> Place:
        assert self._rounds.place is not None, "a quorum was joined"
        return self._rounds.place

    def _take_global(self) -> None:
        """Make the global parameters the model's: what this member has not sent is gone."""
        reshard(self._modules)
        with self._round.still():
            self._global.adopt()
        self._rounds.taken()
        self._sent = [self._done] * len(self._sent)
        self._dealer.adopt(self.last_round.dealt)

    def _follow_schedule(self) -> None:
        """Bring the schedulers to the job's place: one step of theirs for each inner step of the job.

        Who is faster, or goes on while a round is repeated, would else come to the end of its schedule early.
        """
        place = self.last_round.inner_steps + min(self._round.since, self._interval)
        for _ in range(self._scheduled, place):
            for scheduler in self._schedulers:
                step_schedule(scheduler)
        self._scheduled = max(self._scheduled, place)

    def _save_schedules(self) -> None:
        """Note the schedules for who joins or resumes: each rate may follow from the last one."""
        if not self._schedulers:
            return
        found = {
            "steps": self._scheduled,
            "states": [scheduler.state_dict() for scheduler in self._schedulers],
            "groups": [{k: v for k, v in group.items() if k != "params"} for group in self._groups()],
        }
        if can_be_sent(found):  # else who joins steps its own from their beginning
            self._round.schedules = copy.deepcopy(found)

    def _load_schedules(self) -> None:
        """Go back to what was noted, by this member or another."""
        saved = copy.deepcopy(self._round.schedules)
        if not self._schedulers or not saved:
            self._scheduled = max((getattr(s, "last_epoch", 0) for s in self._schedulers), default=0)
            return
        self._scheduled = saved["steps"]
        for scheduler, state in zip(self._schedulers, saved["states"], strict=True):
            scheduler.load_state_dict(state)
        for group, values in zip(self._groups(), saved["groups"], strict=True):
            group.update(values)

    # -- what a script may ask for -----------------------------------------------------------------------

    def sync(self) -> None:
        """Average every fragment now, between two inner steps; all members must call it."""
        self._syncing = self._schedule.num_fragments
        try:
            self._look_in()
        finally:
            self._syncing = 0

    def _wait_for_round(self) -> None:
        """Wait for samples, which are dealt in rounds."""
        self._needs_round = True
        self._look_in()

    @contextmanager
    def global_parameters(self) -> Iterator[None]:
        """Let the model hold the global parameters in a `with` block, for evaluation and export."""
        self._hold_global()
        reshard(self._modules)
        tensors = [local(t.detach()) for fragment in self._global.fragments for t in fragment.tensors]
        own = [t.clone() for t in tensors]
        with self._round.still():
            self._global.copy_to_model()
        try:
            yield
        finally:
            reshard(self._modules)
            with torch.no_grad():
                for tensor, value in zip(tensors, own, strict=True):
                    tensor.copy_(value)

    def _hold_global(self) -> None:
        """See that the global parameters are there, and the model's own may change for a while.

        Before the first quorum they are the model's. Later a snapshot may still be copied; and with several
        ranks none may step its part of them before the others.
        """
        if not self._begun and self._resumed_at is None:
            self._global.copy_from_model()
        held = (State.COPYING, State.REDUCING) if self._peers.num_ranks > 1 else (State.COPYING,)
        while self._hooks and self._rounds.state in held and self._rounds.error is None:
            self._rounds.wait()
            self._round_thread.check()

    def state_dict(self) -> dict[str, object]:
        """Return a copy of the outer state, for a checkpoint; model and inner optimizer are the script's.

        Each rank of a group has its own part; call it on all of them.
        """
        self._hold_global()
        with self._round.still() as state:
            counters = {"local_step": self.local_step, "manager": self._manager.state_dict()}
            saved = {**state, "outer": {**state["outer"], "rest": []}}  # that is in the script's model
            # torch.distributed.checkpoint saves once what all ranks call alike, and takes a tuple as a whole.
            return {self._rank: ({**copy.deepcopy(saved), **counters},)}

    def load_state_dict(self, state: dict[str, object]) -> None:
        """Continue from a checkpoint; before the context is entered.

        The manager then has the version of that time: who has a checkpoint hands it to those that have none.
        """
        if self._hooks:
            raise FtkitError("load the state of local training before its context is entered")
        found: Any = state.get(self._rank)
        if not found:
            raise FtkitError(f"the checkpoint has no state of local training for {self._rank} of a group")
        (saved,) = found
        self._manager.load_state_dict(saved["manager"])
        self._round.load(saved)
        if self._round.number:  # the state may have been saved before its last round was digested
            self._round.reckon()
        self._resumed_at = self.local_step = int(saved["local_step"])
