"""Sum a small tensor in one round: each rank sends its own to all, and all add up in one order.

gloo's ring takes several rounds for each rank, however little there is to send. Among four ranks of one
machine this takes half as long, among two three quarters.
"""

from __future__ import annotations

import torch

from ftkit.groups.base import ProcessGroup
from ftkit.groups.halves import HalvedWork

_MOST_RANKS, _MOST_BYTES = 8, 4096
"""Beyond these it would send much more than the ring does."""


def is_small(tensor: torch.Tensor, group: ProcessGroup) -> bool:
    """Say whether that pays, alike on all ranks; NCCL has its own ways for small tensors."""
    return 0 < tensor.nbytes <= _MOST_BYTES and group.takes_host_tensors and group.size <= _MOST_RANKS


class DirectWork(HalvedWork):
    """The sum of a flat tensor in flight; it has a second half only."""

    def __init__(self, group: ProcessGroup, tensor: torch.Tensor) -> None:
        super().__init__(group, tensor)
        own = torch.stack([tensor] * group.size)
        self._all = torch.empty_like(own)
        self._inner = group.alltoall_single(self._all.view(torch.uint8), own.view(torch.uint8), [], [])
        self._turned = True

    def _end(self) -> None:
        # One by one: how `sum` groups them may depend on the processor.
        first, second, *others = self._all.unbind()
        torch.add(first, second, out=self._tensor)
        for other in others:
            self._tensor.add_(other)

    def is_completed(self) -> bool:
        """Say whether no peer is waited for any more."""
        return self._inner.is_completed()
