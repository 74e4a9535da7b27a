"""Hold the private interfaces of torch that the process groups use, apart from NCCL's (invariant H7).

The stores are public in `torch.distributed`, but type checkers find them only in the private module.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import AllgatherOptions, HashStore, Store, TCPStore

__all__ = ["AllgatherOptions", "HashStore", "Store", "TCPStore"]

TORCH_LIBRARY = torch._C.__file__
"""The path of torch's extension module, which links to all of torch's libraries."""


def gloo_backend(store: Store, rank: int, size: int, devices: Sequence[object], timeout_s: float) -> Any:
    """Connect the ranks with gloo, with one connection to each peer per device."""
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._timeout = timedelta(seconds=timeout_s)
    options._devices = list(devices)
    options._threads *= len(devices)
    return gloo(store, rank, size, options)


def allgather_base(backend: Any, output: torch.Tensor, input: torch.Tensor) -> Any:
    """Launch an all-gather into one tensor, and return its work."""
    return backend._allgather_base(output, input, AllgatherOptions())


def reduce_scatter_base(backend: Any, output: torch.Tensor, input: torch.Tensor, options: object) -> Any:
    """Launch a reduce-scatter of one tensor, and return its work."""
    return backend._reduce_scatter_base(output, input, options)
