"""The shared memory in which each rank records its step and phase for its keeper to read.

Rank 0 creates the memory, which has one slot per rank and exists until the last process that mapped it exits.
A write is a single copy of the record and takes about a microsecond, so a rank can record every phase of
every step. Times use CLOCK_MONOTONIC, which all processes on a machine share. Each slot also holds a mutex
through which the keeper detects the rank's exit (`robust_mutex.py`).
"""

from __future__ import annotations

import enum
import logging
import mmap
import os
import struct
import weakref

import msgspec

from ftkit.core.model import Version
from ftkit.errors import KeeperError
from ftkit.keeper.linux import make_memory
from ftkit.keeper.robust_mutex import SIZE, RobustMutex

logger = logging.getLogger(__name__)

_SLOT = 256
_RECORD = struct.Struct("<Qqqiidqqqqq??iqqddd48sQ")
"""The binary layout of one `RankProgress` in shared memory.

The write counter `mark` is stored twice, at the start and at the end. If a reader sees two different
counters, the rank was in the middle of a write.
"""
_MUTEX_AT = _SLOT - SIZE


class StepPhase(enum.IntEnum):
    """What a training thread is doing, as `ftkit status` shows it."""

    STARTING = 0
    WAITING = 1
    """The thread is waiting for a quorum."""
    CONFIGURING = 2
    HEALING = 3
    COMPUTE = 4
    VOTING = 5
    LEAVING = 6


class RankProgress(msgspec.Struct):
    """The progress that one rank has recorded."""

    mark: int = 0
    """The number of writes so far. It is 0 if the rank has not written yet."""
    version: Version = Version(0, 0)
    phase: StepPhase = StepPhase.STARTING
    pending: int = 0
    """The number of collectives that are waiting for peers."""
    since: float = 0.0
    """The monotonic time at which the rank last made progress, for example by starting a new phase."""
    inner_steps: int = 0
    """The number of optimizer steps that the rank has made with LocalSGD or DiLoCo.

    These steps are counted separately, because `Manager` counts only the synchronizations between replicas.
    """
    bytes_healed: int = 0
    committed: int = 0
    drifted: int = 0
    """How often the rank's training state was found to differ from that of the other replicas.

    Each time, the rank replaced its state with a copy from a peer.
    """
    drifted_at: int = 0
    """The step at which the state last diverged."""
    blocked: bool = False
    """Whether a collective has been waiting for peers for longer than a short threshold."""
    is_between_steps: bool = False
    """Whether the script is outside a step's passes, vote and update, and so may be evaluating or saving."""
    watchdog: int = 0
    """The kernel's id of the rank's watchdog thread, or 0.

    That background thread keeps `pending`, `blocked` and `is_between_steps` up to date.
    """
    transfer_done: int = 0
    transfer_total: int = 0
    """The total bytes of a long state transfer to this rank, or 0 if there is no such transfer.

    `transfer_done` is the number of bytes that have arrived.
    """
    rehearses_since: float = 0.0
    """The monotonic time since which the rank has been rehearsing its first step, or 0."""
    overdue_since: float = -1.0
    """The value that `since` had when the rank last kept a round of local training waiting for too long."""
    section_s: float = 0.0
    """The time limit in seconds of the `Manager.section` block that the script is in, or 0 for none."""
    section: bytes = b""
    """The name of the `Manager.section` block that the script is in. Only 48 bytes are stored."""

    @property
    def is_overdue(self) -> bool:
        """Whether the rank has missed a round of local training, and has made no progress since."""
        return self.overdue_since == self.since

    @property
    def section_name(self) -> str:
        """The name of the `Manager.section` block that the script is in, or "" outside such a block."""
        return self.section.decode(errors="ignore")


def make_progress_memory(num_ranks: int) -> int:
    """Create the shared memory in which the ranks record their progress, and return its file descriptor.

    Keep the descriptor open, because the path from `progress_path` refers to it.
    """
    descriptor = make_memory("ftkit-progress")
    # Reserve the space now. Otherwise a rank would die from SIGBUS if it wrote when none was left.
    os.posix_fallocate(descriptor, 0, num_ranks * _SLOT)
    memory = mmap.mmap(descriptor, 0)
    try:
        for rank in range(num_ranks):
            RobustMutex(memory, rank * _SLOT + _MUTEX_AT).make()
    except (OSError, AttributeError) as error:
        logger.info(
            "if a rank dies, ftkit will notice it later than usual, because the shared mutexes that signal "
            "an exit could not be created: %s",
            error,
        )
    return descriptor


def progress_path(descriptor: int) -> str:
    """Return the path at which other local processes can open the shared memory behind `descriptor`."""
    return f"/proc/{os.getpid()}/fd/{descriptor}"


class _Slots:
    """A memory map of the shared memory in which the ranks record their progress."""

    def __init__(self, path: str) -> None:
        try:
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            raise KeeperError(
                f"the shared memory for progress reports ({path}) cannot be opened: {error.strerror}"
            ) from None
        self._close_descriptor = weakref.finalize(self, os.close, self._descriptor)
        """A writer is only dropped, because another thread may still be writing."""
        self.memory = mmap.mmap(self._descriptor, 0)

    def mutex(self, rank: int) -> RobustMutex:
        """Return the mutex that a rank keeps locked for as long as its process lives.

        The keeper waits on this mutex to notice the rank's exit. The mutex stays usable after `close`.
        """
        return RobustMutex(mmap.mmap(self._descriptor, 0), rank * _SLOT + _MUTEX_AT)

    def close(self) -> None:
        """Unmap the shared memory and close its file descriptor."""
        self.memory.close()
        self._close_descriptor()


class ProgressWriter(_Slots):
    """Writes one rank's progress to the shared memory that the keeper reads.

    This class is not thread-safe.
    """

    def __init__(self, path: str, rank: int) -> None:
        super().__init__(path)
        self._at = rank * _SLOT
        if self._at + _SLOT > len(self.memory):
            raise KeeperError(f"the shared memory for progress reports ({path}) has no slot for rank {rank}")
        try:
            RobustMutex.hold(self._descriptor, self._at + _MUTEX_AT)
        except (OSError, AttributeError) as error:
            logger.info(
                "if this process dies, ftkit will notice it later than usual, because the shared mutex that "
                "signals its exit could not be locked: %s",
                error,
            )

    def write(self, progress: RankProgress) -> None:
        """Write this rank's progress to shared memory, after incrementing the counter `progress.mark`."""
        progress.mark += 1
        mark, version, *rest = msgspec.structs.astuple(progress)
        # `pack_into` would first clear the record, and a reader would take the zeros for progress.
        self.memory[self._at : self._at + _RECORD.size] = _RECORD.pack(mark, *version, *rest, mark)


class ProgressReader(_Slots):
    """Reads the progress of all ranks from shared memory. The keeper process uses this class."""

    def read(self, rank: int) -> RankProgress:
        """Return a rank's progress. Retry if the rank is writing its progress at the same moment."""
        for _ in range(100):
            mark, quorum, step, phase, *rest, section, last = _RECORD.unpack_from(self.memory, rank * _SLOT)
            if mark == last:
                break
        progress = RankProgress(mark, Version(quorum, step), StepPhase(phase), *rest)
        progress.section = section.rstrip(b"\0")
        return progress
