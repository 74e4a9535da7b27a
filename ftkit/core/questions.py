"""Track the collectives that a script runs between two steps, such as an average of its metrics.

Such a collective is a *question*. The replicas number their questions, so that they can tell after a failure
whether all of them are at the same one. `Survivors` sends the questions, and reports the events here.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


class Questions:
    """Whether this rank's peers answer its questions, and where a peer that is behind gets healed."""

    def __init__(self) -> None:
        self.number = 0
        """How many questions the script has asked since the last step began."""
        self.is_behind = False
        """Whether the peers have already begun the next step, so that a question would get no answer."""
        self.defers = False
        """Whether a peer that is behind waits for the next step, instead of being healed in a question."""
        self._withheld: list[bool] | None = None
        self._num_attempts = 0
        """How many small collectives this rank has begun since the last vote."""
        self._shares_tail = False
        """Whether members were healed since the last vote, and would run a tail that begins now."""

    def begin_step(self) -> None:
        """Count from the start again, because all members begin a step together."""
        self.number = 0
        self.is_behind = False

    def vote(self) -> None:
        """Record that a step has ended."""
        self._num_attempts = 0
        self._shares_tail = False

    @contextmanager
    def withholding(self) -> Iterator[list[bool]]:
        """Send no question from a block that the peers do not run. The list gets an item for each one."""
        before = self._withheld
        self._withheld = []
        try:
            yield self._withheld
        finally:
            self._withheld = before

    def withhold(self) -> bool:
        """Return whether the script's next question must stay unanswered, and record it if so."""
        if self._withheld is not None:
            self._withheld.append(True)
        return self._withheld is not None

    def count(self) -> None:
        """Record that the script asks its next question."""
        self.number += 1

    def attempt(self) -> None:
        """Record that this rank begins a small collective, which may repeat a failed one."""
        self._num_attempts += 1

    @property
    def is_first_attempt(self) -> bool:
        """Whether the latest collective is the only one since the vote, so that a healed peer misses none."""
        return self._num_attempts == 1

    def regrouped(self, *, is_answered: bool, is_followed: bool) -> None:
        """Record a new quorum after a failed question. `is_followed` means that it has healed late peers."""
        self.is_behind = not is_answered
        self._shares_tail = is_followed

    def skip(self) -> None:
        """Record that the peers answer no question before the next step."""
        self.is_behind = True

    def begin_tail(self) -> None:
        """Ask questions again if members were healed after the data loop's last step, and follow now."""
        if self._shares_tail and self.is_behind:
            self.begin_step()

    def defer_heals(self) -> None:
        """Let a peer that is behind wait for the next step.

        A Trainer needs this, because its receiver skips the hooks that lie between two steps.
        """
        self.defers = True

    def stop_deferring(self) -> None:
        """Heal a peer that is behind at once again."""
        self.defers = False
