"""Count the calls that make the CPU wait for a GPU.

`torch.cuda.set_sync_debug_mode` misses the waits for events, and an emulated GPU does not trigger it. This
module watches the operators and torch's `synchronize` functions instead. It does not detect code that waits
by polling the GPU.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

_READS = {"_local_scalar_dense", "equal", "is_nonzero", "nonzero", "masked_select", "bincount", "_unique2"}
"""The operators that make the CPU wait for the GPU, because the CPU needs the result's value or size."""


class _Operators(TorchDispatchMode):
    def __init__(self, found: list[str]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._found = found

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(kind is not torch.Tensor for kind in types):
            return NotImplemented  # A DTensor calls the operator again with its local tensor.
        name = func.overloadpacket.__name__
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        if name in ("copy_", "_to_copy"):
            source = args[name == "copy_"]
            non_blocking = kwargs.get("non_blocking", len(args) > 2 and args[2])
            waits = source.is_cuda != result.is_cuda and not non_blocking
        else:
            waits = name in _READS and args[0].is_cuda
        if waits:
            self._found.append(name)
        return result


@contextmanager
def counting_host_syncs() -> Iterator[list[str]]:
    """Yield a list that collects the name of each call in the block that makes the CPU wait for a GPU."""
    found: list[str] = []

    def counted(function: Callable[..., None]) -> Callable[..., None]:
        def synchronize(*args: Any, **kwargs: Any) -> None:
            found.append("synchronize")
            function(*args, **kwargs)

        return synchronize

    with ExitStack() as stack:
        owners: tuple[Any, ...] = (torch.cuda, torch.cuda.Stream, torch.cuda.Event)
        for owner in owners:
            stack.callback(setattr, owner, "synchronize", owner.synchronize)
            owner.synchronize = counted(owner.synchronize)
        with _Operators(found):
            yield found
