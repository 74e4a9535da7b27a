"""Start, watch and restart the replica groups of `ftkit launch`, until all of them have exited.

The state machine in the module `group` decides when to start and stop the ranks. One thread per rank forwards
that rank's output.
"""

from __future__ import annotations

import random
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ftkit.config import LAUNCH_NEWS
from ftkit.config.run import LAUNCH_TIME
from ftkit.errors import FINAL_EXIT
from ftkit.etcd.ports import free_port
from ftkit.launcher.group import Action, Effect, GroupMachine, Phase
from ftkit.launcher.guardian import Guardian
from ftkit.launcher.output import Console, forward_output
from ftkit.launcher.processes import NOT_STARTED, POLL_S, exited, kill, start_rank, stop_signals, terminate
from ftkit.launcher.spec import LaunchSpec, rank_environment
from ftkit.launcher.standby import Standbys
from ftkit.launcher.status import StatusTracker
from ftkit.launcher.status_pipe import StatusReader

_LAST_OUTPUT_S = 0.05
"""How many seconds to wait for the last output of a rank before reporting its exit.

The launcher cannot simply wait until the output pipe closes. The rank's helper process (keeper) may hold the
pipe open for longer.
"""


@dataclass(frozen=True, slots=True)
class _Rank:
    """One running training process."""

    group: GroupMachine
    number: int
    process: subprocess.Popen[str]


