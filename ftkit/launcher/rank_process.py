"""Follow one rank's process, and the trainers that it starts if it is a wrapper such as a shell script.

A wrapper may die of SIGTERM without passing it on. A signal to its whole process group would also end the
helpers that a trainer needs for its last step. Each trainer therefore reports its process id.
"""

from __future__ import annotations

import contextlib
import os
import signal

from ftkit.keeper.processes import handles_signal, is_suspended, parent_of, process_state
from ftkit.launcher.outcome import STOP_CODES, shell_code
from ftkit.launcher.processes import Child, kill


class RankProcess:
    """The processes of one rank in one start."""

    def __init__(self, process: Child) -> None:
        self.process = process
        self.announced: set[int] = set()
        """The processes that have created a manager."""
        self.raised = 0
        """The exit code that an exception gives the latest trainer, which a wrapper may hide."""
        self._trainers: set[int] = set()
        """The running trainers below a wrapper."""
        self._is_terminated = False

    @property
    def is_wrapper(self) -> bool:
        """Whether the rank trains in another process than the one that the launcher has started."""
        return bool(self.announced) and self.process.pid not in self.announced

    @property
    def is_suspended(self) -> bool:
        """Whether SIGSTOP or a debugger has stopped a process of the rank."""
        return any(map(is_suspended, self._pids()))

    def adopt(self, pid: int) -> None:
        """Take a process that has created a manager, if it belongs to this rank."""
        if self._chain_to(pid):
            self.announced.add(pid)
            self.raised = 0  # The wrapper may start the script again by itself.
            if self.is_wrapper:
                self._trainers.add(pid)
                if self._is_terminated:
                    self.terminate()

    def _chain_to(self, pid: int) -> list[int]:
        """Return the processes from the rank's own down to `pid`, or [] if that is no descendant."""
        chain = [pid]
        while chain[0] != self.process.pid:
            if not (parent := parent_of(chain[0])):
                return []
            chain.insert(0, parent)
        return chain

    def _pids(self) -> list[int]:
        """Return the trainers and the wrappers above them, outermost first."""
        own = [self.process.pid] if self.process.returncode is None else []
        below = [pid for trainer in self._trainers for pid in self._chain_to(trainer) or [trainer]]
        return [*dict.fromkeys(own + below)]

    def terminate(self, forwarded: signal.Signals | None = None) -> None:
        """Send SIGTERM. A wrapper gets it too, or it would go on as if the training had finished.

        A process that handles the signal `forwarded` gets that one, and SIGTERM only if it has a manager.
        """
        self._is_terminated = True
        for pid in self._pids():
            with contextlib.suppress(ProcessLookupError, PermissionError):
                number = forwarded if forwarded and handles_signal(forwarded, pid) else signal.SIGTERM
                if number is not signal.SIGTERM and pid in self.announced:
                    os.kill(pid, signal.SIGTERM)
                os.kill(pid, number)
                os.kill(pid, signal.SIGCONT)  # A suspended process would not handle SIGTERM.

    def kill(self) -> None:
        """Send SIGKILL. A wrapper such as `timeout` gives a trainer a process group of its own."""
        for pid in self._trainers:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(os.getpgid(pid), signal.SIGKILL)
        kill(self.process)

    def reap(self) -> None:
        """Take the exit of the rank's own process. After a request to stop, its trainers may still save."""
        status = self.process.wait()
        if self._is_terminated:
            return
        if shell_code(status) in STOP_CODES:  # A shutdown may reach the wrapper before the launcher.
            self.terminate()
        else:
            self.kill()

    def has_ended(self) -> bool:
        """Return whether the rank is over, and then kill the processes that it has left behind."""
        self._trainers = {pid for pid in self._trainers if process_state(pid) not in ("", "Z")}
        if self._trainers or self.process.returncode is None:
            return False
        kill(self.process)
        return True
