"""Hash large frozen CPU parameters during the forward and backward passes, instead of at the vote.

The sums serve only the digest in the vote of the same step. A sum may race with a write by the script, so it
is used only if the tensor had the same sum at each earlier time. Other tensors are hashed at the vote.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import numpy as np
import torch

from ftkit.core.model import Version
from ftkit.core.rank import Phase, Rank
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.digest import Place, large_frozen, plain_tensors
from ftkit.runtime.state.registry import StateRegistry
from transport.state.tensors import memory_of, memory_view
from transport.threadpool import Task, ThreadPool


class FrozenSums(Feature):
    """Computes the frozen parameters' part of the digest on a background thread."""

    def __init__(self, state: StateRegistry, rank: Rank, pool: ThreadPool) -> None:
        self._state, self._rank, self._pool = state, rank, pool
        self._task: Task | None = None
        self._version: Version | None = None
        """The version whose step the task belongs to, or None if the sums must not be used."""
        self._last: dict[Place, int | None] = {}
        """The sum of each tensor, or None if the tensor has ever changed."""
        self._sums: dict[Place, int | None] = {}
        """The same without the tensors that were hashed only once."""
        state.sums_ahead = self._take

    def before_step(self) -> None:
        """Start to hash in the first step, and in each step that ends with a comparison."""
        is_due = self._task is None or self._rank.compares()
        if is_due and self._version != self._rank.version and not self._state.beside_training:
            tensors = plain_tensors(large_frozen(self._state.declared_parameters()))
            memories = [memory_of(t) for t in tensors if t.is_contiguous() and not t.nbytes % 8]
            self._version = self._rank.version
            self._task = self._pool.start(partial(self._hash, memories, self._task), "ftkit-frozen-sums")

    def _hash(self, memories: list[torch.Tensor], earlier: Task | None) -> None:
        if earlier is not None:
            earlier.wait()
        before, self._last = self._last, {}
        for memory in memories:
            place = memory.data_ptr(), len(memory)
            # Unlike torch, numpy uses only this thread.
            found = int(np.frombuffer(memory_view(memory), np.int64).sum())
            self._last[place] = found if before.get(place, found) == found else None
        self._sums = {place: total for place, total in self._last.items() if place in before}

    def on_abort(self) -> None:
        """Discard this step's sums."""
        self._version = None

    on_heal = on_abort

    def _take(self) -> Mapping[Place, int | None]:
        is_vote = self._version == self._rank.version and self._rank.phase is Phase.COMPUTING
        if self._task is None or not is_vote:
            return {}
        self._task.wait()
        return self._sums
