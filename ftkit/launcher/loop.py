"""Start, signal and reap the ranks of `ftkit launch` and `ftkit run`.

The loop decides nothing. Each replica group has a state machine that receives events and returns actions, and
a subclass of `ProcessLoop` connects those machines to the loop. `Supervisor` restarts the groups that fail.
`Runner` runs one group together with the group's other nodes.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, TypeVar

from ftkit.config import Settings
from ftkit.launcher.group import Action, Effect, GroupMachine, Phase
from ftkit.launcher.guardian import Guardian
from ftkit.launcher.node import NodeMachine
from ftkit.launcher.processes import NOT_STARTED, POLL_S, exited, kill, stop_signals, terminate
from ftkit.launcher.status import StatusTracker
from ftkit.launcher.status_pipe import StatusReader

Group = TypeVar("Group", GroupMachine, NodeMachine)
Starters = Mapping[int, Callable[[], subprocess.Popen[str]]]
"""Maps the number of each rank to a function that starts the rank's process."""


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
    folder = tempfile.mkdtemp(prefix="ftkit-launch-")
    with Guardian(folder, env) as guardian, StatusReader(folder) as pipe:
        yield LaunchContext(settings, folder, guardian, pipe, say)


class ProcessLoop(ABC, Generic[Group]):
    """The loop that runs the ranks of some replica groups, until the groups' state machines have ended."""

    def __init__(self, context: LaunchContext, program: str, names: Sequence[str]) -> None:
        self._context = context
        self._program = program
        self._groups: Sequence[Group] = ()
        """The state machines of the groups in `names`, which the subclass creates."""
        self._status = StatusTracker(context.settings.job, names, time.monotonic())
        self._signals: list[signal.Signals] = []
        """The stop signals received so far. `_num_handled` counts the ones that have been handled."""
        self._num_handled = 0
        self._ranks: dict[int, tuple[Group, int, subprocess.Popen[str]]] = {}
        """Maps the process id of each running rank to its group, its number and its process."""

    @abstractmethod
    def _starters(self, group: Group) -> Starters:
        """Prepare the start of a group's ranks on this node."""

    @abstractmethod
    def _stop(self, number: signal.Signals, now: float) -> None:
        """Handle a signal that asks the launcher to stop."""

    @abstractmethod
    def _rank_exited(self, group: Group, rank: int, code: int, now: float) -> None:
        """Handle the exit of a rank. `code` is negative if a signal killed the rank."""

    @abstractmethod
    def _tick(self, now: float) -> None:
        """Do whatever is due at time `now`."""

    @abstractmethod
    def _conclude(self) -> int:
        """Tell the user how the groups have ended, and return the command's exit code."""

    def run(self) -> int:
        """Run all groups until they have ended, and return the command's exit code.

        Call this method from the main thread, because it installs signal handlers.
        """
        with stop_signals(self._signals):
            try:
                self._run_groups()
            finally:
                self._clean_up()
            self._read_status()
            self._say(*self._status.goodput())
            return self._conclude()

    def _run_groups(self) -> None:
        while any(group.phase is not Phase.OVER for group in self._groups):
            self._wait()
            self._poll(time.monotonic())

    def _wait(self) -> None:
        time.sleep(POLL_S)

    def _poll(self, now: float) -> None:
        while self._num_handled < len(self._signals):
            self._num_handled += 1
            self._stop(self._signals[self._num_handled - 1], now)
        for pid in exited(self._ranks):
            group, rank, process = self._ranks.pop(pid)
            kill(process)  # Kill the processes that the rank left behind.
            self._rank_exited(group, rank, process.wait(), now)
            self._status.ended(group.name, now)
        self._read_status()
        self._tick(now)
        self._context.guardian.check()

    def _apply(self, group: Group, effects: Iterable[Effect]) -> None:
        """Carry out what a group's state machine has decided."""
        for effect in effects:
            if isinstance(effect, str):
                self._say(effect)
            elif effect is Action.SPAWN:
                self._spawn(group, time.monotonic())
            else:
                for owner, _, process in self._ranks.values():
                    if owner is group:
                        (terminate if effect is Action.TERMINATE else kill)(process)

    def _spawn(self, group: Group, now: float) -> None:
        self._status.started(group.name, now)
        failed = []
        for rank, start in self._starters(group).items():
            try:
                process = start()
            except OSError as error:
                self._say(f"{group.name}: could not start {self._program}: {error}")
                failed.append(rank)
            else:
                self._ranks[process.pid] = group, rank, process
        for rank in failed:  # This comes last, so that the failure stops all ranks that did start.
            self._rank_exited(group, rank, NOT_STARTED, now)

    def _read_status(self) -> None:
        """Read the new status messages from the replica groups, and print what the user should know."""
        for message in self._context.pipe.read():
            self._say(*self._status.receive(message, time.monotonic()))

    def _clean_up(self) -> None:
        """Kill all remaining processes, regardless of how the loop ended."""
        for _, _, process in self._ranks.values():
            kill(process)
        for _, _, process in self._ranks.values():
            process.wait()
        if killed := self._context.guardian.end():
            self._say(f"killed {killed} processes that the groups had left behind")

    def _say(self, *texts: str) -> None:
        for text in texts:
            self._context.say(text)
