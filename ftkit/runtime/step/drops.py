"""Notice a script that drops batch after batch within one failed step.

Such a script never reaches a vote, so `Rank` counts no failure. It could run through all of its epochs, and
pass for finished.
"""

from __future__ import annotations

import logging

from ftkit.errors import FtkitError
from ftkit.runtime.quorum.connections import first_line
from ftkit.runtime.step.passes import Passes

logger = logging.getLogger(__name__)

_MOST_MICRO_BATCHES = 256
"""A script that may merely be accumulating gradients can take this many batches in a failed step."""


class Drops:
    """The errors that the script has reported in one step."""

    def __init__(self, passes: Passes) -> None:
        self._passes = passes
        self.error = ""
        """The latest one."""
        self.count = 0
        """The number of batches that had one."""
        self._is_counted = False

    def report(self, error: Exception) -> None:
        """Record and log an error, unless ftkit itself has raised it."""
        if isinstance(error, FtkitError):
            return
        self.error = f"{type(error).__name__}: {first_line(error)}"
        if not self.count:
            logger.warning("the step fails, because the script reports %s", self.error)
        self.count += not self._is_counted
        self._is_counted = True

    def go_on(self) -> None:
        """Record that the script continues with another batch."""
        self._is_counted = False

    def excess(self, limit: int, *, at_end: bool) -> str:
        """Return why the replica must give up, or "". `at_end` means that the script's data has ended."""
        passes = self._passes
        dropped = self.count or (0 if passes.num_ended else min(passes.num_batches, passes.num_forwards))
        is_certain = at_end or (self.count and not passes.num_ended)
        if dropped <= (limit if is_certain else max(limit, _MOST_MICRO_BATCHES)):
            return ""
        return (
            f"the script has dropped {dropped} batches in a row: {self.error or 'no backward pass has ended'}"
        )
