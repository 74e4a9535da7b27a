"""Sum a small tensor in one round: each rank sends its tensor to all ranks, which add them in rank order.

gloo's ring all-reduce takes several rounds per rank, however small the tensor is. On one host, this method
takes half as long with four ranks, and three quarters as long with two.
"""

from __future__ import annotations

import torch

from ftkit.groups.base import ProcessGroup
from ftkit.groups.halves import HalvedWork

_MOST_RANKS, _MOST_BYTES = 8, 4096
"""The limits beyond which this method would send much more data than the ring all-reduce."""


def is_small(tensor: torch.Tensor, group: ProcessGroup) -> bool:
    """Return True, on all ranks alike, if a direct sum is faster. NCCL optimizes small tensors itself."""
    return 0 < tensor.nbytes <= _MOST_BYTES and group.takes_host_tensors and group.size <= _MOST_RANKS


class _Buffers:
    """The memory and the views of one exchange. Creating them takes longer than the additions."""

    def __init__(self, like: torch.Tensor, size: int) -> None:
        self.copies, received = (like.new_empty((size, *like.shape)) for _ in range(2))
        self.sent, self.received = self.copies.view(torch.uint8), received.view(torch.uint8)
        self.rows = received.unbind()


_spare: dict[object, _Buffers] = {}
"""The buffers of exchanges that have succeeded. A failed exchange may still write into its buffers."""
_MOST_SPARE = 32


class DirectWork(HalvedWork):
    """A pending direct sum of a flat tensor, which has only the second phase of a `HalvedWork`."""

    def __init__(self, group: ProcessGroup, tensor: torch.Tensor) -> None:
        super().__init__(group, tensor)
        self._key = tensor.shape, tensor.dtype, tensor.device, group.size, torch.is_inference_mode_enabled()
        self._buffers = buffers = _spare.pop(self._key, None) or _Buffers(tensor, group.size)
        buffers.copies.copy_(tensor)
        self._inner = group.alltoall_single(buffers.received, buffers.sent, [], [])
        self._turned = True

    def _end(self) -> None:
        # Add the rows one by one, because the order in which `sum` adds them may depend on the processor.
        first, second, *others = self._buffers.rows
        torch.add(first, second, out=self._tensor)
        for other in others:
            self._tensor.add_(other)
        if self._tensor.is_cpu:  # on a GPU the additions may not have run yet
            if len(_spare) >= _MOST_SPARE:
                _spare.clear()
            _spare[self._key] = self._buffers

    def is_completed(self) -> bool:
        """Return True if the data of all peers has arrived or the exchange has failed."""
        return self._inner.is_completed()
