"""Watch the script's training loop, to tell whether a resume could make it run one step too many.

Take the loop `while manager.current_step() < total`. Its first test reads step 0, because the checkpoint is
not loaded yet. The loop therefore always begins one step, even if the checkpoint already holds the last step.

ftkit guards against this by discarding the first step after a resume. That is costly, because the checkpoint
must be read again if training continues. Each checkpoint therefore records whether the loop was certain to
continue. A resume from such a checkpoint discards no step.
"""

from __future__ import annotations

from typing import Any

from ftkit.core.script import Script, Stage
from ftkit.runtime.state.rewind import Rewind
from ftkit.runtime.step.passes import Passes


class LoopWatch:
    """Records when the script reads the step number, begins a step and completes a step."""

    def __init__(self, script: Script, passes: Passes, rewind: Rewind) -> None:
        self._script = script
        self._passes = passes
        self._rewind = rewind
        self._is_exiting = False
        self._has_read = self._reads_within_steps = self._has_begun = False
        self._commits = 0
        self.is_managed = False
        """Whether the loop is `manager.epochs` or `manager.steps`, which never run a step too many."""
        self.repeats_end = False
        """Whether the loaded state makes the script run the code at the end of its epoch again."""

    def is_own(self) -> bool:
        """Return whether the script counts by itself, without ftkit's loops or a framework."""
        return not (self.is_managed or self._passes.has_framework)

    def place(self) -> int:
        """Return a number for the script's epoch and its stage in that epoch."""
        return len(Stage) * self._script.epoch + self._script.stage

    def note_exit(self) -> None:
        """Record that this replica is about to exit."""
        self._is_exiting = True

    def position(self, *, has_finished: bool, is_replicated: bool = True) -> dict[str, Any]:
        """Return the job's position. A framework's script skips the tail after its own checkpoint.

        It also skips a tail in which it has exited, unless a notice has interrupted a validation there.
        `is_replicated` is False for the script's own checkpoints, which hold its objects as they are.
        """
        is_owed = not self._is_exiting or self._rewind.is_interrupted or not self._script.has_tail_mark
        repeats = (is_replicated and is_owed) or not self._passes.has_framework
        return self._script.position(has_finished=has_finished, skips_tail=not repeats)

    def is_tail_repeated(self, *, has_finished: bool) -> bool:
        """Return whether a replica that received the state now would run this tail from its start."""
        return self._script.has_tail_mark and "stage" in self.position(has_finished=has_finished)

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
