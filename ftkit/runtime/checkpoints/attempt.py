"""Write one rank's part of a checkpoint, and wait until the whole checkpoint is complete.

Several replicas, called writers, divide the work. Each of their ranks stores its part of the state (a share).
The rank then stores a receipt, which says that the share is complete.

Rank 0 of the first writer waits for all receipts and then writes the manifest file. Writing the manifest
commits the checkpoint. That rank also deletes old checkpoints. All other ranks wait for the manifest.

The writers communicate only through storage, so a checkpoint completes even if no further step follows.
"""

from __future__ import annotations

import enum
import logging
import math
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.share import Share
from ftkit.checkpoint.store import Checkpoint, CheckpointStore, Receipt
from ftkit.config import Settings
from ftkit.core.checkpoints import AUTO
from ftkit.core.model import Quorum, QuorumMember, Version
from ftkit.errors import CheckpointError
from ftkit.runtime.checkpoints.claim import Claim
from ftkit.runtime.checkpoints.contents import PROVISIONAL, Reason
from ftkit.runtime.checkpoints.membership import Attendance
from ftkit.runtime.checkpoints.origin import CheckpointOrigin

logger = logging.getLogger(__name__)

PROOF_S = 0.5
"""For how many seconds a replica may assume that it is still in the job after it has checked that.

A replica needs such a check before it completes or deletes a checkpoint.
"""
_FIRST_PAUSE_S = 0.005
_LAST_PAUSE_S = 1.0


class WriteResult(enum.Enum):
    """The result of one rank's attempt to write a checkpoint."""

    COMMITTED = "the checkpoint exists"
    LOST = "a writer has died or was excluded, or the attempt was stopped"
    LATE = "a writer is alive, but its share has not arrived"
    FAILED = "the checkpoint can never be committed, because of an error on this rank"


@dataclass(frozen=True)
class Directory:
    """The checkpoint directory, and the objects that check whether this rank may write there.

    `claim` checks that no other job has taken the directory. `membership` checks that this replica is still
    in the job. `origin` tells which checkpoints are the job's own past.
    """

    settings: Settings
    store: CheckpointStore
    claim: Claim
    membership: Attendance
    training: int = 0
    """The index of the current training, in a script that runs several in sequence."""
    is_trial: bool = False
    """Whether that training is a trial of a search, which has a directory of its own."""
    origin: CheckpointOrigin = field(default_factory=CheckpointOrigin)

    def lineage(self) -> Lineage:
        """Return the lineage of the running state. This may read the directory."""
        return self.origin.lineage(self.store, self.claim.token)


@dataclass(frozen=True, kw_only=True)
class Assignment:
    """The plan for writing one checkpoint, including its name and the replicas that write it.

    All replicas that write a part of the checkpoint use the same plan.
    """

    name: str
    version: Version
    quorum: Quorum
    writers: tuple[QuorumMember, ...]
    info: Mapping[str, object]
    is_last: bool = False
    """Whether all other replicas in `quorum` stop training permanently after this checkpoint.

    An example is the checkpoint that all replicas write together at the end of training.
    """


