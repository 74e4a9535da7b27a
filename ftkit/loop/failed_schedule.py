"""Undo a prepared scheduler's call after a failed step, in a plain loop over `ftkit.DataLoader`.

Such a loop is outside of `manager.epochs` and `manager.steps`, so `Script` does not undo its body. The loader
still yields the failed step's samples again, which must train with the same learning rate. The dicts in
`state` stay as they are, because a released script of this form may count its failed steps there.

Once the script has prepared one scheduler, this undoes the calls of all schedulers in the state, and the
values that they set in the optimizers. It covers all code up to the loader's next batch or end. A script that
leaves its loop after a failed step therefore also loses a call that follows the loop.
"""

from __future__ import annotations

from ftkit.loop.savepoint import Savepoint
from ftkit.loop.small_state import SmallState


class FailedSchedule:
    """The schedulers as they were when the latest step failed, until the loader yields its next batch."""

    def __init__(self, small: SmallState) -> None:
        self._small = small
        self._has_scheduler = self._has_loader = False
        self._mark: Savepoint | None = None

    def note_scheduler(self) -> None:
        """Record that the script has prepared a scheduler. A script without one guards its calls itself."""
        self._has_scheduler = True

    def before_batch(self) -> None:
        """Undo what has followed a failed step, because the loader is about to repeat that step."""
        self._has_loader = True
        self.take_back()
        self.forget()

    def note_failure(self) -> None:
        """Copy the schedulers, which the script may be about to advance."""
        if self._has_scheduler and self._has_loader and self._mark is None:
            self._mark = self._small.savepoint(only_schedules=True)

    def take_back(self) -> None:
        """Return the schedulers to the moment of the failure, if there was one."""
        if self._mark is not None:
            self._mark.restore()

    def note_load(self) -> None:
        """Protect a received state from the rest of the failed step's body."""
        if self._mark is not None:
            self._mark = self._small.savepoint(only_schedules=True)

    def forget(self) -> None:
        """Keep the schedulers as they are."""
        self._mark = None
