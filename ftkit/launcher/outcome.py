"""Decide the exit code of a replica group from the ways in which its ranks have ended.

The code tells a scheduler whether to start the group again. This module performs no I/O.
"""

from __future__ import annotations

import signal

import msgspec

from ftkit.errors import FINAL_EXIT, LEFT_EXIT


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """What is known so far about the end of a replica group. The group's nodes send it to each other."""

    code: int = 0
    """The exit code of the rank that failed first, or 0. As in a shell, signal n gives 128 + n."""
    cause: str = ""
    """The description of that failure."""
    asked: bool = False
    """Whether a signal or an operator has asked the group to leave."""
    finished: bool = False
    """Whether the group has declared training complete."""
    unsaved: bool = False
    """Whether the checkpoint of the group's last step has failed."""

    def merge(self, later: Outcome) -> Outcome:
        """Return this outcome combined with a later one.

        The first failure counts, because it causes the others. Exit code 2 is the exception. A rank that
        reports a wrong setting may exit more slowly than the ranks that merely notice its departure.
        """
        counts = later if not self.code or later.code == FINAL_EXIT != self.code else self
        return Outcome(
            code=counts.code,
            cause=counts.cause,
            asked=self.asked or later.asked,
            finished=self.finished or later.finished,
            unsaved=self.unsaved or later.unsaved,
        )

    def verdict(self) -> tuple[int, str]:
        """Return the exit code of the group, and its explanation."""
        # A rank that has no manager yet (it is still importing) dies from SIGTERM and loses nothing.
        stopped = self.asked and self.code == 128 + signal.SIGTERM
        if stopped or self.code == LEFT_EXIT or (self.asked and not self.code and not self.finished):
            return LEFT_EXIT, "the group has left on request and should be started again"
        if self.code == FINAL_EXIT:
            return self.code, f"{self.cause}, and a restart cannot fix that error"
        if self.unsaved and not self.code:
            return FINAL_EXIT, "the script has finished, but its last checkpoint has failed"
        return self.code, self.cause or "the script has finished"