class SaveAttempt:
    """One rank's part in writing one checkpoint."""

    def __init__(self, directory: Directory, assignment: Assignment, share: Share) -> None:
        self._directory = directory
        self._store = directory.store
        self.assignment = assignment
        self.share = share
        self.commits = share.writer == 0 and share.rank == 0
        """Whether this rank completes the checkpoint, by writing the manifest once all parts are stored."""
        self.committed: Checkpoint | None = None
        """The checkpoint, once this rank has completed it."""
        self.write_s = 0.0
        self.error: Exception | None = None
        self._stopped = threading.Event()
        self.has_failed_elsewhere = False
        self._proven_until = -math.inf

    def stop(self, *, has_failed: bool = False) -> None:
        """Stop waiting for the replicas that write the other parts of the checkpoint.

        Pass `has_failed=True` if one of those replicas has reported an error.
        """
        self.has_failed_elsewhere = self.has_failed_elsewhere or has_failed
        self._stopped.set()

    def write(self) -> bool:
        """Write this rank's part of the checkpoint to storage, and return whether that succeeded."""
        began = time.monotonic()
        is_final = self.assignment.info["reason"] == Reason.FINAL.value
        with self._catching():
            self._store.write(self.assignment.name, self.share, verify_all=is_final)
        self.write_s = time.monotonic() - began
        return self.error is None

    def complete(self, patience_s: float) -> WriteResult:
        """Wait until all replicas have written their parts and the checkpoint is committed.

        Call this method after `write`. The timeout is `patience_s` seconds or twice the duration of `write`,
        whichever is longer.
        """
        outcome = WriteResult.FAILED if self.commits else WriteResult.LOST
        with self._catching():
            outcome = self._wait(time.monotonic() + max(patience_s, 2 * self.write_s))
        # Any other rank must keep the files, because the first writer may be committing them right now.
        if outcome is not WriteResult.COMMITTED and (self.commits or self.has_failed_elsewhere):
            self.discard()
        return outcome

    @contextmanager
    def _catching(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            if not isinstance(error, CheckpointError):
                logger.exception("unexpected error while writing a checkpoint")
            self.error = error

    def _wait(self, until: float) -> WriteResult:
        name = self.assignment.name
        writers = self.assignment.writers
        pause = _FIRST_PAUSE_S
        while True:
            # The order matters: a writer that left after its write must not look like a missing share.
            is_stopped = self._stopped.is_set()
            remaining = self._directory.membership.remaining(self.assignment.quorum, writers)
            if self.commits:
                receipts = self._store.receipts(name)
                if len(receipts) == self.share.writers * self.share.ranks and self._commit(receipts):
                    return WriteResult.COMMITTED
            elif self._store.is_committed(name):
                return WriteResult.COMMITTED
            if is_stopped or len(remaining) < len(writers):
                return WriteResult.LOST
            if time.monotonic() > until:
                return WriteResult.LATE
            self._stopped.wait(pause)
            pause = min(1.2 * pause, _LAST_PAUSE_S)

    def _commit(self, receipts: list[Receipt]) -> bool:
        name = self.assignment.name
        version = self.assignment.version
        info = self.assignment.info
        if not self._is_allowed():
            return False
        lineage = self._directory.lineage()
        settings = self._directory.settings
        self.committed = self._store.commit(
            name, receipts, info=info, number=version.epoch, lineage=lineage, allowed=self._is_allowed
        )
        if self.committed is None or info.get(PROVISIONAL):
            return self.committed is not None
        try:
            self._store.prune(
                settings.checkpoint_keep,
                keep_every=settings.checkpoint_keep_every,
                # A user who keeps fewer checkpoints than the default is short of space.
                keeps_older=settings.checkpoint_interval == AUTO and settings.checkpoint_keep >= 3,
                lineage=lineage,
                allowed=self._is_allowed,
            )
        except CheckpointError as error:
            logger.warning("could not delete old checkpoints: %s", error)
        return True

    def _is_allowed(self) -> bool:
        """Return whether this replica may complete or delete a checkpoint right now (invariant C2).

        The replica must still be in the job, and its job must still own the directory. The answer expires
        `PROOF_S` seconds after the check began. If the check itself takes longer, for example because the
        process was suspended, it is repeated.
        """
        while time.monotonic() >= self._proven_until:
            self._directory.claim.check()  # Storage may be slow, so its answer does not count as time.
            began = time.monotonic()
            quorum = self.assignment.quorum
            is_last = self.assignment.is_last or len(quorum.members) == 1
            if not self._directory.membership.is_proven(quorum, is_last=is_last):
                return False
            self._proven_until = began + PROOF_S
        return True

    def discard(self) -> None:
        """Delete the files of a checkpoint that can never be completed, so that they do not fill the disk."""
        try:
            if self._is_allowed():
                self._store.discard(self.assignment.name)
        except CheckpointError as error:
            logger.debug("could not delete the incomplete checkpoint %s: %s", self.assignment.name, error)

    @property
    def cannot_be_shared(self) -> bool:
        """Whether the checkpoint failed because the parts from different replicas do not fit together.

        This happens if the states of the replicas do not consist of the same tensors.
        """
        return type(self.error) is CheckpointError
