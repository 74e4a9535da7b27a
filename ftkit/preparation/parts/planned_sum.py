"""Add up a number over the batches of all planned ranks."""

from __future__ import annotations

import torch

from ftkit.manager import Manager, loader_interface, passes_of
from ftkit.runtime.state.torch_inside import uncompiled

_OUTSIDE = (
    "with planned_batch, call PlannedSum.add within `for batch in ftkit.parts(item)`. Outside of that loop, "
    "the sum would cover only one batch of each rank that is present"
)


class PlannedSum:
    """The sum of a number over all batches of a step, whichever ranks run them.

    It replaces `dist.all_reduce` for a count of tokens or objects, and for a training metric. Create one for
    each step, add to it within `ftkit.parts`, and read the total outside of that loop::

        tokens = ftkit.PlannedSum(manager)
        for _, labels in ftkit.parts(batch):
            tokens.add((labels != -100).sum())
        tokens_per_rank = tokens.total() / manager.planned_world_size

    As `dist.all_reduce` does, the total counts a batch once for each rank that reads it. Without a planned
    batch, it covers the ranks that are present.
    """

    def __init__(self, manager: Manager) -> None:
        self._runtime = loader_interface(manager)
        self._passes = passes_of(manager)
        self._own: float | torch.Tensor = 0.0

    def add(self, value: float | torch.Tensor) -> None:
        """Add the number of the running batch. This call waits neither for a peer nor for a GPU.

        Raises:
            ConfigError: the script has set a plan, and the call is outside of `ftkit.parts`.
        """
        planned = self._passes.planned
        if planned.may_lack and self._runtime.counts and not planned.in_part:
            planned.object_to(_OUTSIDE)
        if not (planned.in_trial or self._passes.stands_in):
            is_tensor = isinstance(value, torch.Tensor)
            self._own = self._own + (torch.as_tensor(value).detach().double() if is_tensor else value)

    @uncompiled
    def total(self) -> float:
        """Return the sum over all ranks, which must all make this call.

        Call it before `optimizer.step()`. If a replica fails, the step is then repeated, and the result of
        the failed attempt is a placeholder that is not zero. After the update, the sum would lack the
        batches of a replica that has just failed.
        """
        own = float(self._own)
        with self._runtime.channel() as channel:
            found = channel.sum([own])
        return (own or 1.0) if found is None else found[0]
