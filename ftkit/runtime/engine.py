"""Implement `ftkit.Manager` for one rank, by creating and connecting the parts of the runtime.

Only `Manager` sees the `Engine`. Other code uses `ftkit.runtime.interfaces`. Nothing here is public API.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import weakref
from contextlib import ExitStack, suppress
from functools import partial
from types import FrameType

import torch

from ftkit.config import Settings, launch_pipe
from ftkit.config.addresses import Address
from ftkit.config.settings import given
from ftkit.core.declaration import Declaration
from ftkit.core.exits import Failure, Kind
from ftkit.core.failures import describe_debt
from ftkit.core.model import FRESH, QuorumMember
from ftkit.core.role import Role
from ftkit.core.script import Exit, Script
from ftkit.errors import (
    FINAL_EXIT,
    Aborted,
    AlreadyFinished,
    ConfigError,
    FailedAfterTraining,
    FtkitError,
    KeeperError,
    Left,
    Overtaken,
)
from ftkit.groups.base import ProcessGroup
from ftkit.groups.gloo import ProcessGroupGloo
from ftkit.process.changes import in_this_process, undo_later
from ftkit.process.exit_code import (
    before_thread_pools_close,
    describe_error,
    describe_exit,
    exit_failure,
    failed_exit,
    has_crashed,
    has_run_to_its_end,
    replace_exit_code,
    running_script,
    stack,
)
from ftkit.process.sigterm import install_sigterm
from ftkit.runtime.activity.compilation import Compilations
from ftkit.runtime.activity.progress import ProgressReporter
from ftkit.runtime.activity.stuck import may_wait
from ftkit.runtime.address_monitor import AddressMonitor
from ftkit.runtime.bootstrap import Bootstrap
from ftkit.runtime.checkpoints.checkpointer import create_checkpointer
from ftkit.runtime.checkpoints.contents import Reason
from ftkit.runtime.checkpoints.loop_watch import LoopWatch
from ftkit.runtime.checkpoints.membership import Attendance
from ftkit.runtime.checkpoints.ownership import Ownership
from ftkit.runtime.checkpoints.resume_check import ResumeCheck
from ftkit.runtime.checks.batch_check import BatchCheck
from ftkit.runtime.checks.collective_check import CollectiveCheck
from ftkit.runtime.checks.final_check import PATIENCE_S, FinalCheck
from ftkit.runtime.checks.frozen_sums import FrozenSums
from ftkit.runtime.checks.gradient_check import GradientCheck
from ftkit.runtime.checks.hyperparameter_check import HyperparameterCheck
from ftkit.runtime.checks.library_check import LibraryCheck
from ftkit.runtime.checks.rank_check import RankCheck
from ftkit.runtime.checks.restore_check import RestoreCheck
from ftkit.runtime.checks.scheduler_check import SchedulerCheck
from ftkit.runtime.checks.world_size_check import WorldSizeCheck
from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.drivers.peers import Peers, refuse_shared
from ftkit.runtime.features.arbiter import Arbiter
from ftkit.runtime.features.meter import Meter
from ftkit.runtime.features.random_streams import RandomStreams
from ftkit.runtime.features.retuning import Retuning
from ftkit.runtime.features.trained_weights import TrainedWeights
from ftkit.runtime.features.unused_gradients import UnusedGradients
from ftkit.runtime.features.update_draws import UpdateDraws
from ftkit.runtime.final_state import FinalState
from ftkit.runtime.gpu_claim import claim_gpu
from ftkit.runtime.interfaces.adapters import AdapterInterface
from ftkit.runtime.interfaces.loaders import LoaderInterface
from ftkit.runtime.interfaces.wrappers import WrapperInterface
from ftkit.runtime.joining.copy_ahead import CopyAhead
from ftkit.runtime.joining.copy_source import CopySource
from ftkit.runtime.joining.rehearsal import Rehearsal
from ftkit.runtime.joining.stream import MomentStream
from ftkit.runtime.notice import Notice
from ftkit.runtime.plan import StoredPlan
from ftkit.runtime.quorum.comparison import Comparer
from ftkit.runtime.quorum.connections import Connections
from ftkit.runtime.quorum.copies import Copies
from ftkit.runtime.quorum.healing import Healer
from ftkit.runtime.quorum.mailbox import Mailbox
from ftkit.runtime.quorum.quorums import Quorums
from ftkit.runtime.reporting import start_reporting
from ftkit.runtime.shared_signals import SharedSignals
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.untrained import mark_untrained
from ftkit.runtime.step.standing import Standing
from ftkit.runtime.step.survivors import Survivors
from ftkit.runtime.step.training_step import TrainingStep
from ftkit.runtime.step.watchdog import Watchdog
from ftkit.runtime.step.writer import Writer
from ftkit.runtime.succession import Succession
from ftkit.runtime.telemetry import Timeline
from ftkit.runtime.validation import ValidationSave
from ftkit.runtime.warm_up import warm_up
from transport import DistributedTransport, HTTPTransport, Transport

logger = logging.getLogger(__name__)

_LEFT_ALONE = (
    "the script has left its loop while this replica was joining, although the job has not finished. Restart "
    "this replica. To stop early, break only if optimizer.committed is true"
)


class Engine:
    """Creates the parts of one rank's runtime, joins the job, and shuts everything down."""

    def __init__(
        self,
        settings: Settings,
        pg: ProcessGroup | None,
        transport: Transport | None,
        user_data: dict[str, str],
        declaration: Declaration | None = None,
    ) -> None:
        """Start the keeper. The first step joins the job."""
        self.settings = settings
        self._declaration = declaration
        self.state = StateRegistry(lambda: settings.planned_replicas == 1 >= self.step.num_replicas())
        self.trainer = threading.current_thread()
        """The training thread, which is the thread that made this rank join the job."""
        self._chooses_group = pg is None
        self.timeline = Timeline()
        self.replaces_device_group = False
        """Whether LocalSGD and DiLoCo may replace the process group with a gloo group.

        They need a process group that can send CPU tensors. If the current group cannot and this attribute is
        False, they raise an error.
        """
        self._creators = {frame.f_code for frame in stack()}
        self.callers: list[FrameType] = []
        """The frames that have created the manager and were still running when it joined the job.

        They last as long as the training, so keeping them holds no memory that the script has released.
        """
        self._gpu: torch.device | None = None
        self._pid = os.getpid()
        self.opened = ExitStack()
        with ExitStack() as failure:  # If creating a component fails, this closes the others.
            failure.push(self.opened)
            self._open(pg, transport, user_data)
            failure.pop_all()
        atexit.register(in_this_process(_shut_down), weakref.ref(self), running_script())
        if self.checkpoints is not None:
            before_thread_pools_close(_shut_down_early, weakref.ref(self), running_script())

    def handle_sigterm(self) -> None:
        """Leave the job between two steps after SIGTERM or SIGHUP, as late as a known deadline allows."""
        notice = Notice(self.step, self.checkpoints)
        self.step.quorums.features.add(notice)

        def save() -> None:
            if self.checkpoints is not None:
                self.checkpoints.schedule.requested = True

        def trains() -> bool:
            return self.driver.joined and not (
                self.driver.closed or self.mailbox.gone or self.script.exit is Exit.COMPLETED
            )

        shared = SharedSignals(notice.leave, save, trains)
        shared.install(self.opened)
        self.step.quorums.features.add(shared)
        install_sigterm(notice.hear, self.opened)

    def _open(self, pg: ProcessGroup | None, transport: Transport | None, user_data: dict[str, str]) -> None:
        """Create the components in the order of their dependencies."""
        settings = self.settings
        opened = self.opened
        start_reporting(settings, self.timeline, partial(_position, weakref.ref(self)), opened)
        self.mailbox = Mailbox()
        address = Address(settings.bind, settings.advertise)
        settings.address_rule.find(address)  # It raises ConfigError if this host has no such address.
        is_ours = transport is None
        transport = transport or self._default_transport()
        opened.callback(transport.close)
        if isinstance(transport, HTTPTransport):  # The script may have given it the job's token.
            transport.hides_token = True
        self.bootstrap = Bootstrap(
            settings,
            self.mailbox,
            self.state,
            transport_address=transport.address,
            user_data=user_data,
            declaration=self._declaration,
            hear=lambda message: self.step.hear(message),
        )
        opened.callback(self.bootstrap.close)
        self.bootstrap.keeper.judge_hangs(lambda stacks: may_wait(stacks, self.trainer, self._gpu))
        self.connections = Connections(settings, pg or self.default_group(), lambda: self.state.boxes)
        opened.callback(self.connections.close)
        progress = ProgressReporter()
        undo_later(opened, progress.close)
        self._healer = Healer(transport, self.state, self.connections, settings, progress.transfer)
        quorums = Quorums(
            settings,
            keeper=self.bootstrap.keeper,
            mailbox=self.mailbox,
            connections=self.connections,
            healer=self._healer,
            comparer=Comparer(
                self.state, self.connections, settings, self._healer.spread, lambda: self.watch.place()
            ),
            progress=progress,
            timeline=self.timeline,
        )
        self.step = TrainingStep(quorums, self.bootstrap.planned_replicas)
        opened.callback(self.step.stop)
        self.bootstrap.start()
        self.script = Script()
        """Where the script is in its loops. The runtime only reads this."""
        self.watch = LoopWatch(self.script, self.step.passes, self.state.rewind)
        ownership = Ownership(settings, lambda: self.bootstrap.experiment)
        self.checkpoints = create_checkpointer(
            quorums, self.state, self.watch, self.bootstrap.training, ownership, lambda: self.plan.to_keep
        )
        """The checkpoints in `checkpoint_dir`, or None if that setting is not given."""
        if self.checkpoints is not None:
            opened.callback(self.checkpoints.close)
        membership = Attendance(quorums) if self.checkpoints is None else self.checkpoints.membership
        self.state.register("ftkit", self.step.load_entries, self.step.save_entries)
        self._copies = Copies(settings, self.state, self.connections, self._connect_group)
        self.random_streams = RandomStreams(self.state, quorums.rank, settings.group_rank)
        self._serving: tuple[CopySource, MomentStream] | None = None
        if (live := self._healer.live) is not None:
            source = CopySource(live, self.state, quorums, lambda: self.script.num_loops_left)
            stream = MomentStream(live.transport, self.state, self.step)
            self._serving = source, stream
            live.transport.answerers += stream.answer, source.answer
        streamed_bytes = int if self._serving is None else self._serving[1].nbytes
        self.copy_ahead = CopyAhead(quorums, self.state, self.checkpoints, streamed_bytes)
        self.rehearsal = Rehearsal(self.step, self.copy_ahead)
        self.standing = Standing(self.step)
        self.writer = Writer(self.step, self.standing)
        self.survivors = Survivors(
            self.step, lambda: self.watch.is_tail_repeated(has_finished=self.driver.has_finished)
        )
        self.driver: StepDriver = StepDriver(
            self.step,
            self.survivors,
            self.standing,
            self.writer,
            self.rehearsal,
            self.state,
            self.watch,
            self._enter_job,
            opened,
        )
        parts = self.driver, self.step, self.state, self._copies
        self.loaders = LoaderInterface(*parts, opened)
        self.wrappers = WrapperInterface(*parts, self.standing, self.loaders.data_has_ended)
        self._weights = TrainedWeights(self.state, self.step.rank, watches_all=self.checkpoints is not None)
        self.adapters = AdapterInterface(*parts, self.standing, self.writer, self._weights)
        self.succession = Succession(
            self.driver,
            self.step,
            self.standing,
            self.writer,
            self.script,
            membership,
            lambda: self.bootstrap.group_store,
        )
        self._add_features()
        opened.callback(Watchdog(self.step).close)
        opened.callback(self.step.stop)  # It runs first, while the watchdog can still unblock it.
        if not settings.alone:
            move = partial(self._move, transport, is_ours=is_ours)
            monitor = AddressMonitor(
                settings.address_rule, address, waits=lambda: quorums.rank.quorum is None, move=move
            )
            opened.callback(monitor.close)

    def _add_features(self) -> None:
        """Add ftkit's own features to the step, in the order in which they are called."""
        features = self.step.quorums.features
        step = self.step
        num_ranks = self.settings.group_world_size
        self.plan = StoredPlan(step.quorums, step.passes.planned, self.bootstrap.job_size)
        features.add(self.copy_ahead, self.rehearsal, self.plan)
        self._batch_check = BatchCheck(
            step, self.state.models, lambda: self.standing.place()[0], self.loaders.has_loader
        )
        self._compilations = Compilations(step.rank)
        self.meter = Meter(step.quorums, step.fraction, step.leave, step.passes)
        self.world_size_check = WorldSizeCheck(
            step.refusals, lambda: [frame.f_code.co_filename for frame in self.callers]
        )
        if self.settings.alone:
            features.add_idle(self._batch_check)
        else:
            features.add(self._batch_check, LibraryCheck(step, self.loaders.has_loader, self.state.models))
            features.add(CollectiveCheck(step, self.state, self.script, self.opened), self.world_size_check)
        features.add(
            Arbiter(step.rank),
            GradientCheck(step, self.meter),
            self.meter,
            self._compilations,
            UnusedGradients(step.passes, step.refusals, num_ranks),
        )
        if self.checkpoints is not None or not self.settings.alone:
            features.add(Retuning(self.state.tuning), RestoreCheck(self.state, step.rank))
            features.add(
                SchedulerCheck(self.state, step.rank, self.script, step.refusals.add_for_resume, self.opened)
            )
        if self.settings.digest_every:
            features.add(
                HyperparameterCheck(self.state, step.num_replicas),
                FrozenSums(self.state, step),
                FinalCheck(step.quorums, self.state, self._weights, step.refusals.add),
            )
        features.add(self.random_streams, UpdateDraws(self.state, step))
        if self.checkpoints is not None or (self.settings.digest_every and not self.settings.alone):
            features.add(self._weights)
        if self._serving is not None:
            source, stream = self._serving
            features.add(source)
            features.add(stream, after=self.rehearsal)  # It ends a stream before others use the state.
            self.opened.callback(stream.end)
        if self.checkpoints is not None:
            self.checkpoints.contents.own = self.random_streams
            features.add(ResumeCheck(self.state, step, self.checkpoints))
            saver = ValidationSave(
                self.adapters,
                step,
                self.state,
                self.checkpoints,
                self.random_streams,
                self._weights,
                lambda: self.bootstrap.group_store,
            )
            features.add(*filter(None, [self.checkpoints.snapshots]), self.checkpoints, saver)
            features.add(self.checkpoints.contents.ownership)
            self.opened.callback(saver.stop)
        if num_ranks > 1 and self.settings.replicated_ranks is None:
            features.add(RankCheck(num_ranks, self._unsharded_weights, step.refusals.add))
        self._final_state = FinalState(step, self.state, self.writer, self.checkpoints, self._weights)
        features.add(self._final_state)

    def _unsharded_weights(self) -> list[torch.Tensor]:
        is_pipeline = any(replica.pipeline is not None for replica in self.step.passes.replicas)
        return [] if is_pipeline or self._copies.number > 1 else self.state.unsharded_weights()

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
        if self.step.communicates():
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
            same_host=self.settings.same_host,
            min_rate=self.settings.heal_rate_floor * 1e6,
        )

    def keep_group(self) -> None:
        """Keep the default gloo process group, even if the gradients are on a GPU."""
        self._chooses_group = False

    def _choose_group(self) -> None:
        """Use NCCL for gradients on a GPU, unless the script has passed a process group."""
        gpu = self.state.gpu() if self._chooses_group else None
        if gpu is not None:
            from ftkit.groups.nccl import ProcessGroupNCCL  # Machines without a GPU skip this import.

            before = self.connections.data
            self.connections.data = ProcessGroupNCCL(timeout_s=self.settings.collective_timeout, device=gpu)
            before.close()
        device = getattr(self.connections.data, "device", None)
        if isinstance(device, torch.device) and device.type == "cuda" and not self.settings.alone:
            uuid = str(torch.cuda.get_device_properties(device).uuid)
            self.opened.enter_context(claim_gpu(uuid, self.settings))

    def _job_token(self) -> str:
        """Return the secret token that the job's replicas share for state transfers.

        The token is empty until this replica has joined. It changes if an embedded etcd is replaced.
        """
        welcome = self.mailbox.welcome
        return "" if welcome is None else welcome.job_token

    def save_checkpoint(self, *, wait: bool) -> bool:
        """Write a checkpoint now if `wait` is set and no step is running. Otherwise schedule one.

        A scheduled checkpoint is written after the next step. Return whether the state is in storage now.
        """
        if self.checkpoints is None:
            raise ConfigError(
                "save_checkpoint() needs a directory: pass checkpoint_dir to the Manager, set "
                "FTKIT_CHECKPOINT_DIR, or use `ftkit launch --checkpoint-dir`"
            )
        driver = self.driver
        if self.step.rank.role is Role.REHEARSING:
            return False
        if not (driver.is_local or driver.in_commit_hooks):
            driver.finish_update()
            is_within = not self.step.rank.loop.is_at_top or self.state.postpones_save()
            is_between_steps = not (self.step.started or self.step.committing or is_within)
            if wait and is_between_steps and driver.joined and not driver.closed:
                return self.checkpoints.save(Reason.REQUESTED)
        self.checkpoints.schedule.requested = True
        return False

    def save_after_epoch(self) -> None:
        """Replace a checkpoint that the script has requested before the last lines of its epoch."""
        if self.checkpoints is not None and not (
            self.driver.closed or self.driver.is_local or self.step.started
        ):
            self.driver.finish_step()
            self.checkpoints.save(Reason.PERIODIC)

    def load_again(self) -> None:
        """Get the state once more from a peer or a checkpoint, because repeated code has spoiled it."""
        self.step.rank.begin_heal()  # I5
        if self.checkpoints is not None and self.checkpoints.replace_partial_copy():
            self.step.rank.resume(FRESH)
        self.step.quorums.fail(Aborted("repeated code has changed more of the state than ftkit can undo"))

    def end_loop(self) -> None:
        """Secure the final state before the code after the loop runs, which may fail or change the model."""
        self._final_state.note_end_of_loop()
        if self.checkpoints is not None and not (self.driver.closed or self.step.started):
            self.driver.finish_step()
            self.checkpoints.save(Reason.FINAL)

    def _enter_job(self) -> None:
        """Register this rank with the job, now that the script has declared its state."""
        quorums = self.step.quorums
        self.callers = [frame for frame in stack() if frame.f_code in self._creators]
        self.opened.callback(self.callers.clear)
        self._copies.settle()
        if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            self._gpu = self.state.gpu() or torch.device("cuda", torch.cuda.current_device())
        if not self.driver.is_local:
            self.trainer = threading.current_thread()
            self._choose_group()
        self.connections.pool.start(warm_up, "ftkit-warm-up").wait()
        try:
            welcome = self.bootstrap.join(lambda: bool(self.step.signalled))
        except Overtaken:
            has_result = self.checkpoints is not None and self.checkpoints.load_result()
            if (step := self.mailbox.owed_step) is not None:
                if not has_result:
                    raise FailedAfterTraining(describe_debt(step, self.settings.replica_id)) from None
                quorums.rank.repeat_end()
            if not has_result:
                for model in self.state.models():
                    mark_untrained(model)
            raise
        self.step.passes.planned.size_quorums()
        quorums.progress.open(welcome.progress_file, self.settings.group_rank)
        self._compilations.mark(quorums.progress, quorums.timer, self.opened)
        if self.checkpoints is not None and not self.settings.alone:
            self.checkpoints.joiner.run(lambda: bool(self.step.signalled) or self.driver.closed)
        if self._copies.differ and self.settings.init_sync:
            self._healer.spread(0)

    def _connect_group(self) -> None:
        self.connections.connect_group(self.bootstrap.group_store)

    def train_locally(self, dealer: object = None) -> Peers:
        """Switch to LocalSGD or DiLoCo, which do all communication on a background thread.

        Both classes call this method before the first step.
        """
        passed = self.connections.data
        if self.replaces_device_group and not passed.takes_host_tensors:
            logger.info(
                "LocalSGD and DiLoCo average CPU tensors, so they use gloo instead of %s",
                type(passed).__name__,
            )
            self.connections.data = self.default_group()
            passed.close()
        if self.driver.joined or self.driver.is_local:
            raise FtkitError(
                "this manager has already joined the job or is used by another LocalSGD or DiLoCo; "
                "create a new Manager for each LocalSGD or DiLoCo, and do not start a step with it first"
            )
        refuse_shared(*(name for name in self.state.names if name not in ("ftkit", "user")))
        if not self.connections.data.takes_host_tensors:
            raise ConfigError(
                f"LocalSGD and DiLoCo average in host memory, which {type(self.connections.data).__name__} "
                "cannot send: omit `pg`, so that the manager creates a gloo group"
            )
        self.driver.train_locally(dealer)
        peers = Peers(self.step, self.state, self.driver, self.meter, self.checkpoints)
        self.step.quorums.features.add(peers)
        self._healer.live = None
        return peers

    def shutdown(self) -> None:
        """Leave the job gracefully, and record whether training has finished."""
        if os.getpid() != self._pid:  # A forked child that exits passes the end of `with manager:` too.
            return
        error = sys.exc_info()[1]
        if isinstance(error, SystemExit) and not (error.code or isinstance(error, Left | AlreadyFinished)):
            ended = self.exits_at_end()
        else:
            ended = error is None or self.has_reached_end(error)
        if ended:
            self.confirm_end()
        if ended and self.driver.joined and not self.driver.closed:
            self.bootstrap.training.end()
        elif self.driver.joined and not self.driver.closed:
            self.bootstrap.training.end_with(error)
        self.leave(ended=ended)

    def confirm_end(self) -> None:
        """Join if the script has left its loop in a rehearsal, so that it does not keep an outdated model.

        Raises:
            AlreadyFinished: the job has finished meanwhile.
            FtkitError: only this replica has broken out of `epochs` or `steps`, so it must be restarted.
        """
        try:
            self.driver.refuse_failed_end()
            if self.step.rank.role is Role.REHEARSING:
                self.step.vote()  # In a rehearsal, this only ends the step.
                self.driver.join(may_rehearse=False)
            quorum = self.step.quorums.quorum
            goes_on = quorum is not None and quorum.finished_at is None and self.step.communicates()
            if goes_on and self.script.exit is Exit.ALONE and not self.driver.closed:
                raise FtkitError(_LEFT_ALONE)
        except BaseException:
            self.leave(ended=False)
            raise

    def has_reached_end(self, error: BaseException | None) -> bool:
        """Return whether the exception `error` means that training has ended normally.

        This is True if the script merely tried to run another step after the job had finished.
        """
        return isinstance(error, AlreadyFinished) and self.step.rank.holds_result

    def exits_at_end(self, *, is_seen: bool = True) -> bool:
        """Return whether the script's `sys.exit()` call means that training is complete.

        That is assumed only if all data loaders are exhausted, or if `epochs` or `steps` has ended.
        Without `is_seen`, the script may also have reached its last line, as under `python -c`.
        """
        if self.loaders.data_has_ended() or self.script.exit is Exit.COMPLETED:
            return True
        is_own_exit = not (self.step.rank.leaving or self.mailbox.fatal or self.mailbox.gone)
        if self.writer.saves and is_own_exit and not self.driver.closed:  # `Left` is a SystemExit too.
            logger.warning(
                "the script has %s, so it is not known whether training has finished. A replica that "
                "restarts now would %s. Call manager.shutdown() before exiting",
                "called sys.exit()" if is_seen else "ended with an open manager",
                "train from the start" if self.checkpoints is None else "resume from the newest checkpoint",
            )
        return False

    def leave(self, *, ended: bool) -> None:
        """Leave the job, close the connections and stop the background threads.

        `ended` means that the script has reached the end of its training.
        """
        if self.driver.closed:
            return
        ended = ended and not self.driver.keeps_failing
        is_resumed = self.checkpoints is not None and self.checkpoints.resumed is not None
        if ended and is_resumed and self.loaders.data_has_ended():
            self.writer.choose()  # No step was left, so no vote has chosen who records the end.
        if ended:
            self.succession.take_over_end()
        finished = ended and self.writer.records_end()
        reached_end = self._forbids_new_start(ended=ended)
        writer = self.succession.writer_at_end()
        if writer is not None:
            # Local replicas may train for different times, so only the first of the last round knows the end.
            finished = finished and (self.writer.saves or not self.driver.is_local)
            self.writer.resign()
        where = " while rehearsing its first step" if self.step.rank.role is Role.REHEARSING else ""
        self.rehearsal.end()
        self.driver.close(ended=ended)
        try:
            self.driver.finish_step(sys.exc_info()[1])  # The script's own update may have failed.
            if self.driver.joined and self.mailbox.fatal is None and not self.mailbox.gone:
                self.step.close(PATIENCE_S if ended and self.settings.digest_every else 0.0)
                if ended or not has_crashed():
                    self._before_exit(ended=ended)
                if writer is not None and ended and self._stays():
                    finished |= self._final_state.keep_for(writer)
                failure = Failure(Kind.LEFT) if ended else exit_failure(self.settings.group_rank)
                how = "left" if failure.kind is Kind.LEFT else describe_exit() + where
                if failure.error:
                    self.step.quorums.log_event("error", describe_error())
                self.step.quorums.departure.say_goodbye(
                    how=how,
                    failure=failure,
                    finished=finished,
                    reached_end=reached_end,
                    owed_by=writer or self._own_debt(),
                )
        finally:
            self._batch_check.stop()
            for replica in self.step.passes.replicas:  # The script may keep training without this manager.
                replica.remove()
            self.opened.close()
        if ended:
            self.step.refusals.check_end()

    def _stays(self) -> bool:
        """Return whether this peer waits for the writer. Only a launcher promises a restart."""
        is_current = self.writer.committed or self.script.exit is Exit.COMPLETED
        is_member = not (self.driver.is_local or self.step.started or self.standing.is_left_out())
        return is_current and is_member and bool(launch_pipe()[0])

    def _own_debt(self) -> QuorumMember | None:
        """Return this start of the replica if its launcher will tell the job how the script has exited."""
        settings = self.settings
        quorum = self.step.quorums.quorum
        pipe, name = launch_pipe()
        # A launcher knows only the job and the etcd that it has passed to the script.
        is_its_job = all(
            given(one, {one: getattr(settings, one)}) == given(one, {}) for one in ("job", "etcd")
        )
        is_watched = bool(pipe) and name == settings.replica_id and is_its_job
        return quorum.entry(name) if quorum is not None and is_watched else None

    def _forbids_new_start(self, *, ended: bool) -> bool:
        """Return whether a replica that restarts without a state must exit, should the writer fail."""
        is_complete = self.script.exit is Exit.COMPLETED or self.loaders.data_has_ended()
        if self.checkpoints is not None:  # The writer resumes at the end, unless it needs its peers.
            return ended and is_complete and self.step.rank.min_replicas > 1
        is_over = is_complete or (self.script.exit is Exit.STOPPED and not self.step.signalled)
        return self.writer.has_trained and (ended or (is_over and has_crashed()))

    def _before_exit(self, *, ended: bool) -> None:
        """Let the features act before an orderly exit, for example to write a checkpoint."""
        if self.checkpoints is not None and not ended:  # The peers must not wait for this replica meanwhile.
            self.step.quorums.leave("the script has exited", asked=bool(self.step.signalled))
            self.step.abort(0, f"{self.settings.replica_id} leaves")
        for feature in self.step.quorums.features:
            feature.before_exit(ended=ended)


