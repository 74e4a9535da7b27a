"""Notify a `Replica` when a pipeline schedule runs its stages.

The ranks of a pipeline run their backward passes at different times, so no rank may wait for other replica
groups at the end of a single backward pass (invariant H1). Gradients are averaged at the end of the
schedule's `step` call instead. torch has no hook for that, so this module wraps the `step` method of the
schedule classes. Schedules that run other models are not affected.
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
from ftkit.process.changes import Patch

Around = Callable[[ScheduleStep], AbstractContextManager[None]]

_followers: OrderedDict[int, tuple[set[nn.Module], Around]] = OrderedDict()


def follow_schedules(modules: Sequence[nn.Module], around: Around) -> RemovableHandle:
    """Make pipeline schedules run their `step()` method inside the context manager `around`.

    This affects only schedules that have a stage in `modules`. Call `remove()` on the returned handle to undo
    it.
    """
    handle = _Handle()
    _followers[handle.id] = {part for module in modules for part in module.modules()}, around
    return handle


class _Handle(RemovableHandle):
    """Keeps the schedules wrapped until it is removed."""

    def __init__(self) -> None:
        super().__init__(_followers)
        self._held = ExitStack()
        for patch in _patches():
            patch.hold(self._held)

    def remove(self) -> None:
        super().remove()
        self._held.close()


@cache
def _patches() -> list[Patch]:
    from torch.distributed.pipelining import schedules  # slow to import, and rarely needed

    kinds: list[Any] = [schedules.PipelineScheduleSingle, schedules.PipelineScheduleMulti]
    return [Patch(kind, "step", _followed) for kind in kinds]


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
