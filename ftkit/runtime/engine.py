"""Implement `ftkit.Manager` for one rank, by creating and connecting the parts of the runtime.

ftkit's own wrappers and framework adapters use the `Engine` directly. Nothing in this module is public API.
"""

from __future__ import annotations

import atexit
import logging
import sys
import threading
import weakref
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from types import FrameType

import torch

from ftkit.config import Settings
from ftkit.config.addresses import Address
from ftkit.errors import (
    AlreadyFinished,
    ConfigError,
    FtkitError,
    GroupError,
    KeeperError,
    Left,
)
from ftkit.groups.base import ProcessGroup
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.groups.quantized import Codec
from ftkit.runtime.activity.compilation import mark_compilations
from ftkit.runtime.activity.loading import time_loaders
from ftkit.runtime.address_monitor import AddressMonitor
from ftkit.runtime.bootstrap import Bootstrap
from ftkit.runtime.checkpoints.checkpointer import create_checkpointer
from ftkit.runtime.checkpoints.contents import Reason
from ftkit.runtime.drivers.hooks import Hook, Hooks
from ftkit.runtime.drivers.peers import Peers
from ftkit.runtime.exit_code import before_thread_pools_close, has_crashed, has_run_to_its_end, running_script
from ftkit.runtime.features.rank_check import RankCheck
from ftkit.runtime.quorum.connections import Connections, told_by_each
from ftkit.runtime.quorum.healing import Healer
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.reporting import start_reporting
from ftkit.runtime.sigterm import install_sigterm
from ftkit.runtime.state.objects import Stateful, StateObjects
from ftkit.runtime.state.optimizer_state import parameters_of, prepare_optimizer_state
from ftkit.runtime.state.registry import StateRegistry, reshard
from ftkit.runtime.step.collectives import Collective
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.watchdog import Watchdog
from ftkit.runtime.telemetry import Timeline
from ftkit.runtime.warm_up import warm_up
from transport import DistributedTransport, HTTPTransport, Transport

logger = logging.getLogger(__name__)

_AVERAGED_LATE = (
    "some gradients were averaged only in step(), because they come from autograd.grad, from no_sync() or "
    "from a model that is not wrapped. If the script clips them with torch's clip_grad_norm_ or "
    "clip_grad_value_, they are clipped BEFORE they are averaged, which trains a different model. Use "
    "ftkit.clip_grad_norm_, or call ftkit.average_gradients before you clip"
)
_IN_BACKWARD = (
    "optimizer-in-backward is not supported: it updates parameters during the backward pass, before the "
    "replicas have averaged the gradients and agreed that the step succeeded. Call optimizer.step() "
    "after backward()"
)