def _position(reference: weakref.ref[Engine]) -> tuple[int | None, int | None]:
    """Return an engine's quorum id and step, for logs."""
    engine = reference()
    if engine is None or not hasattr(engine, "driver"):
        return None, None
    return engine.standing.quorum_id, engine.driver.current_step()


def _shut_down(reference: weakref.ref[Engine], script: FrameType | None) -> None:
    """Leave the job gracefully when a script exits without calling `shutdown`."""
    engine = reference()
    if engine is None:
        return
    ended = has_run_to_its_end(script)
    if ended is None and not engine.loaders.data_has_ended() and (failure := failed_exit(engine.callers)):
        try:
            raise failure
        except SystemExit:  # The engine now sees what a `with` block would show it.
            engine.leave(ended=False)
    elif ended is None:
        ended = engine.exits_at_end(is_seen=script is not None)
        if engine.checkpoints is not None and not engine.step.rank.leaving:
            engine.checkpoints.contents.is_exit_unknown = True
    try:
        if ended and (engine.script.exit is Exit.ALONE or engine.driver.keeps_failing):
            with suppress(AlreadyFinished, Left):
                engine.confirm_end()
    except FtkitError as error:
        logger.error("%s", error)
        sys.stdout.flush()
        os._exit(1)  # An exit handler has no other way to change the exit code.
    try:
        engine.leave(ended=bool(ended))
    except ConfigError as error:
        logger.error("%s", error)
        replace_exit_code(FINAL_EXIT)


def _shut_down_early(reference: weakref.ref[Engine], script: FrameType | None) -> None:
    """Run `_shut_down` early at exit, before Python waits for the remaining threads.

    Do nothing if training runs on another thread, because that thread may still be training.
    """
    engine = reference()
    if engine is not None and engine.trainer is threading.current_thread():
        _shut_down(reference, script)
