"""Keep the schedulers within the steps that the job was planned for.

While a replica is absent, a pass over the data takes more steps than `len(loader)`. A schedule that was
computed from that length reaches its end early, and may then turn negative, rise again or raise an error.
There is one rule: a schedule follows the job's steps up to the last step of its plan, and waits there.
"""

from __future__ import annotations

import logging
import math
from enum import IntEnum
from typing import Any, NamedTuple

logger = logging.getLogger(__name__)

_OVERRUN = (
    "this epoch takes more steps than the planned %d, because replicas are or were absent. The schedulers "
    "will wait at the end of their plan, but ftkit cannot hold a rate or a limit that the script computes "
    "itself. Set planned_epochs=True (--planned-epochs) to end each epoch after len(loader) steps"
)


def steps_left(scheduler: Any) -> float:
    """Return how often a scheduler may still step if it declares its own plan, and otherwise infinity."""
    total = getattr(scheduler, "total_steps", None)
    taken = getattr(scheduler, "last_epoch", None)
    return total - taken if isinstance(total, int) and isinstance(taken, int) and total > 0 else math.inf


class Rest(IntEnum):
    """What a script does with the last batches of an epoch, if they do not fill a step. This is stored."""

    UNKNOWN = 0
    """It counts as dropped, because that gives the shortest plan."""
    STEPPED = 1
    CARRIED = 2
    """They share a step with the first batches of the next epoch."""
    DROPPED = 3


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
        self._ahead: float = 0
        """How many more steps the schedulers have taken than the plan has up to this point."""
        self._per_step = 1
        """The largest number of batches that a step has accumulated."""
        self._rest = Rest.UNKNOWN
        self._num_doubted = 0
        """How many steps count as ahead only while the script is not known to step on the rest."""
        self._num_beyond = 0
        """How many batches of the running step have made an epoch longer than planned."""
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
        return self._ahead + self._num_beyond > 0 or any(
            batch.number >= batch.planned for batch in self._batches[-1:]
        )

    def declare(self, rest: Rest) -> None:
        """Record what the script does with the rest of an epoch, unless the steps have shown it."""
        self._rest = self._rest or rest

    def draw(self, batch: Batch) -> None:
        """Record a batch of the running step."""
        self.waits = False
        if self._batches and self._batches[-1].planned > batch.planned:
            return
        if self._batches and self._batches[-1].planned < batch.planned:
            self.abort()
        if self._rest is Rest.STEPPED and any(
            one.is_last and one.number > batch.number for one in self._batches
        ):
            self._rest = Rest.DROPPED
        earlier = (one for one in self._batches if one.planned == batch.planned and one.number < batch.number)
        is_new = batch not in self._batches  # Two loaders may have the same length.
        self._num_beyond += is_new and 0 < batch.planned <= batch.number and not batch.is_last
        self._batches = [*earlier, batch]

    def extend(self) -> None:
        """Record that another step follows the running one, even if that has drawn the last batch."""
        if self._batches and (last := self._batches[-1]).is_last:
            self._batches[-1] = last._replace(is_last=False)
            self._num_beyond += last.planned <= last.number

    def abort(self) -> None:
        """Forget the batches of a step that has failed."""
        self._batches = []
        self._num_beyond = 0

    def commit(self) -> None:
        """Count a committed step, and set `waits`. Further updates on the same batches change nothing."""
        if not self._batches:
            return
        last = self._batches[-1]
        num_beyond = self._num_beyond
        number, planned, is_last, later_epochs, due = last
        self._per_step = max(self._per_step, len(self._batches))
        if is_last and len(self._batches) < self._per_step:
            self._rest = Rest.STEPPED
            self._ahead = self._ahead - self._num_doubted
            self._num_doubted = 0
        elif number < self._per_step:
            self._rest = Rest.CARRIED
        self.abort()
        if due:
            self._follow_stream(number / self._per_step, due / self._per_step, is_last, later_epochs or 0)
            return
        if num_beyond and not self._has_warned:
            self._has_warned = True
            logger.warning(_OVERRUN, planned)
        left = self._count_batches(last, num_beyond) if self._rest is Rest.CARRIED else self._count_step(last)
        left += math.inf if later_epochs is None else later_epochs * self._steps_in(planned)
        self.waits = round(self._ahead - max(left - 1, 0), 6) > 0
        self._ahead -= self.waits

    def _steps_in(self, num_batches: int) -> float:
        steps = num_batches / self._per_step
        return {Rest.CARRIED: steps, Rest.STEPPED: math.ceil(steps)}.get(self._rest, math.floor(steps))

    def _count_step(self, last: Batch) -> float:
        """Count a step that has ended with the batch `last`, and return how many its epoch has left."""
        left = self._steps_in(last.planned - last.number)
        if not last.is_last:
            self._ahead += last.number >= last.planned
            return 1 if last.number >= last.planned else left
        if left >= 0:  # An epoch is short if the job has further replicas.
            self._ahead -= left
        elif self._rest is not Rest.STEPPED and last.planned % self._per_step:
            self._ahead += 1
            self._num_doubted += 1
        return 0

    def _count_batches(self, last: Batch, num_beyond: int) -> float:
        """Do the same in fractions of a step, because the steps span the epochs."""
        self._ahead += self._steps_in(num_beyond)
        return self._steps_in(max(last.planned - last.number, not last.is_last))

    def _follow_stream(self, taken: float, due: float, is_last: bool, later_epochs: int) -> None:
        """Assume that each pass is as long as the latest one. Nothing waits unless replicas were absent."""
        self._length = math.ceil(due) if is_last else self._length
        lag = math.ceil(taken) - self._length if is_last else taken - due
        left = self._length * later_epochs + (0 if is_last else self._length - due)
        self.waits = self._length > 0 and self._ahead + lag > 0 and self._ahead + lag >= left
        self._ahead += int(lag) * is_last - self.waits

    def state_dict(self) -> list[float]:
        """Return the counts, which are equal on all replicas."""
        return [self._ahead, self._per_step, self._length, int(self._rest), self._num_doubted]

    def load_state_dict(self, state: list[Any] | None) -> None:
        """Continue with the counts of a peer or a checkpoint."""
        self._ahead, self._per_step, self._length, rest, self._num_doubted = state or (0, 1, 0, 0, 0)
        self._rest = Rest(rest) or self._rest
        self.abort()
        self.waits = False
