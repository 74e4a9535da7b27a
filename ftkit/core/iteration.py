"""Keep the replicas aligned in a training loop that steps several optimizers per iteration.

For example, a GAN steps the discriminator and then the generator. A failure can interrupt one replica in the
discriminator's step before another replica has begun that step. The first replica then moves on to the
generator, while the second is still at the discriminator. They would average gradients of different
parameters.

To prevent this mismatch, a replica that is in the middle of an iteration discards the remaining steps of that
iteration.
"""

from __future__ import annotations

from ftkit.core.status import Greeting, GroupStatus


class Iteration:
    """A tracker of which optimizer step of the training loop this rank is at.

    For example, one iteration of a GAN steps the discriminator and then the generator. All replicas must be
    at the same one of these steps when they average gradients.
    """

    def __init__(self) -> None:
        self.place = 0
        """The index of the current or next optimizer step within one iteration of the training loop.

        A replica that joins the job begins at index 0.
        """
        self.is_out_of_step = False
        """Whether the peers are at a different optimizer step of the loop iteration than this rank.

        If so, this rank commits nothing until the next iteration.
        """
        self.is_ahead = False
        """Whether this rank must wait until another rank of its replica group has left a failed step.

        This happens if the failure occurred after the other rank began the step, but before this rank did.
        """
        self._has_begun = False
        """Whether the current optimizer step has begun. The value stays True if that step fails."""
        self.is_spoiled = False
        """Whether a failure has interrupted this iteration, so that its later steps may be undone."""
        self.has_top = False
        """Whether it is known which optimizer step comes first in an iteration of the training loop.

        Until the first step is known, the replicas cannot compare their positions in the loop. They all
        report position 0.
        """

    def begin(self, *, can_commit: bool = True) -> None:
        """Record that a step begins. A quorum that cannot commit skips the rest of an iteration."""
        self._has_begun = True
        self.is_spoiled &= self.place > 0
        self.is_out_of_step |= self.place > 0 and not can_commit

    def end(self, following: int) -> None:
        """Record that the current optimizer step is over, whether it was committed or discarded.

        `following` is the index of the next step within the loop iteration. An index of 0 starts a new
        iteration.
        """
        self.place, self._has_begun = following, False
        self.is_out_of_step = self.is_out_of_step and following > 0

    @property
    def position(self) -> int:
        """This rank's position in the training loop, for its `Greeting`."""
        return 2 * self.place + self._has_begun if self.has_top else 0

    def met(self, greetings: Greeting) -> None:
        """Check whether all replicas are at the same position in the training loop.

        If the positions differ, a rank in the middle of an iteration commits nothing more in that iteration.
        """
        differ = greetings.max_position != greetings.min_position
        self.is_out_of_step = differ and (self.place > 0 or self._has_begun)

    def group_status(self) -> tuple[int, int]:
        """Return this class's fields of `GroupStatus`."""
        return self.is_out_of_step, self._has_begun

    def apply_group_status(self, status: GroupStatus) -> None:
        """Adopt the combined loop status of the replica group, so that all its ranks run the same steps.

        Ranks that ran different steps would deadlock in the group's own collectives, such as those of FSDP.
        """
        self.is_out_of_step = bool(status.is_out_of_step)
        self.is_ahead = status.has_begun > self._has_begun
