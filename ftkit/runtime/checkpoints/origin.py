"""Remember the checkpoint that the job has resumed from, so that any replica can work out its lineage."""

from __future__ import annotations

from ftkit.checkpoint.lineage import Lineage
from ftkit.checkpoint.store import Checkpoint, CheckpointStore


class CheckpointOrigin:
    """The checkpoint from which the running state descends.

    A replica that joins a running job reads no checkpoint. It receives `stamp` from its peers, and looks the
    lineage up in the directory when it first needs it.
    """

    def __init__(self) -> None:
        self.stamp = 0
        """The time of the checkpoint in microseconds, or 0 if the job has started from the beginning."""
        self._known = (0, Lineage())
        """The last lineage that this rank has worked out, and the stamp that it belongs to."""

    def set(self, checkpoint: Checkpoint | None, run: int) -> None:
        """Record that the run continues from `checkpoint`, or starts from the beginning."""
        self.stamp = 0 if checkpoint is None else _stamp(checkpoint)
        self._known = self.stamp, Lineage.after(checkpoint, run)

    def lineage(self, store: CheckpointStore, run: int) -> Lineage:
        """Return the lineage of the running state. `run` is the token of the job's lock on the directory."""
        stamp, known = self._known
        if (stamp, known.run) == (self.stamp, run):
            return known
        stamp = self.stamp
        for one in store.checkpoints():
            is_own = Lineage.of(one).run == run
            if is_own or (stamp and _stamp(one) == stamp):
                known = Lineage.of(one) if is_own else Lineage.after(one, run)
                self._known = stamp, known
                return known
        return Lineage(run)


def _stamp(checkpoint: Checkpoint) -> int:
    return int(checkpoint.time * 1e6)
