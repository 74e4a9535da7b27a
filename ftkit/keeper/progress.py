"""The shared memory in which each rank notes its step and phase, and from which its keeper reads them.

It belongs to rank 0, has one slot per rank, and is there until the last process that has mapped it ends. A
rank writes with a single `struct.pack_into`, which takes a microsecond, so that it can note each phase of
each step. Times are CLOCK_MONOTONIC, which all processes of a machine share. The slot also holds a mutex that
tells the keeper when the rank's process ends (`robust_mutex.py`).
"""

from __future__ import annotations

import enum
import logging
import mmap
import os
import struct

import msgspec

from ftkit.core.model import Version
from ftkit.errors import KeeperError
from ftkit.keeper.linux import make_memory
from ftkit.keeper.robust_mutex import SIZE, RobustMutex

logger = logging.getLogger(__name__)

_SLOT = 192
_RECORD = struct.Struct("<QqqiidqddqqqqQ")
"""The fields of `RankProgress`, with `mark` once more at the end: unequal while it is being written."""
_MUTEX_AT = _SLOT - SIZE


class StepPhase(enum.IntEnum):
    """What a training thread is doing, as `ftkit status` shows it."""

    STARTING = 0
    WAITING = 1
    """For a quorum."""
    CONFIGURING = 2
    HEALING = 3
    COMPUTE = 4
    VOTING = 5
    LEAVING = 6


class RankProgress(msgspec.Struct):
    """What one rank has noted."""

    mark: int = 0
    """Counts the notes; 0: the rank has not written yet."""
    version: Version = Version(0, 0)
    phase: StepPhase = StepPhase.STARTING
    pending: int = 0
    """Collectives that wait for peers."""
    since: float = 0.0
    """When the phase began, or something else has last shown that the rank goes on."""
    inner_steps: int = 0
    """Steps of the script's own optimizer with local training, whose rounds are the manager's steps."""
    compute_s: float = 0.0
    """In all committed steps, as `wait_s`."""
    wait_s: float = 0.0
    bytes_healed: int = 0
    committed: int = 0
    drifted: int = 0
    """How often it healed because its state differed from the others'."""
    drifted_at: int = 0
    """The last step at which it did."""


def make_progress_memory(num_ranks: int) -> int:
    """Return a descriptor of new memory; other processes find it by `progress_path` while that is open."""
    descriptor = make_memory("ftkit-progress")
    # Reserve the space now: SIGBUS would kill a rank that writes when there is none left.
    os.posix_fallocate(descriptor, 0, num_ranks * _SLOT)
    memory = mmap.mmap(descriptor, 0)
    try:
        for rank in range(num_ranks):
            RobustMutex(memory, rank * _SLOT + _MUTEX_AT).make()
    except (OSError, AttributeError) as error:
        logger.info("the ends of processes will be noticed by their pidfds only: %s", error)
    return descriptor


def progress_path(descriptor: int) -> str:
    """Return where other processes of this machine can open the memory."""
    return f"/proc/{os.getpid()}/fd/{descriptor}"


class _Slots:
    """The mapped memory."""

    def __init__(self, path: str) -> None:
        try:
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        except OSError as error:
            raise KeeperError(f"the progress memory {path} cannot be opened: {error.strerror}") from None
        self.memory = mmap.mmap(self._descriptor, 0)

    def mutex(self, rank: int) -> RobustMutex:
        """Return the mutex that this rank holds while it lives, in a mapping that `close` leaves open."""
        return RobustMutex(mmap.mmap(self._descriptor, 0), rank * _SLOT + _MUTEX_AT)

    def close(self) -> None:
        """Unmap it."""
        self.memory.close()
        os.close(self._descriptor)


class ProgressWriter(_Slots):
    """Writes one rank's slot, in the trainer. Not thread-safe."""

    def __init__(self, path: str, rank: int) -> None:
        super().__init__(path)
        self._at = rank * _SLOT
        if self._at + _SLOT > len(self.memory):
            raise KeeperError(f"the progress memory {path} has no slot for rank {rank}")
        try:
            self.mutex(rank).hold()
        except (OSError, AttributeError) as error:
            logger.info("the end of this process will be noticed by its pidfd only: %s", error)

    def write(self, progress: RankProgress) -> None:
        """Note where the rank is, and count that."""
        progress.mark += 1
        mark, version, *rest = msgspec.structs.astuple(progress)
        _RECORD.pack_into(self.memory, self._at, mark, *version, *rest, mark)


class ProgressReader(_Slots):
    """Reads all slots, in the keeper."""

    def read(self, rank: int) -> RankProgress:
        """Return a rank's slot; one that is being written at this moment is read again."""
        for _ in range(100):
            mark, quorum, step, phase, *rest, last = _RECORD.unpack_from(self.memory, rank * _SLOT)
            if mark == last:
                break
        return RankProgress(mark, Version(quorum, step), StepPhase(phase), *rest)
