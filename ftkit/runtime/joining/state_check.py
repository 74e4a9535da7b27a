"""Hash the parameters and the optimizer state during a step's passes, so that a heal need not do it.

If the hash is equal on all members, a joiner has begun the step with their state, and applies the same
update. The heal after that step therefore only samples the large tensors among them (invariant I14). A script
that writes to them during the passes makes the hashes differ, and the heal then compares every byte.
"""

from __future__ import annotations

import xxhash
from torch import OutOfMemoryError, Tensor

from transport.state.sums import device_sums
from transport.state.tensors import memory_view
from transport.threadpool import ThreadPool


class StateCheck:
    """One hash of a rank's state, which a background thread computes."""

    def __init__(self, small: int, large: list[Tensor], pool: ThreadPool) -> None:
        """Begin to hash the memories in `large`. `small` is the digest of the other tensors."""
        self._result, self._stops = 0, False
        self._task = pool.start(lambda: self._hash(small, large), "ftkit-state-check")

    def _hash(self, small: int, large: list[Tensor]) -> None:
        found = xxhash.xxh3_64(seed=small)
        # Beside a model on a GPU, the state of a paged optimizer may be on either device. `device_sums` gives
        # the same result on all devices, but is slower on a CPU.
        is_on_host = all(memory.is_cpu for memory in large)
        for memory in large:
            if is_on_host and not self._stops:
                found.update(memory_view(memory))
        try:
            found.update(b"".join(device_sums([] if is_on_host else large)))
        except OutOfMemoryError:
            return
        self._result = 0 if self._stops else found.intdigest() >> 2

    def finish(self, *, at_once: bool = False) -> int:
        """Wait for the thread, and return the hash, or 0 if it is incomplete."""
        self._stops |= at_once
        self._task.wait()
        return self._result
