"""Refuse one of torch's schedulers that changes the job's rates, but is not in the replicated state.

A replica that joins or resumes would begin such a schedule again. Most schedulers multiply the current rate,
so a warm-up that begins again drives the rate far above its plan.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim.lr_scheduler import CosineAnnealingWarmRestarts, LRScheduler, ReduceLROnPlateau
from torch.utils.weak import WeakIdKeyDictionary

from ftkit.core.rank import Rank
from ftkit.core.role import Role
from ftkit.core.script import Script
from ftkit.core.script_states import State
from ftkit.errors import ConfigError
from ftkit.process.changes import Patch, undo_later
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.registry import StateRegistry

_UNDECLARED = (
    "the scheduler %s changes the learning rate, but is not in the replicated state, so a replica that joins "
    "or resumes would begin its schedule again, and train with wrong rates. Create it before the loop, and "
    "pass it to ftkit.prepare or to the framework, or add it to Manager(state=...) "
    "(docs/planned-batch.md#schedulers)"
)


@dataclass
class _Use:
    """What is known about one scheduler."""

    is_refused: bool
    """Whether the loop has created it when a stop costs nothing, or when the job had already done so."""
    first: int | None = None
    """The step or iteration in which the script has first advanced it."""
    is_settled: bool = False


class SchedulerCheck(Feature):
    """Looks for a scheduler in the state as soon as the script has advanced it in two different steps."""

    in_local_training = False  # Each replica follows its own schedule there.

    def __init__(
        self,
        state: StateRegistry,
        rank: Rank,
        script: Script,
        refuse: Callable[[str], None],
        opened: ExitStack,
    ) -> None:
        self._state = state
        self._refuse = refuse
        self._rank = rank
        self._script = script
        self._uses: MutableMapping[LRScheduler, _Use] = WeakIdKeyDictionary()
        self._due: list[LRScheduler] = []
        _checks.append(self)
        undo_later(opened, functools.partial(_checks.remove, self))
        for patch in _STEPS:
            patch.hold(opened)

    def note(self, scheduler: LRScheduler) -> None:
        """Record a call of `scheduler.step()`. The scheduler's constructor makes the first one."""
        script = self._script
        step = self._rank.version.step
        if scheduler.last_epoch == -1:
            is_refused = script.is_running and (not step or script.state is State.REPEATED_HEAD)
            self._uses[scheduler] = _Use(is_refused)
            return
        use = self._uses.setdefault(scheduler, _Use(is_refused=False))
        now = step if script.iteration is None else script.iteration
        if use.first is None:
            use.first = now
        elif use.first != now and not use.is_settled:
            use.is_settled = True
            if self._sets_rates(scheduler) and scheduler not in self._state.objects.by_name.values():
                self._due.append(scheduler)

    def _sets_rates(self, scheduler: LRScheduler) -> bool:
        first = scheduler.optimizer.param_groups[0]
        return any(group is first for one in self._state.optimizers() for group in one.param_groups)

    def before_step(self) -> None:
        """Refuse a scheduler that the state lacks."""
        if not self._due or self._rank.role is not Role.MEMBER:
            return
        due = self._due
        self._due = []
        try:
            saved = [*_dicts_in(self._state.save_for_check())]
        except Exception:  # `RestoreCheck`, the heals and the checkpoints report a callback that fails.
            return
        for scheduler in due:
            own = scheduler.state_dict()
            if self._state.is_saved_by_framework(scheduler) or any(_holds(part, own) for part in saved):
                continue
            if self._uses[scheduler].is_refused:
                raise ConfigError(_UNDECLARED % type(scheduler).__name__)
            self._refuse(_UNDECLARED % type(scheduler).__name__)


def _holds(part: Mapping[Any, Any], own: Mapping[str, Any]) -> bool:
    """Return whether `part` has a scheduler's numbers. torchtitan, for example, saves only its position."""
    is_excerpt = "last_epoch" in part and part.keys() <= own.keys()
    numbers = {key: own[key] for key in (part if is_excerpt else own) if type(own[key]) in (int, float)}
    return all(_is_number(part.get(key), number) for key, number in numbers.items())


def _is_number(value: object, number: float) -> bool:
    return isinstance(value, int | float) and value == number


def _dicts_in(state: object) -> Iterator[Mapping[Any, Any]]:
    if isinstance(state, Mapping):
        yield state
        state = [*state.values()]
    if isinstance(state, list | tuple):
        for part in state:
            yield from _dicts_in(part)


def _noting(step: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(step)
    def noting(self: LRScheduler, *args: Any, **kwargs: Any) -> None:
        # A call that names its epoch computes the rate from that number, and needs no state.
        is_counted = isinstance(self, ReduceLROnPlateau) or all(
            one is None for one in (*args, *kwargs.values())
        )
        if not torch.compiler.is_compiling() and is_counted:
            for check in _checks:
                check.note(self)
        return step(self, *args, **kwargs)

    return noting


_checks: list[SchedulerCheck] = []
_STEPS = [
    Patch(kind, "step", _noting) for kind in (LRScheduler, CosineAnnealingWarmRestarts, ReduceLROnPlateau)
]
