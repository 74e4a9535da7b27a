"""Run replica groups to their end: one loop that tells the groups what happens and does what they want.

What is done is decided in `group`. A thread for each rank passes its output on.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import subprocess
import threading
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from ftkit.config import LAUNCH_NEWS
from ftkit.config.run import LAUNCH_TIME
from ftkit.etcd.ports import free_port
from ftkit.launcher.group import Act, Effect, GroupMachine, Phase
from ftkit.launcher.guardian import Guardian
from ftkit.launcher.hearing import Hearing
from ftkit.launcher.output import Console, pass_on
from ftkit.launcher.spec import LaunchSpec, rank_environment
from ftkit.launcher.standing import Standing

_LOOK_S = 0.05
"""The loop looks so often for what has happened."""
SAME_S = 1.0
"""Signals that follow each other so fast are one request, which a wrapper such as `timeout` may double."""
_LAST_WORDS_S = 0.05
"""What a rank has written comes before the news of its end; its keeper may hold the pipe open for longer."""
NOT_STARTED = 127
"""The exit code of a rank that could not be started, as a shell has it."""


@dataclass(frozen=True, slots=True)
class _Rank:
    """A rank that runs. It leads a session of its own: a Ctrl-C in the terminal reaches launch alone."""

    group: GroupMachine
    number: int
    process: subprocess.Popen[str]

    def terminate(self) -> None:
        """Ask it to end; not its data loader's workers, which must live until it has finished its step."""
        os.kill(self.process.pid, signal.SIGTERM)
        os.kill(self.process.pid, signal.SIGCONT)  # a stopped process would not hear of it

    def kill(self) -> None:
        """End it and all of its session. Until it is waited for, its id can belong to nobody else."""
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)


