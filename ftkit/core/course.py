"""Estimate how many steps a job will have, from the end that its loop has declared.

A loop may count epochs, iterations or steps. The number of steps in each of those is measured, because it
depends on the data and on gradient accumulation. The module has no clock, I/O or threads.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import msgspec


class Reach(NamedTuple):
    """How far a loop has come, in the unit that it counts."""

    done: float
    limit: float
    """The value of `done` at which the loop ends."""
    epoch: int | None = None
    """The number of the running epoch, from 0."""
    num_epochs: int | None = None


class Course(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What is known about the end of a job. Unknown values are None."""

    num_steps: int | None = None
    """The step at which the loop will end, unless the script stops it early."""
    epoch: int | None = None
    """The number of the running epoch, from 0."""
    num_epochs: int | None = None


class CourseWatch:
    """Relates a loop's progress to the job's steps."""

    def __init__(self) -> None:
        self.course: Course | None = None
        self._last: Reach | None = None
        self._first: tuple[int, float] | None = None
        """The first step at which the loop's progress was exact, and that progress."""

    def add(self, step: int, reach: Reach) -> None:
        """Take the loop's progress after `step` steps. It may advance only once per epoch."""
        last, self._last = self._last, reach
        num_steps = None if self.course is None else self.course.num_steps
        if last is None or last.limit != reach.limit or reach.done < last.done:
            self._first = None if step else (0, reach.done)
            num_steps = None
        elif reach.done > last.done:
            first_step, first_done = self._first = self._first or (step, reach.done)
            if step > first_step:
                left = (reach.limit - reach.done) * (step - first_step) / (reach.done - first_done)
                num_steps = step + math.ceil(round(left, 3))
        self.course = Course(num_steps=num_steps, epoch=reach.epoch, num_epochs=reach.num_epochs)
