"""Tell from the calls of a training loop whether it could run past its last step after a resume.

`while manager.current_step() < total` reads 0 before the checkpoint is loaded, so it always begins one step.
That step must be discarded if the checkpoint may hold the last step. A discarded step costs a second read of
the checkpoint, so each checkpoint records whether its loop was known to continue.
"""

from __future__ import annotations


class LoopWatch:
    """What one rank has seen of the script's training loop."""

    def __init__(self) -> None:
        self._has_read = self._reads_within_steps = self._has_begun = False
        self._commits = 0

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
        """Whether the loop is known to want another step after the last committed one.

        A loop that ends with `zero_grad()` begins a step before it tests its condition. Such a loop has read
        the step number within a step by the time of its second commit.
        """
        return self._has_begun and self._commits > 1 and not self._reads_within_steps

    @property
    def relies_on_old_step(self) -> bool:
        """Whether the loop may be beginning a step because of a step number that a resume now changes."""
        return self._has_read and self._has_begun
