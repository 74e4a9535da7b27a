"""Carry out what the state machines of `ftkit launch` and `ftkit run` decide.

Each replica group of the command has one `NodeMachine`. Every turn of the loop passes them what has happened,
and applies their effects. No turn waits for etcd, for a health check or for a process that does not exit.
"""

from __future__ import annotations

import contextlib
import random
import signal
import socket
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from ftkit.cloud_notices import Notices
from ftkit.config import Settings
from ftkit.config.deadline import Deadline, limit_deadline, request_checkpoint
from ftkit.etcd.ports import free_port
from ftkit.keeper.status_pipe import Raised, Remark, TrainerStarted
from ftkit.launcher.directory import WorkingDirectory
from ftkit.launcher.guardian import Guardian
from ftkit.launcher.health import HealthCheck
from ftkit.launcher.leftovers import folder_prefix, warn_about_leftovers
from ftkit.launcher.links import FirstNode, OtherNode, Rendezvous
from ftkit.launcher.messages import Effect, Ended, NodeAction, NodeExit, Send
from ftkit.launcher.node import NodeMachine, NodePhase
from ftkit.launcher.outcome import ScriptStage, StartOutcome
from ftkit.launcher.output import Console
from ftkit.launcher.places import Places
from ftkit.launcher.processes import POLL_S, exited, stop_signals
from ftkit.launcher.rank_process import RankProcess
from ftkit.launcher.ranks import Ranks
from ftkit.launcher.records import Records, prove_death
from ftkit.launcher.restarts import NodeHost
from ftkit.launcher.slurm import ANSWER_S, SlurmJob
from ftkit.launcher.spec import LaunchSpec
from ftkit.launcher.status import StatusTracker
from ftkit.launcher.status_pipe import StatusReader
from ftkit.launcher.summary import LaunchSummary, has_failed_late
from ftkit.telemetry.event_log import Event
from transport.threads import start_daemon

_KEEPS_STATE = (
    "the other replicas cannot train without {}, and have no working checkpoint_dir for their state. They "
    "wait for quorum_timeout, so that you can start another replica with `ftkit run`. To give up that state, "
    "stop this command"
)


@dataclass(frozen=True)
class LaunchContext:
    """The resources that exist once per command, and outlive the restarts of its ranks."""

    settings: Settings
    folder: str
    """A temporary folder that only the current user can read."""
    guardian: Guardian
    pipe: StatusReader
    say: Callable[[str], None]
    """Prints one of the launcher's own messages."""


@contextlib.contextmanager
def launch_context(
    settings: Settings, env: Mapping[str, str], say: Callable[[str], None]
) -> Iterator[LaunchContext]:
    """Create the resources of one command. On exit, remove them and kill the processes that remain."""
    folder = tempfile.mkdtemp(prefix=folder_prefix())
    with Guardian(folder, env) as guardian, StatusReader(folder) as pipe:
        yield LaunchContext(settings, folder, guardian, pipe, say)


