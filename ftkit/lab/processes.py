"""Find the processes of a replica group on this host, and signal them without hitting any other process.

A pid may have been reused by an unrelated process. Each signal is therefore sent through a pidfd, and the
identity of the process is verified after the pidfd has been opened.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import psutil

from ftkit.keeper.linux import open_pidfd, send_signal
from ftkit.keeper.processes import is_ending, is_suspended, parent_of
from ftkit.lab.faults.kinds import TABLE
from ftkit.lab.faults.strikes import NoEffect, Undo, confirm
from ftkit.lab.journal import write

T = TypeVar("T")


def _ask(pid: int, question: Callable[[psutil.Process], T], otherwise: T) -> T:
    """Return psutil's answer about a process, or `otherwise` if it has exited or belongs to another user."""
    with contextlib.suppress(psutil.Error, OSError):
        return question(psutil.Process(pid))
    return otherwise


def children_of(pid: int) -> list[int]:
    """Return the children of a process, whichever of its threads started them."""
    return _ask(pid, lambda process: [child.pid for child in process.children()], [])


def keepers_of(pid: int) -> list[int]:
    """Return the pids of the keeper processes that the trainer `pid` has started.

    A keeper is the helper process that talks to etcd on behalf of a replica group.
    """
    return [child for child in children_of(pid) if "ftkit.keeper" in _command_of(child)]


def ranks_of(pid: int) -> list[int]:
    """Return the pids of all ranks of a trainer's replica group on this host, in rank order.

    The ranks are the children of the same launcher that have the same FTKIT_REPLICA_ID.
    """
    name = variables_of(pid).get("FTKIT_REPLICA_ID")
    parent = parent_of(pid)
    if not name or not parent or parent == 1:
        return [pid]
    running = (p for p in children_of(parent) if is_trainer(p, name) and not _is_helper(p))
    ranks = {p: int(variables_of(p).get("RANK", "0")) for p in running}
    return sorted({pid, *ranks}, key=lambda p: ranks.get(p, 0))


def _is_helper(pid: int) -> bool:
    """Return whether a launcher's child is an idle standby, or the keeper of a rank that has died."""
    words = " ".join(_command_of(pid))
    return "ftkit.keeper" in words or ("standby_rank" in words and Path(f"/proc/{pid}/fd/0").is_socket())


def variables_of(pid: int) -> dict[str, str]:
    """Return the environment that a process was started with, or an empty dict if it is unreadable."""
    return _ask(pid, psutil.Process.environ, {})


def _command_of(pid: int) -> list[str]:
    return _ask(pid, psutil.Process.cmdline, [])


def is_trainer(pid: int, replica_id: str) -> bool:
    """Return whether the process `pid` was started with `FTKIT_REPLICA_ID` set to `replica_id`."""
    return variables_of(pid).get("FTKIT_REPLICA_ID") == replica_id


@dataclass(frozen=True, slots=True)
class Victim:
    """The processes of one replica group on this host, as a target for faults."""

    name: str
    pid: int
    """The pid of the trainer with group rank 0."""
    journal: Path | None
    is_meant: Callable[[], bool]
    """A function that returns True if `pid` is still a process of this replica group.

    The operating system reuses pids. Without this check, a signal could hit an unrelated process.
    """

    def strike(self, kind: str, chance: float = 0.0, *, may_be_dead: bool = False) -> Undo | None:
        """Inject a signal-based fault, such as a kill or a freeze, into this replica group.

        After SIGSTOP, return a function that resumes the processes. Otherwise return None. If the fault
        targets only one of several ranks, `chance` (at least 0 and less than 1) selects the rank.

        Raises:
            NoEffect: a process does not die or stop, or there is no process and `may_be_dead` is false.
        """
        number = TABLE[kind].act
        whom = TABLE[kind].whom
        assert isinstance(number, signal.Signals), "this kind of fault must be a signal"
        opened: dict[int, int] = {}
        for pid in self._pids(whom, chance):
            with contextlib.suppress(OSError):
                opened[pid] = open_pidfd(pid)
        # Look the pids up again now that the pidfds are open, because a pid may have been reused in between.
        struck = {pid: opened.pop(pid) for pid in self._pids(whom, chance) if pid in opened}
        for unused in opened.values():
            os.close(unused)
        if not struck and not may_be_dead:
            raise NoEffect(
                f"{self.name} has no {'keeper' if whom == 'keeper' else 'process'} that {kind} could hit"
            )
        # A host is lost at once. Between two kills, the trainer could start a new keeper that survives it.
        if number == signal.SIGKILL and len(struck) > 1:
            for descriptor in struck.values():
                with contextlib.suppress(ProcessLookupError):
                    send_signal(descriptor, signal.SIGSTOP)
        self._signal(number, struck)
        undo = (lambda: self._signal(signal.SIGCONT, struck)) if number == signal.SIGSTOP else None
        if number != signal.SIGTERM:  # The script decides how long it takes to leave.
            confirm(
                lambda: all(is_ending(pid) or (undo is not None and is_suspended(pid)) for pid in struck),
                f"the processes of {self.name} did not react to {number.name}",
                undo,
            )
        return undo

    def _pids(self, whom: str, chance: float) -> list[int]:
        if not self.is_meant():
            return []
        ranks = ranks_of(self.pid)
        keepers = keepers_of(self.pid)
        if whom == "trainer":
            return ranks[int(chance * len(ranks)) :][:1]
        # Signal the keeper first, because the keeper of a lost host could not report the failure.
        return keepers if whom == "keeper" else [*keepers, *ranks]

    def _signal(self, number: signal.Signals, processes: Mapping[int, int]) -> None:
        for pid, descriptor in processes.items():
            # Log the fault before sending the signal, so that the journal never shows a death without its
            # cause.
            write(self.journal, "fault", kind=number.name, replica=self.name, pid=pid)
            with contextlib.suppress(ProcessLookupError):  # The process has already exited.
                send_signal(descriptor, number)
            if number != signal.SIGSTOP:
                os.close(descriptor)
