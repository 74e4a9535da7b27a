"""Detect when a rank's process on this machine exits, is suspended (SIGSTOP, a debugger) or hangs.

Each rank holds a mutex in shared memory (`robust_mutex.py`). The kernel releases the mutex early in the
process's exit, so the mutex gives the first sign of it. The thread flags in /proc then confirm the exit.
Without the mutex, the process's pidfd reports the exit some milliseconds later. Both methods work even if
forked children keep the rank's connection open. Suspensions and hangs are checked four times a second.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import signal
import threading
import time
from collections.abc import Callable

import msgspec

from ftkit.core.hang import SECTION_TIMEOUTS
from ftkit.keeper.hangs import SILENT_S
from ftkit.keeper.linux import open_pidfd, send_signal
from ftkit.keeper.processes import exit_status, is_ending, is_suspended
from ftkit.keeper.progress import RankProgress, StepPhase
from ftkit.keeper.robust_mutex import RobustMutex
from transport.threads import start_daemon

logger = logging.getLogger(__name__)

CHECK_S = 0.25
_STACKS_S = 3.0
"""The maximum seconds to wait for the stack traces of hung ranks before killing those ranks."""
_MOST_S = CHECK_S + 0.2
"""The maximum seconds that a single check adds to the timers that detect hung and suspended ranks.

A longer gap between checks may mean that the keeper itself was suspended. That time must not count against
the ranks.
"""


@dataclasses.dataclass
class _Process:
    """A rank's process and its observed state."""

    pid: int
    descriptor: int
    stopped_s: float = 0.0
    is_stopped: bool = False
    since: float = 0.0
    """The start time of the phase that the rank was in at the last check."""
    busy_s: float = 0.0
    is_retrying: bool = False
    """Whether the group has left a quorum since the rank's last progress."""
    mark: int = 0
    silent_s: float = 0.0
    """The seconds since the rank last wrote to its progress record."""
    has_ended: bool = False