class Launcher:
    """The loop that runs the replica groups of a `LaunchSpec` until all of them have ended."""

    def __init__(
        self,
        context: LaunchContext,
        spec: LaunchSpec,
        env: Mapping[str, str],
        console: Console,
        rendezvous: Rendezvous | None = None,
        places: Places | None = None,
    ) -> None:
        """Prepare the run. A group with several nodes needs a `rendezvous`, and with spares `places`."""
        self._context = context
        self._spec = spec
        self._env = env
        self._directory = WorkingDirectory(env)
        self._rendezvous = rendezvous
        self._places = places
        self._groups = [Ranks(self._new_machine(name), spec, env, console) for name in spec.replica_ids()]
        self._status = StatusTracker(context.settings.job, spec.replica_ids(), time.monotonic())
        self._signals: list[signal.Signals] = []
        """The stop signals received so far. `_num_handled` counts the ones that have been handled."""
        self._num_handled = 0
        self._summary = LaunchSummary(context.settings.job, self._status, self._signals)
        self._records = Records(context.settings, context.say)
        self._links: FirstNode | OtherNode | None = None
        self._check: HealthCheck | None = None
        self._notices = Notices(spec.notices, context.say)
        self._slurm = SlurmJob(env if spec.is_scheduled else {}, time.monotonic())
        self._is_hurried = False
        """Whether a signal without a known deadline has arrived."""

    def _new_machine(self, name: str) -> NodeMachine:
        host = NodeHost(socket.gethostname(), uuid.uuid4().hex)
        return NodeMachine(
            self._spec,
            self._context.settings,
            name,
            host,
            time.monotonic(),
            uniform=random.random,
            new_port=self._new_port,
        )

    def _new_port(self) -> int:
        if self._rendezvous is not None:
            return free_port([self._rendezvous.own.port, self._rendezvous.admitted.port])
        return self._spec.port or free_port([group.machine.start.port for group in self._groups])

    def run(self) -> int:
        """Return the command's exit code. Call this on the main thread, as it installs signal handlers."""
        with stop_signals(self._signals, self._spec.signals), self._notices:
            try:
                while any(group.machine.phase is not NodePhase.OVER for group in self._groups):
                    self._turn()
            finally:
                self._clean_up()
            code, lines = self._summary.of_run() if self._spec.is_scheduled else self._summary.of_launch()
            self._say(*self._status.goodput(), *lines)
            return code

    def _turn(self) -> None:
        first = self._groups[0].machine  # A group with several nodes is the command's only group.
        if self._links is None:
            time.sleep(POLL_S)
        else:
            for node, message in self._links.poll(POLL_S):
                first.receive(node, message, time.monotonic())
        self._hear_signals()
        self._hear_notices()
        self._context.pipe.restore()
        if self._num_handled == len(self._signals):  # Otherwise that signal may explain an exit.
            self._reap()
        self._read_status()
        now = time.monotonic()
        for group in self._groups:
            self._observe(group, now)
            self._tick(group, now)
        self._end_futile_wait(now)
        self._keep_check()
        if self._places is not None:
            self._places.follow(first)
        if first.node == 0:  # The keeper runs on node 0, so the other nodes receive no status.
            self._say(*self._status.tick(now))
        self._context.guardian.check()

    # -- what has happened -------------------------------------------------------------------------

    def _hear_signals(self) -> None:
        may_be_slurm = (
            not self._num_handled and len(self._signals) == 1 and signal.SIGINT not in self._signals
        )
        if not (may_be_slurm and self._slurm.is_asking(time.monotonic())):
            while self._num_handled < len(self._signals):
                self._stop(self._signals[self._num_handled])

    def _hear_notices(self) -> None:
        now = time.monotonic()
        provider = self._notices.provider
        if self._notices.take_warning():
            self._say(f"{provider} will stop this machine for maintenance, so a checkpoint is requested")
            request_checkpoint(self._context.pipe.path, now)
        if (notice_s := self._notices.take()) is not None:
            self._say(f"{provider} takes this machine away in {notice_s:.0f} s")
            self._stop_groups(notice_s)
        # An early SIGTERM would kill a script that is saving its result.
        views = [group.machine.attempt.outcome.view for group in self._groups]
        trains = any(view.trained and view.stage is ScriptStage.IN_JOB for view in views)
        if trains and not self._signals and (notice_s := self._slurm.take_limit(now)) is not None:
            self._say(f"the Slurm job's time limit is near, so the ranks leave within {notice_s:.0f} s")
            self._stop_groups(notice_s)

    def _stop(self, number: signal.Signals) -> None:
        # Schedulers repeat SIGTERM and then send SIGKILL themselves, so there only Ctrl-C kills the ranks.
        at_once = self._num_handled > 0 and (number is signal.SIGINT or not self._spec.is_scheduled)
        self._num_handled += 1
        if at_once:
            self._say(f"{number.name} again: killing the ranks")
        elif self._spec.is_scheduled:
            self._say(f"received {number.name}")
        else:
            grace = f"replicas have {self._spec.grace_s:g} s to leave at a step boundary"
            self._say(f"{number.name}: {grace}; repeat the signal to kill them")
        if (notice_s := self._slurm.take_notice(time.monotonic())) is None:
            self._is_hurried = True
        else:
            self._say(f"the Slurm job ends soon, so the ranks leave within {notice_s:.0f} s")
        self._stop_groups(0.0 if number is signal.SIGINT else notice_s, at_once=at_once)

    def _stop_groups(self, notice_s: float | None, *, at_once: bool = False) -> None:
        self._tell_deadline(notice_s)
        for group in self._groups:
            group.machine.stop(time.monotonic(), at_once=at_once, notice_s=notice_s)

    def _tell_deadline(self, notice_s: float | None) -> None:
        """Tell the ranks how long they have. A signal's sender may not wait for a provider's deadline."""
        left_s = self._spec.grace_s if notice_s is None else min(notice_s, self._spec.grace_s)
        is_promised = notice_s is not None and not self._is_hurried
        limit_deadline(self._context.pipe.path, time.monotonic() + left_s, is_promised=is_promised)

    def _running(self) -> list[tuple[Ranks, int, RankProcess]]:
        return [(group, rank, one) for group in self._groups for rank, one in group.running.items()]

    def _reap(self) -> None:
        by_pid = {one.process.pid: one for _, _, one in self._running()}
        for pid in exited([*by_pid, self._check.process.pid if self._check else None]):
            if pid in by_pid:
                by_pid[pid].reap()
            else:
                self._end_check()
        for group, rank, one in self._running():
            if one.has_ended():
                self._rank_ended(group, rank)

    def _rank_ended(self, group: Ranks, rank: int) -> None:
        name = group.machine.name
        attempt = group.machine.attempt
        traceback = group.traceback(rank)
        self._read_status()
        one = group.running.pop(rank)
        status = one.process.wait()
        if one.is_wrapper:
            status = attempt.unwrap(rank, status, one.raised, self._status.view(name))
        if status and not attempt.outcome.status:
            self._summary.first_failure(name, status, traceback)
        attempt.rank_exited(rank, status, traceback, time.monotonic())
        self._status.ended(name, time.monotonic())

    def _read_status(self) -> None:
        for message in self._context.pipe.read():
            if isinstance(message, Raised | TrainerStarted):
                self._hear_rank(message)
            else:
                self._say(*self._status.receive(message, time.monotonic()))

    def _hear_rank(self, message: Raised | TrainerStarted) -> None:
        for group, rank, one in self._running():
            if isinstance(message, TrainerStarted):
                one.adopt(message.pid)
            elif message.pid == one.process.pid:  # A rank may survive its child's exception.
                group.machine.attempt.rank_raised(rank, message.code, time.monotonic())
            elif message.pid in one.announced:
                one.raised = message.code

    def _observe(self, group: Ranks, now: float) -> None:
        machine = group.machine
        if machine.phase is NodePhase.RUNNING and machine.node == 0:
            machine.attempt.hear_keeper(self._status.view(machine.name), now)
        machine.attempt.see_suspended([r for r, one in group.running.items() if one.is_suspended], now)

    def _end_futile_wait(self, now: float) -> None:
        """End a job that waits for a group which this command has given up, unless that loses its state."""
        is_whole_job = (self._context.settings.expected_replicas or 0) <= len(self._groups)
        if not is_whole_job or (name := self._summary.missed()) is None:
            return
        # Groups that are too few save by themselves. They stay until that has worked.
        unsaved = self._summary.unsaved()
        if not all(map(self._status.can_save, unsaved)):
            self._say(*self._status.receive(Remark(_KEEPS_STATE.format(name)), now))
        elif not unsaved:
            self._say(f"the other replicas cannot train without {name}, so they leave")
            self._summary.exits[name] = replace(self._summary.exits[name], ends_host=True)
            self._stop_groups(None)

    def _checking(self) -> list[NodeMachine]:
        return [group.machine for group in self._groups if group.machine.phase is NodePhase.CHECKING]

    def _keep_check(self) -> None:
        """Run one health check for all groups that wait for one."""
        if not self._checking():
            self._end_check()
        elif self._check is None and self._spec.health_check is not None:
            self._directory.enter()
            self._check = HealthCheck(self._spec.health_check, self._env, self._context.folder)

    def _end_check(self) -> None:
        if self._check is not None:
            self._say(*self._check.end())
            status = self._check.process.returncode
            # A failure is one fault, and the first machine ends the others.
            for machine in self._checking()[: 1 if status else None]:
                machine.checked(status)
            self._check = None

    # -- what the machines have decided ------------------------------------------------------------

    def _tick(self, group: Ranks, now: float) -> None:
        for effect in (*group.machine.tick(now), *group.keep_standbys()):
            self._apply(group, effect, now)

    def _apply(self, group: Ranks, effect: Effect, now: float) -> None:
        machine = group.machine
        match effect:
            case str():
                self._say(f"{machine.name}: {effect}")
            case NodeAction.CONNECT if self._rendezvous is not None:
                self._links = self._rendezvous.open(machine.node, machine.first_host, machine.hello)
            case NodeAction.DISCONNECT if self._links is not None:
                self._links.close()
                self._links = None
            case Send() if self._links is not None:
                self._links.send(*effect)
            case NodeAction.SPAWN:
                if self._spec.binds_to_links and self._links is not None:
                    group.bind_to(self._links.address)
                self._directory.enter()
                Deadline(
                    usual_s=self._notices.usual_s,
                    answer_s=ANSWER_S if self._slurm.can_ask else 0.0,
                    saves_at=self._slurm.saves_at,
                ).write(self._context.pipe.path)
                self._status.started(machine.name, now)
                self._say(*(f"{machine.name}: {text}" for text in group.spawn(now)))
                warn_about_leftovers(self._context.say)
            case NodeAction.TERMINATE | NodeAction.KILL:
                if machine.attempt.outcome.stopped:  # The notice may be another node's.
                    self._tell_deadline(machine.attempt.outcome.notice_s)
                self._signal(group, effect)
            case Event():
                self._records.log(effect, machine.history.directory)
            case Ended():
                self._start_ended(machine, effect.outcome)
            case NodeExit():
                self._exit(machine.name, effect, now)

    def _signal(self, group: Ranks, action: NodeAction) -> None:
        forwarded = next((number for number in self._signals if number in self._spec.signals), None)
        for process in group.running.values():
            if action is NodeAction.KILL:
                process.kill()
            else:
                process.terminate(forwarded)

    def _start_ended(self, machine: NodeMachine, outcome: StartOutcome) -> None:
        if machine.node == 0 and outcome.view.finished and not outcome.status:
            self._records.confirm_end(outcome.view.incarnation)
        if self._spec.nodes == 1:  # A restart or another group of this command may still save the result.
            self._summary.start_ended(machine.name, outcome)
        elif machine.node == 0 and has_failed_late(outcome):
            self._records.late_failure(machine.name, outcome)
        elif outcome.view.incarnation and machine.exit is None and not self._context.settings.embedded:
            # This node's ranks are reaped, so that start cannot commit any more (I3).
            start_daemon("ftkit-proof", prove_death, self._context.settings, outcome.view.incarnation)

    def _exit(self, name: str, end: NodeExit, now: float) -> None:
        self._summary.exits[name] = end
        if len(self._groups) > 1 or not self._spec.is_scheduled:
            self._say(f"{name}: {end.why}")
        if self._places is not None and not end.is_replaced:
            self._places.end(end)
        if end.ends_host:
            for group in self._groups:
                group.machine.stop(now)
                self._tick(group, now)

    def _clean_up(self) -> None:
        """Kill all remaining processes, regardless of how the loop has ended."""
        if self._places is not None:
            self._places.close()
        for group in self._groups:
            group.kill()
        if killed := self._context.guardian.end():
            self._say(f"killed {killed} processes that the replicas had left behind")
        for group in self._groups:
            group.flush()
        self._read_status()
        if late := self._summary.late_failure:
            self._records.late_failure(*late)
        self._records.close()

    def _say(self, *texts: str) -> None:
        for text in texts:
            self._context.say(text)
