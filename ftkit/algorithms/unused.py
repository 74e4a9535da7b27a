"""Find the parameters that a backward pass or a whole job does not use, for `find_unused_parameters`.

A bucket need not wait for a parameter that is not in the graph of the running pass. Each replica decides that
for itself, because only the time of an all-reduce changes, and not the order of the buckets (invariant H4).

The graph does not show everything: reentrant checkpointing runs passes of its own, and a hook may write to
`.grad`. A replica therefore checks at the end of the pass that the gradients which it has skipped are
unchanged. If they are not, all replicas send their buckets again before the script sees an average.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import dataclass, field

import torch

from ftkit.algorithms.torch_inside import may_get_gradient, versions
from ftkit.errors import GroupError
from ftkit.manager import Manager
from ftkit.runtime.state.host_copy import HostCopy, to_device

_TOO_EARLY = (
    "a parameter got a gradient outside the graph of the backward pass, after this replica had sent its "
    "bucket. Reentrant checkpointing can cause that; the buckets wait for such gradients from now on"
)


def _version(grad: torch.Tensor | None) -> list[int]:
    return versions(() if grad is None else (grad,))


@dataclass
class Skipped:
    """The parameters for which the buckets of one backward pass have not waited."""

    seen: list[tuple[torch.Tensor, torch.Tensor | None, list[int]]] = field(default_factory=list)
    """Each such parameter, with its gradient from earlier passes and that gradient's version."""
    _pending: list[torch.Tensor] = field(default_factory=list)
    """The parameters of the next bucket that have yet to be examined."""

    def awaited(self, parameters: list[torch.Tensor], arrived: Set[int]) -> set[int]:
        """Return the id of a parameter for which the next bucket must wait, or no id if it is complete.

        Asking autograd takes some microseconds. The search therefore stops at the bucket's first parameter
        that will get a gradient. That gradient usually arrives last, so a used parameter is rarely examined.
        """
        self._pending = self._pending or parameters[::-1]
        while self._pending:
            parameter = self._pending[-1]
            if id(parameter) not in arrived:
                if may_get_gradient(parameter):
                    return {id(parameter)}
                self.seen.append((parameter, parameter.grad, _version(parameter.grad)))
            self._pending.pop()
        return set()

    def have_changed(self) -> bool:
        """Return whether one of the parameters has got a gradient after all."""
        return any(p.grad is not grad or _version(grad) != version for p, grad, version in self.seen)


class Usage:
    """One all-reduce that counts the users of each parameter, and the replicas whose buckets are stale."""

    def __init__(
        self, manager: Manager, trained: Sequence[torch.Tensor], *, is_stale: bool, expects_stale: bool
    ) -> None:
        """Start the all-reduce. `is_stale` means that a gradient has changed since this replica sent it.

        Reading the counts makes the CPU wait for a GPU. As in torch's DDP, a replica that has all gradients
        avoids that, unless it `expects_stale` buckets of its peers.
        """
        self._manager = manager
        self._trained = trained
        self._is_stale = is_stale
        self._has_gradient = [parameter.grad is not None for parameter in trained]
        reads = is_stale or expects_stale or not (trained[0].is_cuda and all(self._has_gradient))
        counts = to_device([*self._has_gradient, is_stale, not reads], torch.int32, trained[0].device)
        # A subclass's `allreduce` expects only the script's tensors.
        is_counted = Manager.allreduce(manager, counts, average=False).wait()
        self._counts: list[int] = HostCopy(counts).get().tolist() if is_counted and reads else []

    def agree_to_resend(self) -> bool:
        """Return whether all replicas send their buckets again. Fail the step if they should and cannot."""
        num_stale, num_unaware = self._counts[-2:] or (0, 0)
        if self._is_stale and num_unaware:
            self._manager.report_error(GroupError(_TOO_EARLY))
        return num_stale > 0 and not num_unaware

    def drop_unused(self) -> None:
        """Remove the zeros that averaging has given to the parameters which no replica has used."""
        for index, count in enumerate(self._counts[:-2]):
            if not (count or self._has_gradient[index]):
                self._trained[index].grad = None
