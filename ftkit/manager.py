"""The facade that a training script holds: it wires the parts and decides nothing.

manager = Manager(state_dict=..., load_state_dict=..., min_replicas=2)
model = DistributedDataParallel(manager, model)
optimizer = Optimizer(manager, optimizer)
"""

from __future__ import annotations

import atexit
import hashlib
import logging
import math
import os
import random
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from types import FrameType, TracebackType
from typing import TYPE_CHECKING

import torch

from ftkit.config import Settings
from ftkit.config.values import WILDCARDS
from ftkit.core.model import Version
from ftkit.errors import (
    AlreadyFinished,
    ConfigError,
    FtkitError,
    GroupError,
    GroupOver,
    Left,
    Overtaken,
)
from ftkit.groups.base import ProcessGroup
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.quantized import Codec, Quantize, codec_of
from ftkit.runtime.bootstrap import Bootstrap
from ftkit.runtime.collectives import Collective
from ftkit.runtime.connections import Connections, told_by_each
from ftkit.runtime.epochs import Epochs
from ftkit.runtime.exit_code import has_run_to_its_end, install_exit_code, running_script
from ftkit.runtime.healing import Healer
from ftkit.runtime.hooks import Hook, Hooks
from ftkit.runtime.mailbox import Mailbox
from ftkit.runtime.peers import Peers
from ftkit.runtime.state import Load, Save, StateRegistry
from ftkit.runtime.step import TrainingStep
from ftkit.runtime.telemetry import Timeline, TimelineEvent
from ftkit.runtime.warm_up import warm_up
from ftkit.runtime.watchdog import Watchdog
from transport import DistributedTransport, HTTPTransport, Transport

if TYPE_CHECKING:
    from typing_extensions import Unpack  # in `typing` from Python 3.11 on

    from ftkit.config.arguments import SettingArguments

logger = logging.getLogger(__name__)