class Supervisor:
    """The loop that starts the groups of a `LaunchSpec`, restarts them as specified and stops them."""

    def __init__(
        self,
        spec: LaunchSpec,
        *,
        env: Mapping[str, str],
        job: str,
        pipe: StatusReader,
        console: Console,
        notices: Console,
        guardian: Guardian,
    ) -> None:
        self._spec = spec
        self._env = {**env, LAUNCH_TIME: str(time.time()), LAUNCH_NEWS: pipe.path}
        self._pipe = pipe
        self._console = console
        self._notices = notices
        self._guardian = guardian
        self._signals: list[signal.Signals] = []
        """The stop signals received so far. `_num_handled` counts the ones that have been handled."""
        self._num_handled = 0
        now = time.monotonic()
        self._status = StatusTracker(job, spec.replica_ids(), now)
        self._groups = [
            GroupMachine(spec, index, uniform=random.random, now=now) for index in range(spec.num_groups)
        ]
        self._standbys = {group: Standbys(spec) for group in self._groups}
        self._failed: list[GroupMachine] = []
        self._failed_after: tuple[str, int] | None = None
        """The name and exit code of a group whose script failed after it had finished training."""
        self._trained_well = False
        """Whether the script of any group has trained and then exited successfully."""
        self._ports: dict[int, int] = {}
        """The rendezvous port of each group."""
        self._ranks: dict[int, _Rank] = {}
        """The running ranks by process id."""
        self._outputs: dict[int, threading.Thread] = {}
        """The threads that forward the ranks' output, including those of ranks that have exited."""

    def run(self) -> int:
        """Run all groups until they exit. Return 0, or the exit code of the first failure.

        Call this method from the main thread, because it installs signal handlers.
        """
        if self._spec.log_dir is not None:
            self._spec.log_dir.mkdir(parents=True, exist_ok=True)
        with stop_signals(self._signals):
            try:
                while any(group.phase is not Phase.OVER for group in self._groups):
                    self._poll()
                    time.sleep(POLL_S)
            finally:
                self._clean_up()
        return self._verdict()

    def _poll(self) -> None:
        now = time.monotonic()
        while self._num_handled < len(self._signals):
            self._num_handled += 1
            self._stop(self._signals[self._num_handled - 1].name, now)
        for group in self._groups:
            self._keep_standbys(group)
            self._apply(group, group.tick(now))
        self._reap()
        self._read_status()
        self._say(*self._status.tick(now))
        self._guardian.check()

    def _stop(self, name: str, now: float) -> None:
        if self._num_handled == 1:
            grace = f"{self._spec.grace_s:g} s"
            self._say(
                f"{name}: groups have {grace} to leave at a step boundary; repeat the signal to kill them"
            )
        elif self._num_handled == 2:
            self._say(f"{name} again: killing all groups")
        for group in self._groups:
            self._apply(group, group.stop(now, at_once=self._num_handled > 1))

    def _apply(self, group: GroupMachine, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, str):
                self._say(effect)
            elif effect is Action.SPAWN:
                self._spawn(group)
            else:
                for rank in self._ranks.values():
                    if rank.group is group:
                        (terminate if effect is Action.TERMINATE else kill)(rank.process)
        if group.exit_code and group not in self._failed:
            self._failed.append(group)

    def _spawn(self, group: GroupMachine) -> None:
        """Start or restart all ranks of a group."""
        spec, name, now = self._spec, group.name, time.monotonic()
        if spec.nproc is not None:
            self._ports[group.index] = free_port(self._ports.values())
        self._status.started(name, now)
        environments = self._environments(group)
        released = self._standbys[group].release(environments)
        for number, env in enumerate(environments):
            try:
                process = released.pop(number, None) or start_rank(spec.argv, env)
            except OSError as error:
                self._say(f"{name}: could not start {spec.argv[0]}: {error}")
                for standby in released.values():
                    kill(standby)
                for missing in range(number, len(group.kept_ranks)):
                    self._apply(group, group.rank_exited(missing, NOT_STARTED, now))
                return
            self._ranks[process.pid] = _Rank(group, number, process)
            label = name if spec.num_ranks == 1 else f"{name}/{number}"
            log = None if spec.log_dir is None else spec.log_dir / f"{label.replace('/', '.rank')}.log"
            output = self._outputs[process.pid] = threading.Thread(
                target=forward_output,
                args=(process.stdout, self._console, label, group.index, log),
                daemon=True,
            )
            output.start()

    def _environments(self, group: GroupMachine) -> list[dict[str, str]]:
        port, kept_ranks = self._ports.get(group.index, 0), group.kept_ranks
        return [
            rank_environment(
                self._spec, self._env, index=group.index, rank=rank, port=port, kept_ranks=kept_ranks
            )
            for rank in range(len(kept_ranks))
        ]

    def _keep_standbys(self, group: GroupMachine) -> None:
        standbys = self._standbys[group]
        messages = standbys.check()
        if group.phase is Phase.OVER:
            standbys.stop()
        elif standbys.are_due and group.phase is Phase.RUNNING and self._status.trains(group.name):
            messages += standbys.start(self._environments(group))
        self._say(*(f"{group.name}: {text}" for text in messages))

    def _reap(self) -> None:
        """Reap the child processes that have exited, and update their groups."""
        now = time.monotonic()
        for pid in exited(self._ranks):
            rank = self._ranks.pop(pid)
            kill(rank.process)  # Kill the processes that the rank left behind.
            code, group = rank.process.wait(), rank.group
            self._outputs[pid].join(_LAST_OUTPUT_S)
            self._read_status()
            group.joined |= self._status.has_joined(group.name)
            self._status.ended(group.name, now)
            group.was_asked = self._status.was_asked(group.name)
            group.has_failed_to_save = self._status.has_failed_to_save(group.name)
            self._apply(group, group.rank_exited(rank.number, code, now))
            if code != 0 and self._status.has_finished(group.name):
                self._failed_after = group.name, code if code > 0 else 128 - code
            self._trained_well |= group.exit_code == 0 and self._status.has_trained(group.name)
            if group.exit_code == 0 and not self._signals:
                self._say(*self._status.finished(group.name))

    def _read_status(self) -> None:
        """Read the new status messages from the replica groups, and print what the user should know."""
        for message in self._pipe.read():
            self._say(*self._status.receive(message, time.monotonic()))

    def _clean_up(self) -> None:
        """Kill all remaining processes, regardless of how the loop ended."""
        for standbys in self._standbys.values():
            standbys.stop()
        for rank in self._ranks.values():
            kill(rank.process)
        for rank in self._ranks.values():
            rank.process.wait()
        if killed := self._guardian.end():
            self._say(f"killed {killed} processes that the groups had left behind")
        for output in self._outputs.values():
            output.join(1.0)

    def _verdict(self) -> int:
        self._read_status()
        self._say(*self._status.goodput())
        is_stopped = bool(self._signals) or self._status.have_all_left()
        if self._signals:
            self._say(f"stopped by {self._signals[0].name} {self._status.at_end()}")
        elif is_stopped:
            self._say(f"all replica groups have left on request {self._status.at_end()}")
        self._say(*self._status.saved(is_complete=not (is_stopped or self._failed)))
        if not self._failed:
            if self._failed_after and not (self._signals or self._trained_well):
                name, code = self._failed_after
                self._say(
                    f"training has finished, but the rest of the script has failed on {name} (exit {code}), "
                    "and no other group has completed the script"
                )
                return code
            if any(self._status.has_failed_to_save(group.name) for group in self._groups):
                code = 1 if is_stopped else FINAL_EXIT  # A scheduler must not restart a finished job.
                self._say(f"the last checkpoint could not be saved; exiting with code {code}")
                return code
            if not is_stopped:
                num = len(self._groups)
                self._say(f"{f'all {num} replica groups' if num > 1 else 'the replica group'} ended well")
            return 0
        names = ", ".join(f"{group.name} (exit {group.exit_code})" for group in self._failed)
        self._say(f"{len(self._failed)} of {len(self._groups)} replica groups failed: {names}")
        return self._failed[0].exit_code or 0

    def _say(self, *texts: str) -> None:
        for text in texts:
            self._notices.line("ftkit", text)
