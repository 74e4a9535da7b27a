"""Train alone for many steps, then take the mean of all replicas' parameters: LocalSGD."""

from __future__ import annotations

from torch import nn

from ftkit.local.diloco import DiLoCo, InnerOptimizers
from ftkit.manager import Manager


class LocalSGD(DiLoCo):
    """DiLoCo without an outer optimizer: members average parameters instead of what they have learnt.

    Args:
        manager: the manager of this replica; it needs no `state_dict`.
        model: what is trained.
        optimizer: trains it, as without ftkit; or a list of several.
        sync_every: steps between two averages.
    """

    _averages = True

    def __init__(
        self, manager: Manager, model: nn.Module, optimizer: InnerOptimizers, sync_every: int
    ) -> None:
        super().__init__(manager, model, optimizer, None, sync_every)
