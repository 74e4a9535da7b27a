"""Start and watch the ranks that one node contributes to a replica group.

The ranks run once and are not restarted here. A loop reports events, such as the exit of a rank, to the state
machine in the module `node`. The state machine decides what to do, and the loop does it.

The ranks write directly to this process's standard output and error, which the scheduler collects.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence

from ftkit.errors import LEFT_EXIT
from ftkit.launcher.group import Action, Phase
from ftkit.launcher.guardian import Guardian
from ftkit.launcher.links import FirstNode, OtherNode
from ftkit.launcher.node import Effect, NodeMachine
from ftkit.launcher.outcome import Outcome
from ftkit.launcher.processes import NOT_STARTED, POLL_S, exited, kill, stop_signals, terminate
from ftkit.launcher.status import REPORT_AFTER_S, StatusTracker
from ftkit.launcher.status_pipe import StatusReader


class Runner:
    """The main loop of `ftkit run`, which starts this node's ranks and watches them until they exit."""

    def __init__(
        self,
        argv: Sequence[str],
        environment: Callable[[int, int], Mapping[str, str]],
        *,
        job: str,
        name: str,
        machine: NodeMachine,
        links: FirstNode | OtherNode | None,
        pipe: StatusReader,
        guardian: Guardian,
        say: Callable[[str], None],
    ) -> None:
        """Prepare the run, without starting any rank yet.

        `environment(local_rank, port)` returns the environment variables of one rank. `port` is the port on
        which the ranks of the group find each other.
        """
        self._argv = argv
        self._environment = environment
        self._name = name
        self._machine = machine
        self._links = links
        self._pipe = pipe
        self._guardian = guardian
        self._say = say
        self._began = time.monotonic()
        self._status = StatusTracker(job, [name], self._began)
        self._signals: list[signal.Signals] = []
        self._waits: set[str] = set()
        """The messages about missing nodes that the user has already seen."""
        self._ranks: dict[int, tuple[int, subprocess.Popen[str]]] = {}
        """The running ranks. The key is a process id, and the value is the rank number and the process."""

    def run(self) -> int:
        """Run until the whole group has exited, and return its exit code. Call this on the main thread."""
        with stop_signals(self._signals):
            try:
                while self._machine.phase is not Phase.OVER:
                    self._poll()
            finally:
                for _, process in self._ranks.values():
                    kill(process)
                    process.wait()
                self._guardian.end()
            self._apply(self._status.goodput())
            code, why = self._machine.outcome.verdict()
            self._apply(self._status.saved(is_complete=code != LEFT_EXIT))
            self._say(f"{self._name}: {why}; exiting with code {code}")
        return code

    def _poll(self) -> None:
        machine = self._machine
        if self._links is None:
            time.sleep(POLL_S)
        else:
            for node, message in self._links.poll(POLL_S):
                self._apply(machine.receive(node, message, time.monotonic()))
        while self._signals:
            self._stop(self._signals.pop(0))
        now = time.monotonic()
        for pid in exited(self._ranks):
            rank, process = self._ranks.pop(pid)
            kill(process)  # Kill the processes that the rank left behind.
            self._status.ended(self._name, now)
            self._apply(machine.rank_exited(rank, process.wait(), now))
        self._read_status(now)
        self._apply(machine.tick(now))
        self._guardian.check()

    def _stop(self, number: signal.Signals) -> None:
        # Schedulers repeat SIGTERM and then send SIGKILL themselves, so only Ctrl-C kills the ranks.
        if number is signal.SIGINT and self._machine.outcome.asked:
            self._apply(["SIGINT again: killing the ranks", Action.KILL])
        else:
            self._apply([f"received {number.name}", *self._machine.stop(time.monotonic())])

    def _read_status(self, now: float) -> None:
        """Read the replica group's status messages, and tell the user what the group is waiting for.

        The messages come from the keeper, which is the helper process that talks to etcd for the group.
        """
        machine, status = self._machine, self._status
        for message in self._pipe.read():
            self._apply(status.receive(message, now))
        asked, finished = status.has_left(self._name), status.has_finished(self._name)
        machine.note(Outcome(asked=asked, finished=finished, unsaved=status.has_failed_to_save(self._name)))
        if machine.me.node == 0:  # The keeper runs on node 0, so the other nodes hear nothing from it.
            self._apply(status.tick(now))
        if self._links and machine.phase is Phase.WAITING and now > self._began + REPORT_AFTER_S:
            missing, trouble = ", ".join(map(str, machine.missing())), self._links.last_error
            text = f"waiting for node {missing} of {self._name}{trouble and ': '}{trouble}"
            if machine.me.node and not trouble:
                text = f"waiting for the other nodes of {self._name}"
            if missing and text not in self._waits:
                self._waits.add(text)
                self._say(text)

    def _apply(self, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, str):
                self._say(effect)
            elif effect is Action.SPAWN:
                self._spawn()
            elif isinstance(effect, Action):
                for _, process in self._ranks.values():
                    (terminate if effect is Action.TERMINATE else kill)(process)
            elif self._links is not None:
                self._links.send(effect)

    def _spawn(self) -> None:
        machine, now = self._machine, time.monotonic()
        if self._links is not None:
            self._links.is_open = False
        self._status.started(self._name, now)
        failed = []
        for local in range(machine.me.nproc):
            rank, env = machine.me.node * machine.me.nproc + local, self._environment(local, machine.port)
            try:
                process = subprocess.Popen(
                    self._argv, env=env, stdin=subprocess.DEVNULL, text=True, start_new_session=True
                )
            except OSError as error:
                self._say(f"could not start {self._argv[0]}: {error}")
                failed.append(rank)
            else:
                self._ranks[process.pid] = rank, process
        for rank in failed:
            self._apply(machine.rank_exited(rank, NOT_STARTED, now))
