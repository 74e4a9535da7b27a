"""Watch the script's training loop, to tell whether a resume could make it run one step too many.

Take the loop `while manager.current_step() < total`. Its first test reads step 0, because the checkpoint is
not loaded yet. The loop therefore always begins one step, even if the checkpoint already holds the last step.

ftkit guards against this by discarding the first step after a resume. That is costly, because the checkpoint
must be read again if training continues. Each checkpoint therefore records whether the loop was certain to
continue. A resume from such a checkpoint discards no step.
"""

from __future__ import annotations

from collections.abc import Callable


class LoopWatch:
    """Records when the script reads the step number, begins a step and completes a step."""

    def __init__(self) -> None:
        self._has_read = self._reads_within_steps = self._has_begun = False
        self._commits = 0
        self.is_own: Callable[[], bool] = lambda: True
        """Returns whether the script counts by itself, without ftkit's loops or a framework."""
        self.place: Callable[[], int] = int
        """Returns a number for the script's epoch and its stage in that epoch."""
        self.is_managed = False
        """Whether the loop is `manager.epochs` or `manager.steps`, which never run a step too many."""
        self.repeats_end = False
        """Whether the loaded state makes the script run the code at the end of its epoch again."""

    def read(self, *, is_within_step: bool) -> None:
        """Record that the script has read the step number."""
        self._has_read = True
        self._reads_within_steps |= is_within_step

    def begin(self) -> None:
        """Record that the script has asked to begin a step."""
        self._has_begun = True

    def commit(self) -> None:
        """Record that a step was committed."""
        self._has_begun = False
        self._commits += 1

    @property
    def continues(self) -> bool:
        """Whether the training loop is certain to run another step after the last completed one.

        Normally this is certain once the script has begun the next step. However, `zero_grad()` also begins a
        step, and some loops call it at the end of their body, before they test their condition.

        ftkit recognizes such a loop because it reads the step number in the middle of a step. The value is
        False for such a loop. It is also False for the first two steps, which are needed to recognize one.
        """
        return self._has_begun and self._commits > 1 and not self._reads_within_steps

    @property
    def relies_on_old_step(self) -> bool:
        """Whether the script may have begun a step because it read the step number before the resume.

        This is assumed if the script has both read the step number and begun a step. For example, the script
        may have entered its loop only because `current_step()` still returned 0.
        """
        return self._has_read and self._has_begun
