"""Move small tensors between the host and a GPU without blocking the CPU.

`tensor.item()` and `torch.tensor(values, device="cuda")` wait for all earlier work on the CUDA stream. The
GPU is then idle until the CPU has launched new work. The copies in this module are only queued on the stream.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch


class HostCopy:
    """An asynchronous copy of a tensor to host memory.

    The copy is queued on the current CUDA stream, so later kernels on that stream do not affect it.
    """

    __slots__ = ("_arrived", "_copy")

    def __init__(self, tensor: torch.Tensor) -> None:
        is_cuda = tensor.is_cuda
        self._copy = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=is_cuda)
        self._copy.copy_(tensor, non_blocking=is_cuda)
        self._arrived = torch.cuda.current_stream(tensor.device).record_event() if is_cuda else None

    def is_ready(self) -> bool:
        """Return True if `get` would not block."""
        return self._arrived is None or self._arrived.query()

    def get(self) -> torch.Tensor:
        """Wait until the copy has finished, and return it as a contiguous CPU tensor.

        GPU work that was queued after the copy is not waited for.
        """
        if self._arrived is not None and not self._arrived.query():
            self._arrived.synchronize()
        return self._copy


def to_device(values: Sequence[float], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Return `values` as a tensor on `device`."""
    if device.type != "cuda":
        return torch.tensor(values, dtype=dtype, device=device)
    return torch.tensor(values, dtype=dtype, device="cpu", pin_memory=True).to(device, non_blocking=True)