class Manager:
    """One rank of one replica group in a fault tolerant job.

    Args:
        pg: the process group that carries the gradients; by default NCCL if the model is on a GPU, else gloo.
        load_state_dict: receives the state that `state_dict` returned at a healthy peer. Both are called at a
            step boundary, on the training thread, and may use the group's own collectives. With local
            training they are for what a script keeps beside the model: a joiner receives it from one member.
        state_dict: returns the live state, without copying: nested dicts and lists of tensors and numbers.
        min_replicas: fewest replica groups that may commit a step; `min_replica_size` is a synonym.
        transport: how the live state travels: "http" (the default), "pg" (over the process group),
            or an object of your own.
        user_data: a few strings that the other members can read.
        handle_sigterm: leave in order at the next step boundary when SIGTERM arrives.
        settings: any setting of `ftkit.config.Settings` by its name: `etcd`, `job`, `replica_id` …

    Raises:
        ConfigError: settings that are wrong or contradict each other.
    """

    def __init__(
        self,
        pg: ProcessGroup | None = None,
        load_state_dict: Load | None = None,
        state_dict: Save | None = None,
        min_replicas: int | None = None,
        *,
        min_replica_size: int | None = None,
        transport: Transport | str | None = None,
        user_data: Mapping[str, str] | None = None,
        handle_sigterm: bool = True,
        **settings: Unpack[SettingArguments],
    ) -> None:
        """Check the settings and start the keeper; the job is joined at the first step."""
        install_exit_code()
        least = min_replicas if min_replicas is not None else min_replica_size
        chosen = transport if isinstance(transport, str) else None
        self.settings = Settings.resolve(None, min_replicas=least, transport=chosen, **settings)
        if (load_state_dict is None) != (state_dict is None):
            raise FtkitError("give both `state_dict` and `load_state_dict`, or neither")
        self.replica_id = self.settings.replica_id
        """The name of this replica group."""
        self._state = StateRegistry()
        self._commits, self._aborts, self._heals, self._before_votes, self._give_ups, self._begins = (
            Hooks(self.current_step) for _ in range(6)
        )
        self._committed = self._saves = False
        """Whether the last vote was a yes, and this group should write a checkpoint of that step."""
        self._num_stale = 0
        """How many votes may follow on the gradients of a lost step: one for each other optimizer."""
        self._joined = self._closed = False
        self._chooses_group = pg is None
        self._peers: Peers | None = None
        self._merged = 0
        self._streams: list[Callable[[], bool]] = []
        """Says of each loader whether all of its samples are in committed steps."""
        self.dealer: object = None  # deals samples ahead in local training: what `DataLoader` asks then
        self._timeline = Timeline()
        self._state.register("ftkit", self._load_counters, self._save_counters)
        if state_dict is not None and load_state_dict is not None:
            self._state.register("user", load_state_dict, state_dict)
        with ExitStack() as opened:  # closes all parts again if one of them cannot be made
            own = None if isinstance(transport, str) else transport
            self._open(opened, pg, own, dict(user_data or {}))
            self._opened = opened.pop_all()
        atexit.register(_shut_down, weakref.ref(self), running_script())
        if handle_sigterm:
            self._install_sigterm()

    def _open(
        self,
        opened: ExitStack,
        pg: ProcessGroup | None,
        transport: Transport | None,
        user_data: dict[str, str],
    ) -> None:
        """Make the parts, each of which knows only those before it."""
        settings = self.settings
        self._mailbox = Mailbox()
        transport = transport or self._default_transport()
        opened.callback(transport.close)
        self._bootstrap = Bootstrap(
            settings, self._mailbox, self._state, transport_address=transport.address, user_data=user_data
        )
        opened.callback(self._bootstrap.close)
        self._bootstrap.start()
        self._connections = Connections(settings, pg or self._default_group(), lambda: self._state.boxes)
        opened.callback(self._connections.close)
        self._healer = Healer(transport, self._state, self._connections, settings)
        epochs = Epochs(
            settings,
            keeper=self._bootstrap.keeper,
            mailbox=self._mailbox,
            connections=self._connections,
            healer=self._healer,
            timeline=self._timeline,
        )
        opened.callback(epochs.progress.close)
        self._step = TrainingStep(epochs)
        self.passes = self._step.passes
        """What is known of the running step's backward passes."""
        opened.callback(Watchdog(self._step).close)
        opened.callback(self._step.stop)  # first: the watchdog ends what that may wait for

    def _default_group(self) -> ProcessGroup:
        host = "" if self.settings.bind in WILDCARDS else self.settings.bind
        return ProcessGroupGloo(timeout_s=self.settings.collective_timeout, hostname=host)

    def _default_transport(self) -> Transport:
        kind = DistributedTransport if self.settings.transport == "pg" else HTTPTransport
        return kind(
            token=self._job_token,
            bind=self.settings.bind,
            advertise=self.settings.advertise,
            min_rate=self.settings.heal_rate_floor * 1e6,
        )

    def _choose_group(self) -> None:
        """Carry gradients over NCCL when they are on a GPU, unless the script has said what to take."""
        gpu = self._state.gpu() if self._chooses_group and self._peers is None else None
        if gpu is not None:
            from ftkit.groups.nccl import ProcessGroupNCCL  # where there is no GPU nobody pays for it

            before = self._connections.data
            self._connections.data = ProcessGroupNCCL(timeout_s=self.settings.collective_timeout, device=gpu)
            before.close()

    def _job_token(self) -> str:
        """The secret of the job, empty before it is joined; it changes when a wiped etcd is filled anew."""
        welcome = self._mailbox.welcome
        return "" if welcome is None else welcome.job_token

    # -- the step ----------------------------------------------------------------------------------

    def start_step(self) -> int:
        """Begin a step: be in an epoch, and healed. Costs nothing while nothing changes; idempotent.

        Returns how many steps were committed before it: the same on all replicas, also on one that has just
        been healed. Set by it what depends on the step, not by a `current_step()` that was read before.

        Raises:
            Left: this group was drained or got SIGTERM; a SystemExit with code 0.
            QuorumTimeout: no epoch formed within `quorum_timeout`.
            StepFailed: the step failed more than `max_retries` times in a row.
            StateDiffers: this replica's state differed from the others' twice in a row.
            FtkitError: the job refuses this member.
        """
        self._refuse_in_local_training()
        if not self._step.started:
            self.join()
        if self._step.start():
            self._begins.call()
        return self.current_step()

    def join(self) -> None:
        """Be in an epoch, and healed, without beginning a step; idempotent. Raises like `start_step`."""
        self._refuse_in_local_training()
        self._join_job()
        self._step.join()
        if self._state.received:
            self._state.received = self._saves = False
            self._heals.call()

    def _join_job(self) -> None:
        if not self._joined:
            self._choose_group()
            self._healer.check_transport()
            self._connections.pool.start(warm_up, "ftkit-warm-up").wait()
            welcome = self._bootstrap.join(lambda: bool(self._step.signalled))
            self._step.epochs.progress.open(welcome.progress_file, self.settings.group_rank)
            self._connections.connect_group(self._bootstrap.group_store)
            self._joined = True
        if self._step.committing:
            self.finish_step()

    start_quorum = start_step

    def _need_step(self) -> None:
        self._refuse_in_local_training()
        if not self._step.started:
            self.start_step()

    def allreduce(
        self, tensor: torch.Tensor, should_quantize: Quantize = False, *, average: bool = True
    ) -> Collective:
        """Average (or sum) a tensor over the contributors, in place and in the background.

        `should_quantize`: send it as 8-bit integers (True or "int8"), or as "int4".
        Returns a work with `wait()` and `get_future()`. After the first error of a step it does nothing and
        never raises: the vote will fail, and the step is repeated. On a GPU waiting stops the device only.

        Raises:
            ConfigError: the tensor is in host memory, and the gradients travel over NCCL.
        """
        self._need_step()
        if not (tensor.is_cuda or self._connections.data.takes_host_tensors):
            raise ConfigError(
                f"{type(self._connections.data).__name__} reduces what is on a GPU only: move the tensor "
                "there, or give the manager a `pg=ProcessGroupGloo()`"
            )
        self._step.passes.by_script += tensor.numel() * average
        collectives, codec = self._step.collectives, codec_of(should_quantize)
        return collectives.reduce(Collective(collectives, tensor, average=average, codec=codec))

    def cuts_differ(self) -> bool:
        """Say whether the groups that began the running step divide the model in different ways."""
        return self._step.cuts_differ

    def num_contributors(self) -> int:
        """Return by how much gradients are to be divided; 1 when the replicas have weights in this step."""
        return self._step.num_contributors()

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
        """Average one bucket of a backward pass; the results of all its buckets are there together.

        `restore` puts this replica's own gradients back into the buffer: with it, a step whose peer dies
        before that moment is reduced again among the survivors instead of being repeated. `divided_by` is
        what the buffer has been divided by already (`num_contributors()` of a moment ago, say), and `codec`
        how it travels. `parts` are the views of each parameter's gradient, needed if `cuts_differ()`.
        """
        self._need_step()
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
            parts=self._state.numbered(parts or {}) if self._step.cuts_differ else (),
        )
        return collectives.reduce(call)

    def average_metrics(
        self, metrics: Mapping[str, float | torch.Tensor], *, weight: float = 1.0, by_all_ranks: bool = False
    ) -> dict[str, float]:
        """Average a few numbers over the replicas, in a step or between two; the answer is the same on all.

        All replicas call it at the same place, with the same names. `weight` is how much those of this one
        count, such as the number of samples behind them; without any the averages are NaN. Before the first
        step this joins the job.

        If a member is lost between two steps, the others average without it. Within a step they get their own
        numbers back, and repeat it. Groups of several ranks get their own back between steps, too, unless all
        ranks of each group call this, and say so by `by_all_ranks`.
        """
        self._refuse_in_local_training()
        if not self.epoch:
            self.join()
        own = {n: float(v.detach() if isinstance(v, torch.Tensor) else v) for n, v in metrics.items()}
        by_all_ranks, before = by_all_ranks or self.settings.group_world_size == 1, self.epoch
        averages = self._step.average(own, weight, by_all_ranks=by_all_ranks)
        if self.epoch != before:  # others are lost, perhaps the one that was to save this step
            self._saves = self._committed and self.participating_rank() == 0
        return averages

    def break_off_backward(self) -> None:
        """Say that a backward pass which has sent buckets will not send the others: the step is repeated."""
        self._step.collectives.break_off()

    def set_weight(self, w: float) -> None:
        """Let this replica enter the step's averages with weight `w`; all must call it, before backward.

        Raises:
            FtkitError: `w` is negative or not finite, or all weights are zero.
        """
        self.start_step()
        self._step.set_weight(w)

    # -- local training ----------------------------------------------------------------------------

    def train_locally(self, dealer: object = None) -> Peers:
        """Hand this rank over to the round thread of `LocalSGD` or `DiLoCo`, before the first step."""
        if self._joined or self._peers is not None:
            raise FtkitError("LocalSGD and DiLoCo need a manager of their own, which has made no step yet")
        self._refuse_shared(*(name for name in self._state.names if name not in ("ftkit", "user")))
        if not self._connections.data.takes_host_tensors:
            raise ConfigError(
                f"LocalSGD and DiLoCo average in host memory, which {type(self._connections.data).__name__} "
                "cannot send: leave out `pg`, and the manager makes a gloo group"
            )
        self._step.rank.drift.every = 0  # between rounds the members' models differ
        self._peers = peers = Peers(self._step, self._state, self._join_job)
        self._healer.settle, self.dealer = peers.settle, dealer
        return peers

    @staticmethod
    def _refuse_shared(*names: str) -> None:
        """Refuse parts of the state that replicas would share step by step."""
        if names:
            raise ConfigError(
                f"with LocalSGD and DiLoCo replicas share the global parameters only, and not {names[0]!r}: "
                "make ftkit's DataLoader after them, and use torch's own optimizer and GradScaler"
            )

    def _refuse_in_local_training(self) -> None:
        if self._peers is not None:
            raise FtkitError(
                "LocalSGD and DiLoCo speak to the other replicas from a thread of their own: an inner step "
                "sends nothing, so the script may not begin a step of the manager or reduce a tensor"
            )

    def note_merge(self, step: int, *, saves: bool = False, healed: bool = False) -> None:
        """Say that the round which led to `step` is in the model now: `current_step` and hooks follow.

        `saves`: this group should write a checkpoint of it. `healed`: it was received from others.
        """
        self._merged, self._saves = step, saves
        if healed:
            self._heals.call()
        self._commits.call()

    def should_commit(self) -> bool:
        """Vote: True on every member of the epoch, or on none. The update is due after a True."""
        is_stale = self._num_stale > 0 and not self._step.started
        self._step.passes.end()
        self._before_votes.call()
        self._need_step()
        if is_stale:
            self._step.report_error(FtkitError("the gradients are those of a lost step"))
        self._committed = self._step.vote()
        if self._committed or is_stale:
            self._num_stale = 0 if self._committed else self._num_stale - 1
        else:
            self._num_stale = len(self.passes.turns.optimizers) - 1
        # Now: the next epoch may begin with a group that has yet to heal.
        self._saves = self._committed and self.participating_rank() == 0
        if self._committed:
            return True
        self._aborts.call()
        return False

    def give_step_up(self, why: str) -> None:
        """End a step that the script has left in the middle by a vote against it: all members repeat it."""
        self._need_step()
        self._step.report_error(FtkitError(why))
        self._step.vote()
        self._saves = False
        self._give_ups.call()
        self._aborts.call()

    def finish_step(self, error: BaseException | None = None) -> None:
        """Say that the update was applied, or failed half way: then this member heals.

        Called by `ftkit.Optimizer`. Without it the next `start_step` takes the update for applied.
        """
        if not self._step.committing:
            return
        self._step.finish(error)
        if error is None:
            self._commits.call()

    def report_error(self, e: Exception, *, at_once: bool = True) -> None:
        """Make this step's vote fail: all repeat it. `at_once`: they do not wait for the rest of it."""
        self._step.report_error(e, at_once=at_once)

    def errored(self) -> Exception | None:
        """Return the first error of this step, if any."""
        step = self._step
        if not (step.rank.error or step.collectives.failed):
            return None
        return step.epochs.error or GroupError("the step is lost")

    # -- what a script may ask ---------------------------------------------------------------------

    def current_step(self) -> int:
        """Return how many steps have been committed; with local training, how many rounds are merged."""
        return self._step.current_step if self._peers is None else self._merged

    def batches_committed(self) -> int:
        """Return how many batches went into the committed steps: one per contributor and step."""
        return self._step.batches_committed

    @property
    def epoch(self) -> int:
        """The id of the running step's epoch, 0 before the first."""
        epoch = self._step.epochs.epoch
        return 0 if epoch is None else epoch.id

    @property
    def version(self) -> Version:
        """The version of the live state: the epoch of its last commit, and the step."""
        return self._step.rank.version

    def members(self) -> tuple[str, ...]:
        """Return the names of the replica groups in the running step, in the order of their ranks.

        Raises:
            FtkitError: this one is in no epoch yet; so do `num_participants` and `participating_rank`.
        """
        self._need_epoch()
        return self._step.epochs.members()

    def _need_epoch(self) -> None:
        if self._step.epochs.epoch is None:
            how = "call manager.join()" if self._peers is None else "enter the context of LocalSGD or DiLoCo"
            raise FtkitError(f"who takes part is not known before the job is joined: {how} first")

    def step_members(self) -> tuple[str, ...]:
        """Return the replica groups that began the running step, in the order of their ranks.

        Equal on all of them; `members()` may have become a subset when a step is salvaged.
        """
        return self._step.begun_by

    def highest(self, number: int) -> int:
        """Return the greatest number of all members; each must ask in the same place of the same step."""
        self._need_step()
        return self._step.ask(lambda votes: votes.highest([number])[0]) or 0

    def gather(self, number: int) -> list[int]:
        """Return a number, not negative, from each member in the order of their ranks; asked as `highest` is.

        The list is empty when the step is lost. If a member dies after it, the others repeat the step.
        """
        self._need_step()
        return self._step.ask(lambda votes: told_by_each(votes, number), binds=True) or []

    def share(self) -> float:
        """Return how much this replica counts in the step's averages; over all members that is 1."""
        self._need_step()
        return self._step.share()

    def num_participants(self) -> int:
        """Return how many replica groups contribute to the running step."""
        self._need_epoch()
        return self._step.num_replicas()

    def participating_rank(self) -> int:
        """Return this group's place among them."""
        self._need_epoch()
        plan = self._step.rank.plan
        return 0 if plan is None else plan.replica_rank

    def is_participating(self) -> bool:
        """Say whether this group contributes: it does in every epoch it is in, since it heals at once."""
        return self._step.rank.plan is not None

    def is_checkpoint_writer(self) -> bool:
        """Say whether this rank is the one that should write checkpoints: one in each epoch."""
        return self.settings.group_rank == 0 and self._saves and not self.is_left_out()

    def is_checkpoint_group(self) -> bool:
        """Say whether this group is the one that should write checkpoints, all of its ranks together.

        It holds from a committed step to the next `zero_grad`, and is the same on all of them.
        """
        # Several ranks would hear of that one after the other, and have to write a checkpoint together.
        return self._saves and (self.settings.group_world_size > 1 or not self.is_left_out())

    def is_left_out(self) -> bool:
        """Say whether the others have gone on without this group, which stood still or was cut off.

        What it has is old then, until the next `zero_grad` brings the state of the others.
        """
        if self.epoch:
            self._mailbox.catch_up()
        return self._step.rank.left_out

    def seed(self, base: int) -> int:
        """Seed torch, `random` and, if it is loaded, numpy, so that each rank of each group draws its own.

        The numbers follow from `base`, the `replica_id` and the rank in its group alone: equal in each run,
        whoever else is there. Call it after the model has been built, and in a replica that starts again give
        another `base`, or it draws the same numbers once more: `manager.seed(base + manager.start_step())`.
        What must be equal on all replicas gets a generator of its own. Returns the seed.
        """
        name = f"{base}/{self.settings.group_rank}/{self.replica_id}".encode()
        seed = int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "big") >> 1
        torch.manual_seed(seed)
        random.seed(seed)
        numpy = sys.modules.get("numpy")
        if numpy is not None:
            numpy.random.seed(seed % 2**32)
        return seed

    # -- state -------------------------------------------------------------------------------------

    def register_state_dict_fn(self, name: str, load: Load, save: Save) -> None:
        """Add a part to the state that all replicas share and that a joiner receives."""
        if self._joined:
            raise ConfigError(
                f"{name!r} comes too late to be healed: this replica has joined the job, by a first step, "
                "join() or average_metrics(). Make loaders and schedules, and register what else all "
                "replicas share, before"
            )
        if self._peers is not None and name != "local training":
            self._refuse_shared(name)
        self._state.register(name, load, save)

    def declare_model(
        self, module: torch.nn.Module, name: str = "", *, any_cut: bool = False, sent: str = ""
    ) -> None:
        """Let the job know the model's names, shapes and dtypes, so that a different one is refused.

        `any_cut`: each group may divide it over its ranks in its own way; see `cuts_differ`. `sent` tells how
        its averages are sent, which must be the same everywhere, too.
        """
        self._state.declare_model(module, name, any_cut=any_cut, sent=sent)

    def declare_optimizer(
        self,
        optimizer: torch.optim.Optimizer,
        create_state: Callable[[torch.optim.Optimizer], None] | None = None,
    ) -> None:
        """Let replicas compare what an optimizer trains and keeps; `ftkit.Optimizer` does it by itself.

        `create_state` gives one without any that which it has before its first step; called before saving.
        """
        self._state.declare_optimizer(optimizer, create_state)

    def declare_data(self, has_ended: Callable[[], bool], close: Callable[[], None]) -> None:
        """Let the manager ask a loader whether anything is left to train on, and `close` it at the end."""
        self._streams.append(has_ended)
        found = weakref.WeakMethod(close)  # a script may make a loader for each epoch, of other data
        self._opened.callback(lambda: (end := found()) and end())

    def data_has_ended(self) -> bool:
        """Say whether all loaders have come to their end, so that no step follows, and nobody may be left."""
        return bool(self._streams) and all(has_ended() for has_ended in self._streams)

    def in_state_callback(self) -> bool:
        """Say whether the script's `state_dict` or `load_state_dict` is being called right now."""
        return self._state.in_callback

    def state_dict(self) -> dict[str, int]:
        """Return what a checkpoint needs of the manager itself."""
        step = self._step.current_step
        version = self._step.rank.version
        return {"epoch": version.epoch, "step": step, "batches_committed": self._step.batches_committed}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Continue from a checkpoint; before the first step."""
        if self._joined:
            raise FtkitError("load the manager's state before the first step")
        self._step.rank.version = Version(int(state.get("epoch", 0)), int(state["step"]))
        self._step.batches_committed = int(state.get("batches_committed", 0))

    def _save_counters(self) -> object:
        return {"batches_committed": self._step.batches_committed}

    def _load_counters(self, state: object) -> None:
        assert isinstance(state, Mapping), "as saved"
        self._step.batches_committed = int(state["batches_committed"])

    # -- hooks -------------------------------------------------------------------------------------

    def on_commit(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` after each committed update; for logs and queues, not for what must heal.

        Here and below `fn` is told what `current_step()` says if it has a parameter without a default.
        """
        self._commits.add(fn)

    def on_abort(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` after each vote that failed."""
        self._aborts.add(fn)

    def on_vote(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` right before each vote; what it raises ends the script without one."""
        self._before_votes.add(fn)

    def on_heal(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` when this replica has received its peers' state, before the next step.

        That is also so before the first step, where all but one take over the state of the first member.
        """
        self._heals.add(fn)

    def on_epoch(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` when the first step of an epoch has begun: on all members alike."""
        self._begins.add(fn)

    def on_give_up(self, fn: Hook) -> None:
        """Call `fn()` or `fn(step)` when a step is given up in the middle, to drop its gradients."""
        self._give_ups.add(fn)

    def on_event(self, fn: Callable[[TimelineEvent], None]) -> None:
        """Call `fn` with each event of the timeline: epochs, aborts, heals, first commits."""
        self._timeline.subscribers.append(fn)

    # -- the end -----------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Leave the job in order and free everything; idempotent. Also the exit of the context manager.

        Unless an exception is being handled, the group that writes the checkpoints says here that training
        has finished: a replica that is started again and finds nobody any more then ends, too, instead of
        doing everything again (setting `run_id`).
        """
        error = sys.exc_info()[1]
        if isinstance(error, SystemExit) and not (error.code or isinstance(error, Left | AlreadyFinished)):
            ended = self._exits_at_end()
        else:
            ended = error is None
        if ended and self._joined and not self._closed:
            self._bootstrap.end_training()
        self._leave(ended=ended)

    def _exits_at_end(self) -> bool:
        """Say whether training has finished where the script calls `sys.exit()`: after the last sample."""
        if self.data_has_ended():
            return True
        if self._saves and not (self._closed or self._mailbox.gone):
            logger.warning(
                "the script has ended by sys.exit(), and it is not known whether training has finished: a "
                "replica that is started again now would do everything anew. Call manager.shutdown() before"
            )
        return False

    def _leave(self, *, ended: bool) -> None:
        if self._closed:
            return
        # If another one was lost since the last step, that may have been the one that would say so.
        tells = self._saves or (
            self._committed and (self.errored() is not None or self.participating_rank() == 0)
        )
        finished = ended and tells and not self.is_left_out()
        self._closed = True
        try:
            self.finish_step(sys.exc_info()[1])  # an update that the script applied itself may have failed
            if self._joined and self._mailbox.fatal is None and not self._mailbox.gone:
                self._step.close(finished=finished)
        finally:
            for replica in self.passes.replicas:  # the script may train its model on without this manager
                replica.remove()
            self._opened.close()

    def __enter__(self) -> Manager:
        """Use the manager as a context. Where the others are in a later one, the script leaves this out."""
        self._bootstrap.may_be_left_out = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Shut down. If the others are in a later training of the script, go on to that.

        Raises:
            GroupOver: another rank of this group has ended, which was this script's error, too.
        """
        self.shutdown()
        if isinstance(error, Exception) and isinstance(self._mailbox.fatal, GroupOver):
            raise self._mailbox.fatal from None  # and not what its collectives say of that
        return isinstance(error, Overtaken)

    def _install_sigterm(self) -> None:
        """A spot instance's notice: finish the step, leave at the boundary, exit 0."""
        if threading.current_thread() is not threading.main_thread():
            return
        if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
            return  # the script has its own idea

        asked_at = math.inf

        def leave(signum: int, frame: FrameType | None) -> None:
            nonlocal asked_at
            now = time.monotonic()
            asked_at = min(asked_at, now)
            if now > asked_at + 1.0:  # sooner it is the same: of systemd, say, and once more of the launcher
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
                os.kill(os.getpid(), signal.SIGTERM)  # a second one ends at once
                return
            self._step.signalled = "SIGTERM"
            self._mailbox.wake()

        def forget() -> None:
            """Leave the signal to whoever comes next, unless this process is about to end for it."""
            on_main = threading.current_thread() is threading.main_thread()
            if not on_main or signal.getsignal(signal.SIGTERM) is not leave:
                return
            if asked_at == math.inf:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            else:  # at its very end Python would let the same notice kill it, and its exit code be another
                atexit.register(signal.signal, signal.SIGTERM, signal.SIG_IGN)

        signal.signal(signal.SIGTERM, leave)
        self._opened.callback(forget)


def _shut_down(reference: weakref.ref[Manager], script: FrameType | None) -> None:
    """A script that ends without `shutdown` leaves in order all the same."""
    manager = reference()
    if manager is None:
        return
    ended = has_run_to_its_end(script)
    if ended is None:
        ended = manager._exits_at_end()
    manager._leave(ended=ended)