class LivenessMonitor:
    """A monitor for the processes registered with `add`. All callbacks run on the event loop's thread.

    `on_end` is called when a rank's process exits, and `on_hang` when a rank exceeds its time limit.
    `on_stop` is called when a rank's process has been suspended for `freeze_grace` seconds, and again when it
    resumes.

    `read` returns a rank's recorded progress. `mutex` returns the mutex that a rank holds while it is alive.
    Each of these two functions returns None if its result is unavailable.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_end: Callable[[int, str], None],
        on_stop: Callable[[int, bool], None],
        on_hang: Callable[[str], None],
        *,
        freeze_grace: float,
        progress_timeout: float | None,
        read: Callable[[int], RankProgress | None],
        mutex: Callable[[int], RobustMutex | None] = lambda _: None,
        on_progress: Callable[[dict[int, RankProgress], float], None] = lambda ranks, passed_s: None,
        log_stacks: Callable[[], threading.Thread | None] = lambda: None,
        awaits_own_rank: Callable[[RankProgress], bool] = lambda progress: False,
    ) -> None:
        self._loop = loop
        self._on_end = on_end
        self._on_stop = on_stop
        self._on_hang = on_hang
        self._freeze_grace = freeze_grace
        self._progress_timeout = progress_timeout
        self._read = read
        self._mutex = mutex
        self._awaits_own_rank = awaits_own_rank
        self._log_stacks = log_stacks
        """A callback that starts logging the ranks' stacks, and returns the thread that does so."""
        self._logging: threading.Thread | None = None
        self._on_progress = on_progress
        """A callback that receives each running rank's progress and the seconds since the last check."""
        self._processes: dict[int, _Process] = {}
        self._checked_at = 0.0
        self._has_limits = True

    def add(self, rank: int, pid: int) -> bool:
        """Start monitoring a rank. Return False if its process is not alive on this machine."""
        try:
            descriptor = open_pidfd(pid)
        except OSError as error:
            logger.info(
                "cannot monitor rank %d (pid %d), so only a closed connection will reveal its exit: %s",
                rank,
                pid,
                error,
            )
            return False
        if not self._processes:
            self._check_all()
        process = self._processes[rank] = _Process(pid, descriptor)
        self._loop.add_reader(descriptor, self._end, rank, process)
        mutex = self._mutex(rank)
        if mutex is not None:
            start_daemon(f"end of {rank}", self._wait_released, rank, process, mutex)
        return True

    def reports(self, rank: int) -> bool:
        """Return True if this rank's process is monitored, so that its exit will be reported."""
        return rank in self._processes

    def note_retry(self) -> None:
        """Record that the group is leaving its quorum, so that background threads may redo the step."""
        for process in self._processes.values():
            process.is_retrying = True

    def lift_limits(self) -> None:
        """Stop enforcing the time limits, because the group has already ended.

        A launcher would take a later kill for the cause of that end, and would blame this host.
        """
        self._has_limits = False

    def kill(self) -> None:
        """Kill all monitored processes. Using pidfds makes this safe against pid reuse."""
        if self._logging is not None:
            self._logging.join(_STACKS_S)  # Another thread writes the proof of death meanwhile.
        for process in self._processes.values():
            with contextlib.suppress(ProcessLookupError):
                send_signal(process.descriptor, signal.SIGKILL)

    def print_stacks(self) -> None:
        """Start logging the stack traces of all ranks. `kill` waits briefly for the logging to finish."""
        self._logging = self._log_stacks()

    def _wait_released(self, rank: int, process: _Process, mutex: RobustMutex) -> None:
        """Wait for a rank's process to exit, and then report the exit. This runs on a separate thread.

        The process holds a mutex in shared memory while it lives. The kernel releases the mutex early in the
        exit, which wakes this thread.
        """
        try:
            while not process.has_ended:
                if mutex.wait(60.0) and _ends(process.pid):
                    self._loop.call_soon_threadsafe(self._end, rank, process)
                    return
        except (OSError, AttributeError) as error:
            logger.info(
                "if rank %d dies, ftkit will notice it later than usual, because waiting on the shared mutex "
                "that signals its exit has failed: %s",
                rank,
                error,
            )

    def _end(self, rank: int, process: _Process) -> None:
        if not process.has_ended:
            process.has_ended = True
            self._loop.remove_reader(process.descriptor)
            self._on_end(rank, exit_status(process.pid))

    def _check_all(self) -> None:
        self._loop.call_later(CHECK_S, self._check_all)
        now = time.monotonic()
        passed = min(now - self._checked_at, _MOST_S)
        self._checked_at = now
        running = {rank: process for rank, process in self._processes.items() if not process.has_ended}
        found = {rank: self._check(rank, process, passed) for rank, process in running.items()}
        if not any(process.stopped_s for process in running.values()):
            self._on_progress({rank: progress for rank, progress in found.items() if progress}, passed)

    def _check(self, rank: int, process: _Process, passed: float) -> RankProgress | None:
        """Check whether one rank is suspended or hangs. Return its progress, or None if it is suspended."""
        latest = self._read(rank)
        has_written = latest is not None and latest.mark != process.mark
        process.mark = 0 if latest is None else latest.mark
        stops = not has_written and is_suspended(process.pid)
        process.stopped_s = process.stopped_s + passed if stops else 0.0
        if process.is_stopped != (stops and process.stopped_s >= self._freeze_grace):
            process.is_stopped = not process.is_stopped
            self._on_stop(rank, process.is_stopped)
        if not stops:
            process.silent_s = 0.0 if has_written else process.silent_s + passed
        progress = None if stops else _current(latest, process.silent_s)
        if self._has_limits:
            self._enforce_limit(process, progress, passed)
        return progress

    def _enforce_limit(self, process: _Process, progress: RankProgress | None, passed: float) -> None:
        """Kill the group if a rank has worked for too long without making progress.

        The limit is `progress_timeout`. Inside a `Manager.section` block, the limit of that block applies
        instead. Time spent waiting for other replicas does not count.

        A wait normally restarts the count, because the script has reached another collective. During a retry,
        it only pauses the count. The salvager of a hung rank regroups after each `timeout`, and its waits
        would otherwise keep a longer limit from ever expiring.
        """
        if progress is None or progress.since != process.since:
            process.busy_s = 0.0
            process.is_retrying = False
            process.since = 0.0 if progress is None else progress.since
            return
        # Voting also counts as work: if no collective is pending, the training thread itself is stuck.
        works = progress.phase in (StepPhase.COMPUTE, StepPhase.VOTING) and not progress.pending
        if not (works or self._awaits_own_rank(progress)):
            if not process.is_retrying:
                process.busy_s = 0.0
            return
        process.busy_s += passed
        limit_s = self._progress_timeout or math.inf
        name = "progress_timeout"
        if progress.section_name:
            limit_s = progress.section_s or SECTION_TIMEOUTS * limit_s
            name = f"section {progress.section_name!r}"
        if process.busy_s >= limit_s:
            process.busy_s = -math.inf
            self.print_stacks()
            where = "in its rehearsal" if progress.rehearses_since else f"after step {progress.version.step}"
            self._on_hang(f"hung {where} for {limit_s:g} s ({name})")
            self.kill()


def _current(progress: RankProgress | None, silent_s: float) -> RankProgress | None:
    """Return what a rank is doing, according to its record in shared memory.

    A watchdog thread in the rank updates the record. If the updates have stopped, another thread probably
    holds the GIL, and the record is out of date. The rank is then reported as computing, even if the
    record says that it is waiting.
    """
    if (
        progress is None
        or not progress.watchdog
        or progress.phase is StepPhase.LEAVING
        or silent_s < SILENT_S
    ):
        return progress
    return msgspec.structs.replace(progress, phase=StepPhase.COMPUTE, pending=0, blocked=False)


def _ends(pid: int) -> bool:
    """Return True if all threads of the process are exiting, after waiting up to 0.2 s for that."""
    until = time.monotonic() + 0.2
    pause = 0.0005
    while not (ends := is_ending(pid)) and time.monotonic() < until:
        time.sleep(pause)
        pause *= 2
    return ends
