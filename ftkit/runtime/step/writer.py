"""Decide whether this replica group is the one that writes the script's own checkpoints."""

from __future__ import annotations

from collections.abc import Sequence

from ftkit.runtime.step.standing import Standing
from ftkit.runtime.step.training_step import TrainingStep


class Writer:
    """The result of the last vote, and the duty to save that follows from it."""

    def __init__(self, step: TrainingStep, standing: Standing) -> None:
        self._rank = step.rank
        self._standing = standing
        self.committed = self._is_chosen = False
        """Whether the replicas accepted the last step, and whether this group was chosen to save it."""
        self.round: Sequence[str] = ()
        """In local training, the members of the last round, if this group was among them."""

    @property
    def saves(self) -> bool:
        """Whether this group should save. A restarted writer keeps the duty that its last start has left."""
        return self._rank.repeats_end if self._rank.repeater else self._is_chosen

    @property
    def has_trained(self) -> bool:
        """Whether this group has taken part in the last step or round, and that was committed."""
        return self.committed or bool(self.round)

    def follow_vote(self, *, committed: bool) -> None:
        """Let the first member of the present quorum save a committed step.

        This cannot wait, because the first member of the next quorum may have yet to heal.
        """
        self.committed = committed
        self._is_chosen = committed and self._standing.participating_rank() == 0

    def choose(self) -> None:
        """Let the first member save, even if no step was committed since a resume."""
        self._is_chosen = self._rank.role.may_save and self._standing.participating_rank() == 0

    def take_over(self) -> None:
        """Let this group save until the next step. All its ranks must make this call."""
        self._is_chosen = True

    def resign(self) -> None:
        """Keep this group from saving until it is chosen again."""
        self._is_chosen = False

    def records_end(self) -> bool:
        """Return whether this group records the end of the training, possibly for a writer that is lost."""
        standing = self._standing
        stands_in = self.committed and (
            standing.errored() is not None or standing.participating_rank() == 0 or self._rank.outlasts_writer
        )
        return (self.saves or stands_in) and not standing.is_left_out()
