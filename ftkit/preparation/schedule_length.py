"""Refuse a schedule that is sized by all of a loader's batches, although each rank takes only a part of them.

Under DDP, the sampler shortens `len(loader)` from the start. Here that happens only in `prepare`, so a length
that the script reads earlier is too large, and training would end in the middle of the schedule.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from ftkit.manager import Manager, loops_of, refusals_of

_TOO_LONG = (
    "the scheduler's %s is %d, which seems to come from len(loader) = %d, but the prepared loader has %d "
    "steps per epoch. Prepare the loader first, and then build the scheduler from its length. If the "
    "schedule is right, prepare the scheduler in a later call than the loader"
)
_LENGTHS = ("T_max", "total_steps", "total_iters", "num_training_steps", "t_initial")


def check_schedules(manager: Manager, schedulers: Iterable[Any], whole: int, own: int) -> None:
    """Compare the schedules with the loop, after a first step has shown which of them advance in each step.

    `whole` is the length that the script may have read, and `own` the number of steps in an epoch.
    """
    epochs = loops_of(manager).script.num_epochs
    step = manager.current_step()
    for scheduler in schedulers:
        position = getattr(scheduler, "last_epoch", 0 if getattr(scheduler, "t_in_epochs", True) else step)
        for name, length in _lengths_of(scheduler) if position >= step and own < whole else ():
            if length % whole == 0 and epochs is None:  # A limit of steps may be a multiple by chance.
                loops_of(manager).warn(_TOO_LONG, name, length, whole, own)
            elif length % whole == 0 and epochs and epochs * own < length <= epochs * whole:
                refusals_of(manager).add(_TOO_LONG % (name, length, whole, own))


def _lengths_of(scheduler: Any) -> Iterator[tuple[str, int]]:
    arguments = dict(vars(scheduler))
    for function in arguments.get("lr_lambdas", ()):
        arguments |= getattr(function, "keywords", {})
    return ((name, length) for name in _LENGTHS if isinstance(length := arguments.get(name), int) and length)
