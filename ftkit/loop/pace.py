"""Keep the schedulers within the steps that the job was planned for.

While a replica is absent, a pass over the data takes more steps than `len(loader)`. A schedule that was
computed from that length reaches its end early, and may then turn negative, rise again or raise an error.
There is one rule: a schedule follows the job's steps up to the last step of its plan, and waits there.
"""

from __future__ import annotations

import logging
import math
from typing import Any, NamedTuple

logger = logging.getLogger(__name__)

_OVERRUN = (
    "this epoch takes more steps than the planned %d, because replicas are or were absent. The schedulers "
    "will wait at the end of their plan, but ftkit cannot hold a rate or a limit that the script computes "
    "itself. Set planned_epochs=True (--planned-epochs) to end each epoch after len(loader) steps"
)


def steps_left(scheduler: Any) -> float:
    """Return how often a scheduler may still step if it declares its own plan, and otherwise infinity."""
    total, taken = getattr(scheduler, "total_steps", None), getattr(scheduler, "last_epoch", None)
    return total - taken if isinstance(total, int) and isinstance(taken, int) and total > 0 else math.inf


class Batch(NamedTuple):
    """The place of a batch in the plan."""

    number: int
    """How many batches the epoch has yielded, including this one."""
    planned: int
    """The epoch's length with the planned number of replicas."""
    is_last: bool
    later_epochs: int | None
    """How many epochs follow, or None if the script has not said."""
    due: float = 0
    """For a stream, whose `planned` is 0: after how many batches the planned replicas would be as far."""


class Pace:
    """Counts the steps beyond the plan, and decides in which steps the schedulers wait."""

    def __init__(self) -> None:
        self._ahead = 0
        """How many more steps the schedulers have taken than the plan has up to this point."""
        self._per_step = 1
        """The largest number of batches that a step has accumulated."""
        self._batches: list[Batch] = []
        """The running step's batches from its longest loader, without those of an earlier epoch."""
        self._length = 0
        """The planned number of steps in the latest pass over a stream without a length, or 0."""
        self._has_warned = False
        self.waits = False
        """Whether the schedulers must not advance after the latest committed step."""

    @property
    def may_wait(self) -> bool:
        """Whether the schedulers may have to wait after the running step."""
        return self._ahead > 0 or any(batch.number >= batch.planned for batch in self._batches[-1:])

    def draw(self, batch: Batch) -> None:
        """Record a batch of the running step."""
        self.waits = False
        if self._batches and self._batches[-1].planned > batch.planned:
            return
        earlier = (one for one in self._batches if one.planned == batch.planned and one.number < batch.number)
        self._batches = [*earlier, batch]

    def abort(self) -> None:
        """Forget the batches of a step that has failed."""
        self._batches = []

    def commit(self) -> None:
        """Count a committed step, and set `waits`. Further updates on the same batches change nothing."""
        if not self._batches:
            return
        number, planned, is_last, later_epochs, due = self._batches[-1]
        self._per_step = max(self._per_step, len(self._batches))
        self._batches = []
        if due:
            self._follow_stream(number / self._per_step, due / self._per_step, is_last, later_epochs or 0)
            return
        left = (planned - number) // self._per_step
        if is_last:
            # An epoch is short if the job has further replicas. If it is long and the plan has an incomplete
            # step, the script may not have counted that step.
            self._ahead += -left if left >= 0 else int(planned % self._per_step > 0)
            left = 0
        elif number >= planned:
            self._ahead += 1
            left = 1
            if not self._has_warned:
                self._has_warned = True
                logger.warning(_OVERRUN, planned)
        later = math.inf if later_epochs is None else later_epochs * (planned // self._per_step)
        self.waits = self._ahead >= max(left + later, 1)
        self._ahead -= self.waits

    def _follow_stream(self, taken: float, due: float, is_last: bool, later_epochs: int) -> None:
        """Assume that each pass is as long as the latest one. Nothing waits unless replicas were absent."""
        self._length = math.ceil(due) if is_last else self._length
        lag = math.ceil(taken) - self._length if is_last else taken - due
        left = self._length * later_epochs + (0 if is_last else self._length - due)
        self.waits = self._length > 0 and self._ahead + lag > 0 and self._ahead + lag >= left
        self._ahead += int(lag) * is_last - self.waits

    def state_dict(self) -> list[int]:
        """Return the counts, which are equal on all replicas."""
        return [self._ahead, self._per_step, self._length]

    def load_state_dict(self, state: list[int] | None) -> None:
        """Continue with the counts of a peer or a checkpoint. Earlier releases have stored none."""
        self._ahead, self._per_step, self._length = (*(state or (0, 1)), 0)[:3]
        self._batches = []
        self.waits = False
