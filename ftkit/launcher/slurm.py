"""Learn from Slurm when this job ends, so that its replicas train until then and leave in time.

Only `squeue` knows of a preemption or of a changed time limit. It runs on other threads, and rarely, because
all jobs of a cluster share one controller.
"""

from __future__ import annotations

import math
import re
import shutil
import subprocess
import time
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress

from transport.threads import start_daemon

ANSWER_S = 2.0
"""How long a signal waits for `squeue`. Without an answer, the replica leaves at once."""
LONGEST_NOTICE_S = 900.0
"""A signal that precedes the job's end by more than this has another cause."""
LEAD_S = 120.0
"""How long before the time limit the notice begins if no signal arrives."""
REQUEUE_S = 15.0
"""The time that is left to the batch script after the launcher's exit."""
_RETRY_S = 30.0


class SlurmJob:
    """The job in which this launcher runs. Outside Slurm, it never ends. Times are monotonic."""

    def __init__(self, env: Mapping[str, str], now: float) -> None:
        # The user's defaults for `squeue`, such as SQUEUE_PARTITION, could hide the job.
        self._env = {name: value for name, value in env.items() if not name.startswith("SQUEUE_")}
        self._env["SLURM_TIME_FORMAT"] = "%s"
        self._id = env.get("SLURM_JOB_ID", "")
        self.can_ask = self._id.isdecimal() and shutil.which("squeue", path=env.get("PATH")) is not None
        self._began = now
        given = env.get("SLURM_JOB_END_TIME", "")  # It exists since Slurm 23.02.
        end = _monotonic(given) if given.isdecimal() else -math.inf
        self._asks_at = self._notice_begins(end) if self.can_ask else math.inf
        self.saves_at = self._notice_begins(end) if end > now and not self.can_ask else math.inf
        """When to write a checkpoint instead of leaving, because the limit may have been raised unseen."""
        self._retry_s = _RETRY_S
        self._limit: Future[float | None] | None = None
        self._signal: tuple[float, Future[float | None]] | None = None

    def _notice_begins(self, end: float) -> float:
        return max(end - LEAD_S, (self._began + end) / 2)

    def take_limit(self, now: float) -> float | None:
        """Return the seconds that the ranks have left, once, when the time limit is near."""
        if now >= self._asks_at:
            self._asks_at = math.inf
            self._limit = self._ask()
        if self._limit is None or not self._limit.done():
            return None
        end = self._limit.result()
        self._limit = None
        if end is None or end < now:  # `OverTimeLimit` lets a job run past its end.
            self._asks_at = now + self._retry_s
            self._retry_s *= 2
        elif now < self._notice_begins(end):
            self._asks_at = self._notice_begins(end)
        else:
            return max(0.0, end - REQUEUE_S - now)
        return None

    def is_asking(self, now: float) -> bool:
        """Ask for the job's end after a signal, and return whether that signal must wait for the answer."""
        if not self.can_ask:
            return False
        self._signal = self._signal or (now + ANSWER_S, self._ask())
        until, answer = self._signal
        return now < until and not answer.done()

    def take_notice(self, now: float) -> float | None:
        """Return the seconds that the ranks have left after that signal, if the job's end explains it."""
        asked = self._signal
        self._signal = None
        end = asked[1].result() if asked is not None and asked[1].done() else None
        return None if end is None or end > now + LONGEST_NOTICE_S else max(0.0, end - REQUEUE_S - now)

    def _ask(self) -> Future[float | None]:
        answer: Future[float | None] = Future()
        start_daemon("ftkit-squeue", lambda: answer.set_result(self._read_end()))
        return answer

    def _read_end(self) -> float | None:
        """Return the job's end, or None if Slurm is already stopping the job or does not say."""
        command = ["squeue", "--noheader", f"--jobs={self._id}", "--format=%A %T %e"]
        with suppress(OSError, ValueError, subprocess.TimeoutExpired):
            text = subprocess.run(
                command, env=self._env, capture_output=True, text=True, timeout=_RETRY_S, check=False
            ).stdout
            # The id of an array's last task selects all its tasks. A job is briefly SIGNALING while it gets
            # the signals that announce a preemption.
            if found := re.search(rf"^{self._id} (?:RUNNING|SIGNALING) (\d+)$", text, re.M):
                return _monotonic(found[1])
        return None


def _monotonic(timestamp: str) -> float:
    return time.monotonic() + float(timestamp) - time.time()
