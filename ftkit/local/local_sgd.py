"""LocalSGD: train independently for many steps, then average the parameters of all replicas."""

from __future__ import annotations

from collections.abc import Iterable

from torch import nn

from ftkit.algorithms.optimizer import Scheduler
from ftkit.local.diloco import DiLoCo, InnerOptimizers
from ftkit.manager import Manager


class LocalSGD(DiLoCo):
    """A variant of DiLoCo without an outer optimizer, which averages parameters instead of their updates.

    Args:
        manager: the manager of this replica; it needs no `state_dict`.
        model: the model to train.
        optimizer: the ordinary torch optimizer that trains the model, or a list of optimizers.
        sync_every: the number of steps between two synchronizations.
        schedulers: learning rate schedulers that ftkit steps after each step, as in `DiLoCo`.
    """

    _averages = True

    def __init__(
        self,
        manager: Manager,
        model: nn.Module,
        optimizer: InnerOptimizers,
        sync_every: int,
        *,
        schedulers: Iterable[Scheduler] = (),
    ) -> None:
        super().__init__(manager, model, optimizer, None, sync_every, schedulers=schedulers)
