"""Decide whether an iteration of the script's loop is kept or repeated, and where the members may change.

An iteration may make several updates, as a GAN does for its discriminator and then for its generator. Each
vote commits weights, but the iteration is kept only if all of its updates are committed, and if no replica
that holds one of its batches is lost between them. Otherwise it is *spoiled*. Replicas join and leave only
at the *top* of the loop, before the first update.

A failure can interrupt one replica in the discriminator's step before another replica has begun that step.
The first replica then moves on to the generator, and they would average gradients of different parameters. A
replica that is *out of step* in this way skips the remaining updates of its iteration.

`Iteration` owns the position in the loop. Between two steps, it is the one that its `Turns` predict.

The module has no I/O. `Rank` reports the commits, and `loop/iterations.py` carries out the outcome for
plain loops and for all adapters.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import Enum, auto

from ftkit.core.status import Greeting, GroupStatus
from ftkit.core.turns import Turns


class IterationProgress(Enum):
    """What the votes of an iteration have decided so far."""

    CLOSED = auto()
    """No loop has declared an iteration, so each vote is final."""
    OPEN = auto()
    COMMITTED = auto()
    FAILED = auto()
    """No update is committed, so the iteration repeats as any failed step does."""
    SPOILED = auto()
    """Some updates are committed, and others are lost."""


_AFTER_COMMIT = {
    IterationProgress.OPEN: IterationProgress.COMMITTED,
    IterationProgress.FAILED: IterationProgress.SPOILED,
}
_AFTER_FAILURE = {
    IterationProgress.OPEN: IterationProgress.FAILED,
    IterationProgress.COMMITTED: IterationProgress.SPOILED,
}


class Iteration:
    """This rank's running iteration, and its place among that iteration's updates."""

    def __init__(self) -> None:
        self.progress = IterationProgress.CLOSED
        self.can_undo = False
        self._holders: set[str] = set()
        """The replicas on whose batches the committed updates have trained."""
        self.turns = Turns()
        """The order of the script's updates. The optimizers and the loops report their events to it."""
        self._begun_at: int | None = None
        """The place of the step that has begun, until its vote. A step keeps its place even if it fails."""
        self._skips_from: int | None = None
        """The latest place at which this rank was found to be out of step."""
        self.is_ahead = False
        """Whether this rank must wait until another rank of its replica group has left a failed step.

        This happens if the failure occurred after the other rank began the step, but before this rank did.
        """
        self._is_interrupted = False
        """Whether a quorum has failed since the top of the loop. A bare loop declares no `progress`."""
        self._has_top = False
        """Whether it was known, when the latest step began, which update comes first in an iteration.

        Until then, the replicas cannot compare their positions in the loop. They all report position 0.
        """

    # -- keeping or repeating --------------------------------------------------------------------------

    def open(self, *, can_undo: bool) -> None:
        """Begin an iteration. `can_undo` says whether it has a savepoint."""
        self.progress = IterationProgress.OPEN
        self.can_undo = can_undo

    def commit(self) -> bool:
        """Record a committed update, and return whether it completes an iteration without any failure."""
        self.progress = _AFTER_COMMIT.get(self.progress, self.progress)
        return self.is_at_top and not (self._is_interrupted or self.is_repeated)

    def fail(self) -> None:
        """Record a failed update."""
        self.progress = _AFTER_FAILURE.get(self.progress, self.progress)

    def cut_short(self) -> None:
        """Record that no further update can be committed, so that a checkpoint gets no half iteration."""
        if not self.is_at_top:
            self.fail()

    def interrupt(self) -> None:
        """Record that the quorum has failed."""
        self._is_interrupted = not self.is_at_top

    def rely_on(self, holders: Collection[str]) -> None:
        """Record that the committed update has trained on the batches of these replicas."""
        if holders and not self.can_undo and self.progress is not IterationProgress.CLOSED:
            # It has drawn what earlier ones lost.
            self.progress = IterationProgress.COMMITTED
            self._holders = set()
        if self.is_intact:
            self._holders.update(holders)

    def admits(self, members: Iterable[str]) -> bool:
        """Return whether these members may commit the next update. A lost holder spoils the iteration.

        If the iteration can be undone, the vote must then fail, because its update would be undone anyway.
        """
        if self._holders.issubset(members):
            return True
        self.fail()
        return not self.can_undo

    @property
    def is_intact(self) -> bool:
        """Whether the iteration has committed updates, and has lost none."""
        return self.progress is IterationProgress.COMMITTED

    @property
    def is_repeated(self) -> bool:
        """Whether the iteration runs again, whatever its further votes decide."""
        return self.can_undo and self.must_repeat

    @property
    def must_repeat(self) -> bool:
        """Whether the iteration is undone if it ends now. Otherwise any failed updates are skipped."""
        return self.progress is IterationProgress.FAILED or (
            self.progress is IterationProgress.SPOILED and self.can_undo
        )

    def receive(self) -> None:
        """Record that a heal has replaced the state, and with it the savepoint and the committed updates."""
        self.progress = IterationProgress.FAILED if self.must_repeat else IterationProgress.CLOSED
        self.can_undo = False
        self._holders = set()

    def close(self) -> None:
        """End the iteration."""
        self.progress = IterationProgress.CLOSED
        self.can_undo = False
        self._holders = set()

    # -- joining, leaving and staying in step ----------------------------------------------------------

    @property
    def place(self) -> int:
        """The index of the current or next optimizer step in the iteration. A joiner begins at index 0."""
        begun_at = self._begun_at  # Another thread may end the step meanwhile.
        return self.turns.following if begun_at is None else begun_at

    @property
    def _has_begun(self) -> bool:
        return self._begun_at is not None

    @property
    def is_at_top(self) -> bool:
        """Whether the next update is the first of an iteration, so that a replica may join or leave."""
        begun_at = self._begun_at
        return (self.turns.following if begun_at is None else begun_at) == 0

    @property
    def is_out_of_step(self) -> bool:
        """Whether the peers are at another update, so that this rank commits nothing in this iteration."""
        skips_from = self._skips_from
        return skips_from is not None and self.place >= skips_from  # A lower place is in a new iteration.

    def _skip_if(self, is_out_of_step: bool) -> None:
        self._skips_from = self.place if is_out_of_step else None

    def begin(self, *, can_commit: bool = True) -> None:
        """Record that a step begins. A quorum that cannot commit skips the rest of an iteration."""
        self._begun_at = place = self.place
        self._has_top = self.turns.has_top
        self._is_interrupted &= place > 0
        self._skips_from = place if self.is_out_of_step or (place > 0 and not can_commit) else None

    def end(self) -> None:
        """Record that the step is over, committed or not, and move to the place that `turns` predicts."""
        was_out_of_step = self.is_out_of_step
        self._begun_at = None
        self._skips_from = self.place if was_out_of_step and not self.is_at_top else None

    @property
    def position(self) -> int:
        """This rank's position in the training loop, for its `Greeting`."""
        return 2 * self.place + self._has_begun if self._has_top or self.can_undo else 0

    def met(self, greetings: Greeting) -> None:
        """Check whether all replicas are at the same position in the training loop.

        If the positions differ, a rank in the middle of an iteration commits nothing more in that iteration.
        """
        differ = greetings.max_position != greetings.min_position
        self._skip_if(differ and (self.place > 0 or self._has_begun))

    def group_status(self) -> tuple[int, int]:
        """Return this class's fields of `GroupStatus`."""
        return self.is_out_of_step, self._has_begun

    def apply_group_status(self, status: GroupStatus) -> None:
        """Adopt the combined loop status of the replica group, so that all its ranks run the same steps.

        Ranks that ran different steps would deadlock in the group's own collectives, such as those of FSDP.
        """
        self._skip_if(bool(status.is_out_of_step))
        self.is_ahead = status.has_begun > self._has_begun