class Supervisor:
    """Starts the groups of a spec, keeps them running as that says, and ends them all."""

    def __init__(
        self,
        spec: LaunchSpec,
        *,
        env: Mapping[str, str],
        job: str,
        hearing: Hearing,
        console: Console,
        notices: Console,
        guardian: Guardian,
    ) -> None:
        self._spec = spec
        self._env = {**env, LAUNCH_TIME: str(time.time()), LAUNCH_NEWS: hearing.path}
        self._hearing = hearing
        self._console = console
        self._notices = notices
        self._guardian = guardian
        self._signals: list[signal.Signals] = []
        """Those that ask launch to stop, and how many of them have been heeded."""
        self._heeded = 0
        self._signalled_at = -SAME_S
        now = time.monotonic()
        self._standing = Standing(job, spec.replica_ids(), now)
        self._groups = [
            GroupMachine(spec, index, uniform=random.random, now=now) for index in range(spec.num_groups)
        ]
        self._failed: list[GroupMachine] = []
        self._failed_after: tuple[str, int] | None = None
        """Who has told that training has finished, and with which exit code the rest of its script failed."""
        self._trained_well = False
        """Whether the script of a group that has trained has come to its end."""
        self._ports: dict[int, int] = {}
        """Where the ranks of each group meet."""
        self._ranks: dict[int, _Rank] = {}
        """By their process ids."""
        self._outputs: dict[int, threading.Thread] = {}
        """Threads that pass on what they write, also of those that have ended."""

    def run(self) -> int:
        """Run all groups to their end; return 0, or the exit code of the first that failed.

        Only the main thread can, since it receives the signals.
        """
        if self._spec.log_dir is not None:
            self._spec.log_dir.mkdir(parents=True, exist_ok=True)
        stops = [signal.SIGTERM, signal.SIGINT]
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # after nohup a hangup is no reason to stop
            stops.append(signal.SIGHUP)
        before = {n: signal.signal(n, self._note_signal) for n in stops}
        try:
            while any(group.phase is not Phase.OVER for group in self._groups):
                self._look()
                time.sleep(_LOOK_S)
        finally:
            self._clean_up()
            for number, handler in before.items():
                signal.signal(number, handler)
        return self._verdict()

    def _note_signal(self, number: int, _frame: object) -> None:
        now = time.monotonic()
        if now >= self._signalled_at + SAME_S:
            self._signals.append(signal.Signals(number))
            self._signalled_at = now

    def _look(self) -> None:
        now = time.monotonic()
        while self._heeded < len(self._signals):
            self._heeded += 1
            self._stop(self._signals[self._heeded - 1].name, now)
        for group in self._groups:
            self._carry_out(group, group.tick(now))
        self._reap()
        self._hear()
        self._say(*self._standing.tick(now))
        self._guardian.check()

    def _stop(self, name: str, now: float) -> None:
        if self._heeded == 1:
            grace = f"{self._spec.grace_s:g} s"
            self._say(f"{name}: groups have {grace} to leave at a step boundary; again to kill")
        elif self._heeded == 2:
            self._say(f"{name} again: killing all groups")
        for group in self._groups:
            self._carry_out(group, group.stop(now, at_once=self._heeded > 1))

    def _carry_out(self, group: GroupMachine, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, str):
                self._say(effect)
            elif effect is Act.SPAWN:
                self._spawn(group)
            else:
                for rank in self._ranks.values():
                    if rank.group is group:
                        rank.terminate() if effect is Act.TERMINATE else rank.kill()
        if group.exit_code and group not in self._failed:
            self._failed.append(group)

    def _spawn(self, group: GroupMachine) -> None:
        """Start the ranks of a new incarnation of a group."""
        spec, name, now = self._spec, group.name, time.monotonic()
        if spec.nproc is not None:
            self._ports[group.index] = free_port(self._ports.values())
        self._standing.started(name, now)
        for number in range(len(group.places)):
            env = rank_environment(
                spec,
                self._env,
                index=group.index,
                rank=number,
                port=self._ports.get(group.index, 0),
                places=group.places,
            )
            try:
                process = subprocess.Popen(
                    spec.argv,
                    env=env,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    encoding="utf-8",
                    errors="replace",
                    start_new_session=True,
                )
            except OSError as error:
                self._say(f"{name}: could not start {spec.argv[0]}: {error}")
                for missing in range(number, len(group.places)):
                    self._carry_out(group, group.rank_exited(missing, NOT_STARTED, now))
                return
            self._ranks[process.pid] = _Rank(group, number, process)
            label = name if spec.num_ranks == 1 else f"{name}/{number}"
            log = None if spec.log_dir is None else spec.log_dir / f"{label.replace('/', '.rank')}.log"
            output = self._outputs[process.pid] = threading.Thread(
                target=pass_on, args=(process.stdout, self._console, label, group.index, log), daemon=True
            )
            output.start()

    def _reap(self) -> None:
        """Take note of who has ended."""
        now = time.monotonic()
        with contextlib.suppress(ChildProcessError):  # there is nobody left
            while ended := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
                rank = self._ranks.get(ended.si_pid)
                if rank is None:  # a guardian, or one that the first process of a container inherits
                    os.waitpid(ended.si_pid, 0)
                    continue
                rank.kill()  # the rest of its session
                del self._ranks[ended.si_pid]
                code, group = rank.process.wait(), rank.group
                self._outputs[ended.si_pid].join(_LAST_WORDS_S)
                self._hear()
                group.joined |= self._standing.has_joined(group.name)
                self._standing.ended(group.name, now)
                group.was_asked = self._standing.was_asked(group.name)
                self._carry_out(group, group.rank_exited(rank.number, code, now))
                if code != 0 and self._standing.has_finished(group.name):
                    self._failed_after = group.name, code if code > 0 else 128 - code
                self._trained_well |= group.exit_code == 0 and self._standing.has_trained(group.name)
                if group.exit_code == 0 and not self._signals:
                    self._say(*self._standing.finished(group.name))

    def _hear(self) -> None:
        """Take what the groups' keepers have told."""
        for news in self._hearing.read():
            self._say(*self._standing.hear(news, time.monotonic()))

    def _clean_up(self) -> None:
        """Leave no process behind, whatever has happened."""
        for rank in self._ranks.values():
            rank.kill()
        for rank in self._ranks.values():
            rank.process.wait()
        if killed := self._guardian.end():
            self._say(f"killed {killed} processes that the groups had left behind")
        for output in self._outputs.values():
            output.join(1.0)

    def _verdict(self) -> int:
        if self._signals:
            self._hear()
            self._say(f"stopped by {self._signals[0].name} {self._standing.at_end()}")
        if not self._failed:
            if self._failed_after and not (self._signals or self._trained_well):
                name, code = self._failed_after
                self._say(
                    f"training has finished, but the rest of the script has failed on {name} (exit {code}), "
                    "and no other group has come to its end"
                )
                return code
            if not self._signals:
                num = len(self._groups)
                self._say(f"{f'all {num} replica groups' if num > 1 else 'the replica group'} ended well")
            return 0
        names = ", ".join(f"{group.name} (exit {group.exit_code})" for group in self._failed)
        self._say(f"{len(self._failed)} of {len(self._groups)} replica groups failed: {names}")
        return self._failed[0].exit_code or 0

    def _say(self, *texts: str) -> None:
        for text in texts:
            self._notices.line("ftkit", text)