class Engine:
    """The implementation of `Manager`, for one rank.

    It owns the connections, the registered training state and the current step. ftkit's own wrappers call it
    directly.
    """

    def __init__(
        self,
        settings: Settings,
        pg: ProcessGroup | None,
        transport: Transport | None,
        user_data: dict[str, str],
    ) -> None:
        """Start the keeper (the sidecar process that talks to etcd). The first step joins the job."""
        self.settings = settings
        self.state = StateRegistry()
        self.objects = StateObjects()
        """The objects that the script has passed as `state=` or to `register_state`."""
        self._in_models: set[torch.Tensor] = set()
        """The parameters of all models that were passed to `declare_model`."""
        self._in_optimizers: set[torch.Tensor] = set()
        """The parameters of all optimizers that were passed to `declare_optimizer`."""
        self.commits, self.aborts, self.heals, self.before_votes, self._give_ups, self._begins = (
            Hooks(self.current_step) for _ in range(6)
        )
        self.committed = self.saves = False
        """`committed` says whether the replicas accepted the last step.

        `saves` says whether this replica group is the one that should write a checkpoint of that step.
        """
        self._models: list[torch.nn.Module] = []
        self._num_buckets = 0
        self._warned_of_clipping = False
        self.joined = self.closed = False
        self.has_finished = False
        """Whether the engine is closed or closing because the script has reached the end of its training."""
        self.trainer = threading.current_thread()
        """The training thread, which is the thread that made this rank join the job."""
        self._chooses_group = pg is None
        self.peers: Peers | None = None
        self._merged = 0
        self._streams: list[Callable[[], bool]] = []
        """One function for each data loader, which tells whether the loader is finished.

        A loader is finished when all of its samples were used in committed steps.
        """
        self.dealer: object = None  # In local training, it assigns samples to `DataLoader`.
        self.timeline = Timeline()
        self.replaces_device_group = False
        """Whether LocalSGD and DiLoCo may replace the process group with a gloo group.

        They need a process group that can send CPU tensors. If the current group cannot and this attribute is
        False, they raise an error.
        """
        self.state.register("ftkit", self._load_counters, self._save_counters)
        with ExitStack() as opened:  # If creating a component fails, this closes the others.
            self._open(opened, pg, transport, user_data)
            self.opened = opened.pop_all()
        atexit.register(_shut_down, weakref.ref(self), running_script())
        if self.checkpoints is not None:
            before_thread_pools_close(_shut_down_early, weakref.ref(self), running_script())

    def handle_sigterm(self) -> None:
        """Leave the job at the next step boundary when SIGTERM arrives."""

        def notify() -> None:
            self.step.signalled = "SIGTERM"
            self.mailbox.wake()

        install_sigterm(notify, self.opened)

    @property
    def quorum_id(self) -> int:
        """The number that identifies the current set of replicas (the quorum). It is 0 before joining."""
        quorum = self.step.quorums.quorum
        return 0 if quorum is None else quorum.id

    def _open(
        self,
        opened: ExitStack,
        pg: ProcessGroup | None,
        transport: Transport | None,
        user_data: dict[str, str],
    ) -> None:
        """Create the components in the order of their dependencies."""
        settings = self.settings
        start_reporting(settings, self.timeline, partial(_position, weakref.ref(self)), opened)
        self.mailbox = Mailbox()
        address = Address(settings.bind, settings.advertise)
        settings.address_rule.find(address)  # It raises ConfigError if this host has no such address.
        is_ours, transport = transport is None, transport or self._default_transport()
        opened.callback(transport.close)
        self.bootstrap = Bootstrap(
            settings, self.mailbox, self.state, transport_address=transport.address, user_data=user_data
        )
        opened.callback(self.bootstrap.close)
        self.bootstrap.start()
        self.connections = Connections(settings, pg or self.default_group(), lambda: self.state.boxes)
        opened.callback(self.connections.close)
        self._healer = Healer(transport, self.state, self.connections, settings)
        quorums = Quorums(
            settings,
            keeper=self.bootstrap.keeper,
            mailbox=self.mailbox,
            connections=self.connections,
            healer=self._healer,
            timeline=self.timeline,
        )
        opened.callback(quorums.progress.close)
        self.timer = quorums.timer
        self.checkpoints = quorums.checkpoints = create_checkpointer(
            quorums, self.state, self.bootstrap.training
        )
        """The checkpoints in `checkpoint_dir`, or None if that setting is not given."""
        if self.checkpoints is not None:
            opened.callback(self.checkpoints.close)
        self._rank_check = RankCheck(settings.group_world_size, self._unsharded_weights)
        self.commits.add(self._rank_check.applied)
        self.step = TrainingStep(quorums, self._rank_check)
        self.passes = self.step.passes
        """The record of the current step's forward and backward passes."""
        opened.callback(Watchdog(self.step).close)
        opened.callback(self.step.stop)  # It runs first, while the watchdog can still unblock it.
        if not settings.alone:
            move = partial(self._move, transport, is_ours=is_ours)
            monitor = AddressMonitor(
                settings.address_rule, address, waits=lambda: quorums.rank.quorum is None, move=move
            )
            opened.callback(monitor.close)

    def _unsharded_weights(self) -> list[torch.Tensor]:
        is_pipeline = any(replica.pipeline is not None for replica in self.passes.replicas)
        return [] if is_pipeline else self.state.unsharded_weights()

    def _move(self, transport: Transport, address: Address, *, is_ours: bool) -> None:
        """After the host's address has changed, listen on the new one, announce it, and reconnect."""
        why = f"the address of {self.settings.replica_id} has changed to {address.advertise}"
        if not (is_ours and isinstance(transport, HTTPTransport) and self.settings.is_on_one_host):
            # The script's transport and the connections between the group's hosts cannot be moved.
            self.mailbox.fail(KeeperError(f"{why}; restart this replica"))
            self.step.abort(0, why)
            return
        logger.warning("%s; this replica announces the new address to its peers", why)
        transport.move(*address)
        self.connections.move(address.bind)
        self.bootstrap.move(address, transport.address)
        if self.step.num_replicas() > 1:
            self.step.abort(0, why)

    def default_group(self) -> ProcessGroup:
        """Return a new gloo process group."""
        timeout_s = self.settings.collective_timeout
        if self.settings.address_rule.gloo:  # The group reads GLOO_SOCKET_IFNAME itself.
            return ProcessGroupGloo(timeout_s=timeout_s)
        return ProcessGroupGloo(timeout_s=timeout_s, hostname=lambda: self.connections.host())

    def _default_transport(self) -> Transport:
        kind = DistributedTransport if self.settings.transport == "pg" else HTTPTransport
        return kind(
            token=self._job_token,
            bind=self.settings.bind,
            advertise=self.settings.advertise,
            min_rate=self.settings.heal_rate_floor * 1e6,
        )

    def keep_group(self) -> None:
        """Keep the default gloo process group, even if the gradients are on a GPU."""
        self._chooses_group = False

    def _choose_group(self) -> None:
        """Use NCCL for gradients on a GPU, unless the script has passed a process group."""
        gpu = self.state.gpu() if self._chooses_group and self.peers is None else None
        if gpu is not None:
            from ftkit.groups.nccl import ProcessGroupNCCL  # Machines without a GPU skip this import.

            before = self.connections.data
            self.connections.data = ProcessGroupNCCL(timeout_s=self.settings.collective_timeout, device=gpu)
            before.close()

    def _job_token(self) -> str:
        """Return the secret token that the job's replicas share for state transfers.

        The token is empty until this replica has joined. It changes if the data in etcd is wiped.
        """
        welcome = self.mailbox.welcome
        return "" if welcome is None else welcome.job_token

    def start_step(self) -> int:
        """Begin a training step, and return the number of steps committed so far.

        If the set of replicas has changed, first connect to the new set.
        """
        self.refuse_in_local_training()
        if not self.step.started:
            if self.checkpoints is not None:
                self.checkpoints.contents.loop.begin()
            self.join()
            self.timer.close_gap()
        if self.step.start():
            if not self.settings.alone:
                self.step.batch_check.start(self._models, data_is_healed=bool(self._streams))
            self._begins.call()
        return self.current_step()

    def join(self) -> None:
        """Connect to the other replicas, and download their training state if this replica is behind.

        This does not begin a step.
        """
        self.refuse_in_local_training()
        self._join_job()
        if not self.timer.thread:
            self.start_timer()
        self.passes.updates.close()
        self.step.join()
        if self.state.received:
            self.state.received = self.saves = False
            self.heals.call()
        if self.checkpoints is not None and not self.step.started:
            self.checkpoints.before_step()

    def save_checkpoint(self, *, wait: bool) -> bool:
        """Write a checkpoint now if `wait` is set and no step is running. Otherwise schedule one.

        A scheduled checkpoint is written after the next step. Return whether the state is in storage now.
        """
        if self.checkpoints is None:
            raise ConfigError(
                "save_checkpoint() needs a directory: pass checkpoint_dir to the Manager, set "
                "FTKIT_CHECKPOINT_DIR, or use `ftkit launch --checkpoint-dir`"
            )
        if self.peers is None and not self.commits.running:
            self.finish_update()
            is_between_steps = not (self.step.started or self.step.committing or self.passes.turns.following)
            if wait and is_between_steps and self.joined and not self.closed:
                return self.checkpoints.save(Reason.REQUESTED)
        self.checkpoints.schedule.requested = True
        return False

    def save_final_checkpoint(self) -> None:
        """Write the final checkpoint now instead of at shutdown. Do nothing without `checkpoint_dir`."""
        if self.checkpoints is not None and not (self.closed or self.step.started):
            self.finish_step()
            self.checkpoints.save(Reason.FINAL)

    def start_timer(self) -> None:
        """Start measuring the step times of the calling thread, which must be the training thread."""
        self.timer.start(by_rounds=self.peers is not None)
        time_loaders(self.timer, self.opened)

    def _join_job(self) -> None:
        if not self.joined:
            self._declare_objects()
            if self.peers is None:
                self.trainer = threading.current_thread()
            self._choose_group()
            self._rank_check.sample()
            self.connections.pool.start(warm_up, "ftkit-warm-up").wait()
            welcome = self.bootstrap.join(lambda: bool(self.step.signalled))
            self.step.quorums.progress.open(welcome.progress_file, self.settings.group_rank)
            mark_compilations(self.step.quorums.progress, self.timer, self.opened)
            self.connections.connect_group(self.bootstrap.group_store)
            self.joined = True
        if self.step.committing:
            self.finish_step()

    def add_objects(self, objects: Mapping[str, Stateful]) -> None:
        """Add objects to the state that a joining replica receives."""
        if objects and not self.objects.by_name:
            if self.peers is not None:
                raise ConfigError("register the state before you create LocalSGD or DiLoCo")
            name = "objects" if "user" in self.state.names else "user"
            self.state.register(name, self.objects.load, self.objects.save)
        self.objects.add(objects)

    def _declare_objects(self) -> None:
        """Register the script's modules and optimizers, so that they are compared between replicas.

        They are taken from `self.objects`. Those that an ftkit wrapper has already registered are skipped.
        """
        if self.peers is not None:  # In local training, they differ between the replicas.
            return
        for name, module in self.objects.modules().items():
            reshard(module)
            if not self._in_models.issuperset(module.parameters()):
                self.declare_model(module, f"state.{name}")
        if any(hasattr(parameter, "_in_backward_optimizers") for parameter in self._in_models):
            raise ConfigError(_IN_BACKWARD)
        for optimizer in self.objects.optimizers():
            if self._in_optimizers.isdisjoint(parameters_of(optimizer)):
                self.declare_optimizer(optimizer, prepare_optimizer_state)
            optimizer.register_step_pre_hook(refuse_step_in_backward)

    def need_step(self) -> None:
        """Begin a step unless one is running."""
        self.refuse_in_local_training()
        if not self.step.started:
            self.start_step()

    def cuts_differ(self) -> bool:
        """Return whether the replica groups in the current step use different sharding layouts."""
        return self.step.cuts_differ

    def num_contributors(self) -> int:
        """Return the number by which summed gradients are divided to get their average.

        Normally this is the number of replicas. It is 1 if the step uses a weighted average.
        """
        return self.step.num_contributors()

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
        view of its gradient. `parts` is required if `cuts_differ()` is True.
        """
        self.need_step()
        self._num_buckets += 1
        collectives = self.step.collectives
        call = Collective(
            collectives,
            buffer,
            average=True,
            restore=restore,
            held=True,
            last=last,
            divided_by=divided_by,
            codec=codec,
            parts=self.state.numbered(parts or {}) if self.step.cuts_differ else (),
        )
        return self.step.reduce(call)

    def break_off_backward(self) -> None:
        """Fail the step, because a backward pass has sent only some of its buckets."""
        self.step.collectives.break_off()

    def train_locally(self, dealer: object = None) -> Peers:
        """Switch to LocalSGD or DiLoCo, which do all communication on a background thread.

        Both classes call this method before the first step.
        """
        given = self.connections.data
        if self.replaces_device_group and not given.takes_host_tensors:
            logger.info(
                "LocalSGD and DiLoCo average CPU tensors, so they use gloo instead of %s",
                type(given).__name__,
            )
            self.connections.data = self.default_group()
            given.close()
        if self.joined or self.peers is not None:
            raise FtkitError(
                "this manager has already joined the job or is used by another LocalSGD or DiLoCo; "
                "create a new Manager for each LocalSGD or DiLoCo, and do not start a step with it first"
            )
        self.refuse_shared(*(name for name in self.state.names if name not in ("ftkit", "user")))
        if not self.connections.data.takes_host_tensors:
            raise ConfigError(
                f"LocalSGD and DiLoCo average in host memory, which {type(self.connections.data).__name__} "
                "cannot send: omit `pg`, so that the manager creates a gloo group"
            )
        self.step.rank.drift.every = 0  # The models differ between rounds.
        self.peers = peers = Peers(self.step, self.state, self._join_job)
        self._healer.settle, self.dealer = peers.settle, dealer
        return peers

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
        if self.peers is not None:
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
            self.heals.call()
        self.commits.call()

    def should_commit(self) -> bool:
        """Ask all replicas whether the current step has succeeded, and return True if they commit it."""
        num_buckets = self._num_buckets
        self.step.passes.end()
        if self._num_buckets > num_buckets and len(self.step_members()) > 1 and not self._warned_of_clipping:
            self._warned_of_clipping = True
            logger.warning(_AVERAGED_LATE)
        self.before_votes.call()
        self.need_step()
        self.committed = self.step.vote()
        # This is decided now, because rank 0 of the next quorum may be a group that has yet to heal.
        self.saves = self.committed and self.participating_rank() == 0
        if self.committed:
            return True
        self.aborts.call()
        return False

    def give_step_up(self, why: str) -> None:
        """Cancel a step that the script has abandoned.

        This replica votes against committing the step, so all replicas repeat it. `why` is the reason to
        report.
        """
        self.need_step()
        self.step.report_error(FtkitError(why))
        self.step.vote()
        self.saves = False
        self._give_ups.call()
        self.aborts.call()

    def finish_step(self, error: BaseException | None = None) -> None:
        """Record that the committed update was applied, or that it failed with `error`."""
        if not self.step.committing:
            return
        self.step.finish(error)
        if error is None:
            self.commits.call()
        self.timer.open_gap()

    def finish_update(self) -> None:
        """Mark the current step as finished, without waiting for further optimizers.

        With several optimizers, a step stays open until the last one has stepped. This method is called when
        the script is about to read the step's result.
        """
        if self.passes.updates.is_incomplete:
            self.finish_step()

    def errored(self) -> Exception | None:
        """Return the first error of the current step, or None."""
        step = self.step
        if not (step.rank.error or step.collectives.failed):
            return None
        return step.quorums.error or GroupError("the step is lost")

    def current_step(self) -> int:
        """Return the number of committed steps.

        With LocalSGD or DiLoCo, return the number of synchronizations that were applied to the model.
        """
        return self.step.current_step if self.peers is None else self._merged

    def read_step(self) -> int:
        """Return `current_step()` when the script itself asks for the step number.

        The call is recorded, because a loop that tests the step number may run one step too many after a
        resume.
        """
        if self.checkpoints is not None:
            self.checkpoints.contents.loop.read(is_within_step=self.step.started and not self.step.committing)
        return self.current_step()

    def need_quorum(self) -> None:
        """Raise an error if the job has not been joined yet."""
        if self.step.quorums.quorum is None:
            how = "call manager.join()" if self.peers is None else "enter the context of LocalSGD or DiLoCo"
            raise FtkitError(f"this replica has not joined the job, so its peers are unknown: {how} first")

    def step_members(self) -> tuple[str, ...]:
        """Return the ids of the replica groups that began the current step, in rank order.

        The result is the same on every replica, and does not change during the step. In contrast, `members()`
        shrinks if a replica dies and the survivors finish the step.
        """
        return self.step.begun_by

    def highest(self, number: int) -> int:
        """Return the maximum of `number` over all replicas. All replicas must call this at the same point."""
        self.need_step()
        return self.step.ask(lambda votes: votes.highest([number])[0]) or 0

    def gather(self, number: int) -> list[int]:
        """All-gather a non-negative integer over the replicas, and return the integers in rank order.

        All replicas must call this method at the same point. The list is empty if the step has failed. If a
        replica dies later in the step, the survivors repeat the step.
        """
        self.need_step()
        return self.step.ask(lambda votes: told_by_each(votes, number), binds=True) or []

    def share(self) -> float:
        """Return this replica's weight in the step's averages; the weights of all members sum to 1."""
        self.need_step()
        return self.step.share()

    def participating_rank(self) -> int:
        """Return this replica group's rank in the current step."""
        self.need_quorum()
        plan = self.step.rank.plan
        return 0 if plan is None else plan.replica_rank

    def is_left_out(self) -> bool:
        """Return whether the peers have continued without this replica group.

        That happens while a group is suspended or cut off from the network. The group's state is then out of
        date. The group receives the current state from its peers at the next step.
        """
        if self.quorum_id:
            self.mailbox.catch_up()
        return self.step.rank.left_out

    def declare_model(
        self, module: torch.nn.Module, name: str = "", *, any_cut: bool = False, sent: str = ""
    ) -> None:
        """Register a model's parameter names, shapes and dtypes.

        The job refuses a replica whose model differs. With `any_cut`, each replica group may use its own
        sharding layout; see `cuts_differ`. `sent` is a text that describes how the gradients are sent. That
        text must also be the same on all replicas.
        """
        self._models.append(module)
        self._in_models.update(module.parameters())
        self.state.declare_model(module, name, any_cut=any_cut, sent=sent)

    def declare_optimizer(
        self,
        optimizer: torch.optim.Optimizer,
        create_state: Callable[[torch.optim.Optimizer], None] | None = None,
    ) -> None:
        """Register an optimizer, so that its parameters and state are compared between replicas.

        `ftkit.Optimizer` calls this method. `create_state` is a function that fills in the initial state of a
        new optimizer. It is called before an optimizer without state is saved.
        """
        self._in_optimizers.update(parameters_of(optimizer))
        self.state.declare_optimizer(optimizer, create_state)

    def declare_data(self, has_ended: Callable[[], bool], close: Callable[[], None]) -> None:
        """Register two callbacks of a data loader.

        `has_ended` returns whether the loader is exhausted, and `close` is called at shutdown.
        """
        self._streams.append(has_ended)
        found = weakref.WeakMethod(close)  # A script may create a new loader for each epoch.
        self.opened.callback(lambda: (end := found()) and end())

    def data_has_ended(self) -> bool:
        """Return whether all data loaders are exhausted.

        In that case no further step follows, and the peers may already have left the job.
        """
        return bool(self._streams) and all(has_ended() for has_ended in self._streams)

    def in_state_callback(self) -> bool:
        """Return whether the script's `state_dict` or `load_state_dict` is running."""
        return self.state.in_callback

    def _save_counters(self) -> object:
        wrappers = [replica.state_dict() for replica in self.passes.replicas]
        return {
            "batches_committed": self.step.batches_committed,
            "wrappers": wrappers,
            "batch_hashes": self.step.batch_check.seen,
        }

    def _load_counters(self, state: object) -> None:
        assert isinstance(state, Mapping), "as saved"
        self.step.batches_committed = int(state["batches_committed"])
        self.passes.receive(state.get("wrappers", []))
        self.step.batch_check.load(state.get("batch_hashes", ()))

    def on_quorum(self, fn: Hook) -> None:
        """Register a callback that runs on every replica after the set of replicas has changed.

        It runs when the first step of the new set has begun. It is called as `fn()` or `fn(step)`.
        """
        self._begins.add(fn)

    def on_give_up(self, fn: Hook) -> None:
        """Register a callback that runs when the script abandons a step.

        The callback can discard that step's gradients. It is called as `fn()` or `fn(step)`.
        """
        self._give_ups.add(fn)

    def shutdown(self) -> None:
        """Leave the job gracefully, and record whether training has finished."""
        error = sys.exc_info()[1]
        if isinstance(error, SystemExit) and not (error.code or isinstance(error, Left | AlreadyFinished)):
            ended = self.exits_at_end()
        else:
            ended = error is None or self.has_reached_end(error)
        if ended and self.joined and not self.closed:
            self.bootstrap.end_training()
        self.leave(ended=ended)

    def has_reached_end(self, error: BaseException | None) -> bool:
        """Return whether the exception `error` means that training has ended normally.

        This is True if the script merely tried to run another step after the job had finished.
        """
        return isinstance(error, AlreadyFinished) and self.step.rank.holds_result

    def exits_at_end(self) -> bool:
        """Return whether the script's `sys.exit()` call means that training is complete.

        That is assumed only if all data loaders are exhausted.
        """
        if self.data_has_ended():
            return True
        if self.saves and not (self.closed or self.mailbox.gone):
            logger.warning(
                "the script has called sys.exit(), so it is not known whether training has finished. A "
                "replica that restarts now would train from the start. Call manager.shutdown() before exiting"
            )
        return False

    def leave(self, *, ended: bool) -> None:
        """Leave the job, close the connections and stop the background threads.

        `ended` means that the script has reached the end of its training.
        """
        if self.closed:
            return
        # A replica that was lost since the last step may have been responsible for recording the end.
        tells = self.saves or (
            self.committed and (self.errored() is not None or self.participating_rank() == 0)
        )
        tells = tells or (self.committed and self.step.rank.outlasts_writer)
        finished = ended and tells and not self.is_left_out()
        self.closed, self.has_finished = True, ended
        try:
            self.finish_step(sys.exc_info()[1])  # The script's own update may have failed.
            if self.joined and self.mailbox.fatal is None and not self.mailbox.gone:
                self.step.close(finished=finished, ended=ended, saves=ended or not has_crashed())
        finally:
            self.step.batch_check.stop()
            for replica in self.passes.replicas:  # The script may keep training without this manager.
                replica.remove()
            self.opened.close()


def refuse_step_in_backward(*_: object) -> None:
    """Raise an error if an optimizer steps within a backward pass; usable as a step pre-hook."""
    if torch._C._current_graph_task_id() != -1:
        raise ConfigError(_IN_BACKWARD)


def _position(reference: weakref.ref[Engine]) -> tuple[int | None, int | None]:
    """Return an engine's quorum id and step, for logs."""
    engine = reference()
    if engine is None or not hasattr(engine, "step"):
        return None, None
    return engine.quorum_id, engine.current_step()


def _shut_down(reference: weakref.ref[Engine], script: FrameType | None) -> None:
    """Leave the job gracefully when a script exits without calling `shutdown`."""
    engine = reference()
    if engine is None:
        return
    ended = has_run_to_its_end(script)
    if ended is None:
        ended = engine.exits_at_end()
    engine.leave(ended=ended)


def _shut_down_early(reference: weakref.ref[Engine], script: FrameType | None) -> None:
    """Run `_shut_down` early at exit, before Python waits for the remaining threads.

    Do nothing if training runs on another thread, because that thread may still be training.
    """
    engine = reference()
    if engine is not None and engine.trainer is threading.current_thread():
        _shut_down(reference, script)
