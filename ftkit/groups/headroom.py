"""Keep room on a GPU for NCCL, which allocates its memory outside torch's allocator.

torch frees its cached blocks only for its own requests, and with varying shapes that cache can fill the GPU.
DDP creates its communicator while the GPU is nearly empty, but ftkit creates one at each membership change.
NCCL allocates during an initialization, and again when a launch first needs an algorithm or a peer.

Emptying the cache holds the allocator's lock until the GPU is idle, and other threads wait for that lock with
the GIL. Behind a kernel that waits for a dead peer, no thread could then abort. torch may also deregister the
memory from its communicators, which NCCL forbids during a launch. While a communicator is in use, only the
thread that launches may therefore empty the cache, and only while no collective is pending.
"""

from __future__ import annotations

import threading
import time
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
        self._num_looks = 0
        self._peak_bytes = 0
        """The highest allocation that has been seen. Scripts reset torch's own figure."""
        self._initializations: set[object] = set()
        """The initializations for which the launching thread keeps room."""

    def note_failure(self) -> None:
        """Stop relying on `MARGIN_BYTES`, because NCCL has failed in a way that a lack of memory explains."""
        self._may_need_more = True

    def is_short(self) -> bool:
        """Return whether NCCL may need the memory in torch's cache."""
        return self._may_need_more or self._is_full()

    def make(self) -> None:
        """Empty torch's cache if NCCL may need that memory. Emptying it waits for all work on the GPU."""
        if self.is_short():
            self._empty()

    def look(self) -> None:
        """Note the script's peak, and make room for an initialization. Call it before a first launch."""
        self._note_peak()
        if self._initializations:
            self.make()
            self._num_looks += 1

    @contextmanager
    def kept(self, is_needed: Callable[[], bool], *, by_launches: bool) -> Iterator[None]:
        """Make room, and keep making it during a `with` block for as long as `is_needed` returns True.

        An initialization takes seconds, in which the script may compute and fill the cache again. A limit on
        torch's allocator would leave no gap between the checks, but could make the script run out of memory.
        `by_launches` means that another communicator is in use, so that only `look` may empty the cache.
        """
        over = threading.Event()
        seen = self._num_looks

        def keep() -> None:
            while not over.wait(_LOOK_S) and is_needed() and not process_ends():
                if self._is_full():
                    self._empty()

        if by_launches:
            self._initializations.add(over)
            while self._num_looks == seen and self.is_short() and is_needed() and not process_ends():
                time.sleep(_LOOK_S)
        else:
            self.make()
            TorchThread(keep, "ftkit-headroom").start()
        try:
            yield
        finally:
            over.set()
            self._initializations.discard(over)

    def _is_full(self) -> bool:
        if self._device.type == "cuda":
            with suppress(RuntimeError), torch.cuda.device(self._device):
                return torch.cuda.mem_get_info()[0] < MARGIN_BYTES
        return False

    def _empty(self) -> None:
        if self._device.type == "cuda":
            with suppress(RuntimeError), torch.cuda.device(self._device):
                torch.cuda.empty_cache()

    def _note_peak(self) -> None:
        if self._device.type == "cuda":  # `max_memory_allocated` would flatten all statistics in each step.
            with suppress(RuntimeError):  # A pluggable allocator keeps no statistics.
                allocated = torch.cuda.memory_stats_as_nested_dict(self._device)["allocated_bytes"]
                self._peak_bytes = max(self._peak_bytes, allocated["all"]["peak"])

    def fits_another(self) -> bool:
        """Return whether one more communicator would still leave the script the memory for its peak."""
        if self._device.type == "cuda":
            with suppress(RuntimeError), torch.cuda.device(self._device):
                usable = torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved()
                self._note_peak()
                return usable - self._peak_bytes >= MARGIN_BYTES
        return True
