"""Publish the training thread's progress in shared memory, where the keeper reads it.

Each update is one copy of a small record, which is cheap enough for every phase of every step.
"""

from __future__ import annotations

import time

from ftkit.core.model import Version
from ftkit.keeper.progress import ProgressWriter, RankProgress, StepPhase


class ProgressReporter:
    """Writes one rank's progress to shared memory for the keeper process.

    Nothing is written before `open` is called, or if the keeper runs on another host.
    """

    def __init__(self) -> None:
        """Create a reporter that does not write yet."""
        self._writer: ProgressWriter | None = None
        self._now = RankProgress(since=time.monotonic())

    def open(self, path: str, rank: int) -> None:
        """Start writing to the keeper's progress file."""
        self._writer = ProgressWriter(path, rank) if path else None

    def mark(self, phase: StepPhase) -> None:
        """Record that the step has entered `phase`."""
        self._now.phase = phase
        self._now.is_between_steps = False
        self._go_on()

    def return_to_script(self) -> None:
        """Record that the script's own code is running again, after a wait for the other replicas.

        The script may not have begun a step yet.
        """
        if self._now.phase not in (StepPhase.COMPUTE, StepPhase.VOTING):
            self._now.phase = StepPhase.COMPUTE
            self._go_on()

    def pending(self, num: int, *, blocked: bool = False) -> None:
        """Record that `num` collectives are waiting for other replicas.

        `blocked` means that one of them has waited for a long time. The keeper then knows that this rank is
        waiting, not hanging.
        """
        self._now.pending = num
        self._now.blocked = blocked
        self._write()

    def between_steps(self, is_between_steps: bool) -> None:
        """Record whether the script may be doing its own work, such as an evaluation, for the next write."""
        self._now.is_between_steps = is_between_steps

    def note_rehearsal(self, since: float) -> None:
        """Record the monotonic time at which a rehearsal has begun, or 0 when it has ended."""
        self._now.rehearses_since = since
        self._go_on()

    def watched_by(self, thread_id: int) -> None:
        """Record the operating system's id of the watchdog thread, which reports the pending collectives."""
        self._now.watchdog = thread_id

    @property
    def section(self) -> tuple[bytes, float]:
        """The name and time limit of the `Manager.section` block that the script is in.

        Outside such a block, the name is empty.
        """
        return self._now.section, self._now.section_s

    def enter_section(self, name: bytes, limit_s: float) -> None:
        """Record that the script has entered a `Manager.section`, or has returned to an outer section."""
        self._now.section = name
        self._now.section_s = limit_s
        self._go_on()

    @property
    def num_inner_steps(self) -> int:
        """How many local optimizer steps of LocalSGD or DiLoCo this process has made."""
        return self._now.inner_steps

    def inner_step(self) -> None:
        """Count one local optimizer step of LocalSGD or DiLoCo.

        The reported phase does not change. Any thread may call this method.
        """
        self._now.inner_steps += 1
        self._go_on()

    @property
    def since(self) -> float:
        """The monotonic time of this rank's last progress."""
        return self._now.since

    def note_overdue(self, since: float) -> None:
        """Record that the peers have waited too long at a round, unless there is progress after `since`."""
        self._now.overdue_since = since

    @property
    def is_overdue(self) -> bool:
        """Whether this rank has made no progress since `note_overdue`."""
        return self._now.is_overdue

    def committed(self, version: Version) -> None:
        """Record that a step was committed."""
        self._now.version = version
        self._now.committed += 1
        self._now.phase = StepPhase.COMPUTE
        self._now.is_between_steps = True
        self._go_on()

    def transfer(self, done: int, total: int) -> None:
        """Record how many of the `total` bytes of a long state transfer have arrived.

        Pass two zeros when the transfer ends.
        """
        self._now.transfer_done = done
        self._now.transfer_total = total
        self._write()

    def healed(self, num_bytes: int, version: Version) -> None:
        """Record that this rank has received the training state `version` from its peers."""
        self._now.version = version
        self._now.bytes_healed += num_bytes
        self._go_on()

    def drifted(self, version: Version) -> None:
        """Record that this replica's state had diverged from its peers' at `version`."""
        self._now.drifted, self._now.drifted_at = self._now.drifted + 1, version.step

    def close(self) -> None:
        """Stop writing."""
        self._writer = None

    def _go_on(self) -> None:
        self._now.pending = 0
        self._now.blocked = False
        self._now.since = time.monotonic()
        self._write()

    def _write(self) -> None:
        if self._writer is not None:
            self._writer.write(self._now)
