"""Run the ranks that one node contributes to a replica group, without restarting them.

The state machine in the module `node` decides when to start and stop the ranks. This module passes it the
messages of the group's other nodes. The ranks write directly to this process's standard output and error,
which the scheduler collects.
"""

from __future__ import annotations

import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

from ftkit.errors import LEFT_EXIT
from ftkit.launcher.group import Action, Phase
from ftkit.launcher.links import FirstNode, OtherNode, Report, Start
from ftkit.launcher.loop import LaunchContext, ProcessLoop, Starters
from ftkit.launcher.node import Effect, NodeMachine
from ftkit.launcher.processes import POLL_S, with_early_keeper
from ftkit.launcher.status import REPORT_AFTER_S


class Runner(ProcessLoop[NodeMachine]):
    """The loop of `ftkit run`, which starts this node's ranks once and watches them until they exit."""

    def __init__(
        self,
        context: LaunchContext,
        argv: Sequence[str],
        environment: Callable[[int, int], Mapping[str, str]],
        machine: NodeMachine,
        links: FirstNode | OtherNode | None,
    ) -> None:
        """Prepare the run, without starting any rank yet.

        `environment(local_rank, port)` returns the environment variables of one rank. `port` is the port on
        which the ranks of the group find each other.
        """
        super().__init__(context, argv[0], [machine])
        self._start = partial(subprocess.Popen, argv, stdin=subprocess.DEVNULL, start_new_session=True)
        self._environment = environment
        self._machine = machine
        self._links = links
        self._began = time.monotonic()
        self._waits: set[str] = set()
        """The messages about missing nodes that the user has already seen."""

    def _wait(self) -> None:
        if self._links is None:
            super()._wait()
        else:
            for node, message in self._links.poll(POLL_S):
                self._apply(self._machine, self._machine.receive(node, message, time.monotonic()))

    def _apply(self, group: NodeMachine, effects: Iterable[Effect]) -> None:
        for effect in effects:
            if not isinstance(effect, Start | Report):
                super()._apply(group, [effect])
            elif self._links is not None:
                self._links.send(effect)

    def _starters(self, group: NodeMachine) -> Starters:
        if self._links is not None:
            self._links.is_open = False
        return {
            rank: partial(self._start, env=with_early_keeper(self._environment(local_rank, group.port)))
            for local_rank, rank in enumerate(group.ranks)
        }

    def _stop(self, number: signal.Signals, now: float) -> None:
        # Schedulers repeat SIGTERM and then send SIGKILL themselves, so only Ctrl-C kills the ranks.
        if number is signal.SIGINT and self._machine.outcome.asked:
            self._apply(self._machine, ["SIGINT again: killing the ranks", Action.KILL])
        else:
            self._apply(self._machine, [f"received {number.name}", *self._machine.stop(now)])

    def _rank_exited(self, group: NodeMachine, rank: int, code: int, now: float) -> None:
        self._apply(group, group.rank_exited(rank, code, now))

    def _tick(self, now: float) -> None:
        machine, name, status = self._machine, self._machine.name, self._status
        machine.note(status.outcome(name))
        if machine.me.node == 0:  # The keeper runs on node 0, so the other nodes receive no status.
            self._say(*status.tick(now))
        if self._links and machine.phase is Phase.WAITING and now > self._began + REPORT_AFTER_S:
            missing, error = ", ".join(map(str, machine.missing())), self._links.last_error
            text = f"waiting for node {missing} of {name}{error and ': '}{error}"
            if machine.me.node and not error:
                text = f"waiting for the other nodes of {name}"
            if missing and text not in self._waits:
                self._waits.add(text)
                self._say(text)
        self._apply(machine, machine.tick(now))

    def _conclude(self) -> int:
        code, why = self._machine.outcome.verdict()
        self._say(*self._status.saved(is_complete=code != LEFT_EXIT))
        self._say(f"{self._machine.name}: {why}; exiting with code {code}")
        return code
