"""Keep room on a GPU for NCCL, which allocates its memory outside torch's allocator.

torch frees its cached blocks only for its own requests, and with varying shapes that cache can fill the GPU.
DDP creates its communicator while the GPU is nearly empty, but ftkit creates one at each membership change.
NCCL allocates during an initialization, and again when a launch first needs an algorithm or a peer.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import torch

from ftkit.groups.threads import TorchThread, process_ends

MARGIN_BYTES = 2 << 30
"""A generous allowance for one communicator, because NCCL does not say in advance what it will allocate."""

_LOOK_S = 0.02


class Headroom:
    """The memory that one GPU has left for NCCL. A CUDA error is left for the next launch to report."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._may_need_more = False

    def note_failure(self) -> None:
        """Stop relying on `MARGIN_BYTES`, because NCCL has failed in a way that a lack of memory explains."""
        self._may_need_more = True

    def make(self) -> None:
        """Empty torch's cache if NCCL may need that memory. Emptying it waits for all work on the GPU."""
        self._make(always=self._may_need_more)

    @contextmanager
    def kept(self, is_needed: Callable[[], bool]) -> Iterator[None]:
        """Make room, and keep making it during a `with` block for as long as `is_needed` returns True.

        An initialization takes seconds, in which the script may train and fill the cache again. A limit on
        torch's allocator would leave no gap between the checks, but could make the script run out of memory.
        """
        over = threading.Event()

        def keep() -> None:
            while not over.wait(_LOOK_S) and is_needed() and not process_ends():
                self._make(always=False)

        self.make()
        TorchThread(keep, "ftkit-headroom").start()
        try:
            yield
        finally:
            over.set()

    def _make(self, *, always: bool) -> None:
        if self._device.type == "cuda":
            with suppress(RuntimeError), torch.cuda.device(self._device):
                if always or torch.cuda.mem_get_info()[0] < MARGIN_BYTES:
                    torch.cuda.empty_cache()

    def fits_another(self) -> bool:
        """Return whether one more communicator would still leave the script the memory for its peak."""
        if self._device.type == "cuda":
            with suppress(RuntimeError), torch.cuda.device(self._device):
                usable = torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved()
                return usable - torch.cuda.max_memory_allocated() >= MARGIN_BYTES
        return True
