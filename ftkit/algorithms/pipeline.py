"""Tell who averages the stages of a pipeline when a schedule runs them.

The ranks of a pipeline make their backward passes at different times, so none of them may wait at the end of
one (H1): the whole step of a schedule counts as one pass. torch has no hook for it, so its `step` is wrapped.
A schedule whose stages nobody follows runs as before.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import cache, wraps
from typing import Any

from torch import nn
from torch.utils.hooks import RemovableHandle

from ftkit.algorithms.torch_inside import ScheduleStep

Around = Callable[[ScheduleStep], AbstractContextManager[None]]

_followers: OrderedDict[int, tuple[set[nn.Module], Around]] = OrderedDict()


def follow_schedules(modules: Sequence[nn.Module], around: Around) -> RemovableHandle:
    """Run each step of a schedule that has a stage among these modules in the context that `around` gives."""
    _wrap_schedules()
    handle = RemovableHandle(_followers)
    _followers[handle.id] = {part for module in modules for part in module.modules()}, around
    return handle


@cache
def _wrap_schedules() -> None:
    from torch.distributed.pipelining import schedules  # takes its time: only when it is needed

    kinds: list[Any] = [schedules.PipelineScheduleSingle, schedules.PipelineScheduleMulti]
    for kind in kinds:
        kind.step = _followed(kind.step)


def _followed(step: Callable[..., object]) -> Callable[..., object]:
    @wraps(step)
    def followed(schedule: object, /, *args: object, **options: object) -> object:
        running = ScheduleStep(schedule, options)
        with ExitStack() as contexts:
            for modules, around in _followers.values():
                if any(not modules.isdisjoint(stage.modules()) for stage in running.stages):
                    contexts.enter_context(around(running))
            return step(schedule, *args, **options)

    return followed
