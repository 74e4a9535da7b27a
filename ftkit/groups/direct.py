"""All-reduce a small tensor in one exchange (a "direct sum").

Each rank sends its tensor to all ranks, and each rank adds the tensors in rank order. gloo's ring all-reduce
takes several exchanges per rank, however small the tensor is. On one host, a direct sum takes half as long as
the ring with four ranks, and three quarters as long with two ranks.
"""

from __future__ import annotations

import torch

from ftkit.groups.base import ProcessGroup
from ftkit.groups.halves import HalvedWork

_MOST_RANKS = 8
_MOST_BYTES = 4096
"""The maximum group size and tensor size for an all-reduce in one exchange.

In such an all-reduce, each rank sends its whole tensor to every other rank. Above these limits, that is far
more data than a ring all-reduce sends.
"""


def is_small(tensor: torch.Tensor, group: ProcessGroup) -> bool:
    """Return True if the tensor is small enough to be summed with a single all-to-all.

    For such a tensor, the all-to-all is faster than a ring all-reduce. All ranks get the same answer. The
    answer is always False for NCCL, which has its own optimization for small tensors.
    """
    return 0 < tensor.nbytes <= _MOST_BYTES and group.takes_host_tensors and group.size <= _MOST_RANKS


class _Buffers:
    """The send and receive buffers for summing one small tensor.

    The buffers are cached, because allocating them takes longer than the addition.
    """

    def __init__(self, like: torch.Tensor, size: int) -> None:
        self.copies, received = (like.new_empty((size, *like.shape)) for _ in range(2))
        self.sent = self.copies.view(torch.uint8)
        self.received = received.view(torch.uint8)
        self.rows = received.unbind()


_spare: dict[object, _Buffers] = {}
"""Buffers from earlier sums, kept for reuse.

Buffers are put here only after a successful sum. A failed collective may still write into its buffers.
"""
_MOST_SPARE = 32


class DirectWork(HalvedWork):
    """A pending sum of a small flat tensor, done with one all-to-all and a local addition.

    The base class `HalvedWork` normally runs two collectives in a row. This class skips the first one, and
    runs its all-to-all in place of the second.
    """

    def __init__(self, group: ProcessGroup, tensor: torch.Tensor) -> None:
        super().__init__(group, tensor)
        size = self._session.size
        self._key = tensor.shape, tensor.dtype, tensor.device, size, torch.is_inference_mode_enabled()
        self._buffers = buffers = _spare.pop(self._key, None) or _Buffers(tensor, size)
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
