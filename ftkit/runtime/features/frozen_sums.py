"""Compare a slice of the large frozen CPU parameters in each vote, instead of all of them in one step.

Every byte is still compared once in `digest_every` steps, but no step takes much longer than the others.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch

from ftkit.core.drift import digest_of
from ftkit.core.model import Quorum, Record
from ftkit.core.rank import Phase
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.digest import large_frozen, plain_tensors, sums_of
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.stacks import Stacks
from ftkit.runtime.step.training_step import TrainingStep
from transport.state.tensors import is_ordinary, memory_view


class FrozenSums(Feature):
    """Takes the large frozen parameters out of the periodic digest, and hashes them in slices."""

    in_local_training = False

    def __init__(self, state: StateRegistry, step: TrainingStep) -> None:
        self._state, self._step, self._rank = state, step, step.rank
        self._frozen: list[torch.Tensor] | None = None
        """The parameters, which all members look up in the same steps."""
        state.compared_in_slices = self._omitted

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Look the parameters up again in the next vote, as a new member does."""
        self._frozen = None

    def on_heal(self) -> None:
        """Forget the parameters, because loading a state may have replaced them."""
        self._frozen = None

    def ballot(self) -> Numbers | None:
        """Return the hash of this step's slice."""
        state, count = self._state, self._rank.drift.every
        index = self._rank.version.step % count
        if self._frozen is None or not index:
            self._frozen = [] if self._step.shardings_differ else large_frozen(state.stored_parameters())
            free = state.unshared_parameters()
            self._frozen = [one for one in self._frozen if one not in free]
        if not self._frozen or self._step.num_copies() < 2:
            return None
        tensors = plain_tensors(p for p in self._frozen if p not in state.divergence.exempt)
        return Numbers(digest=digest_of(filter(None, (_sum_slice(one, index, count) for one in tensors))))

    def _omitted(self) -> list[torch.Tensor]:
        """Return the parameters that a digest omits. Only that of a periodic vote omits any."""
        rank = self._rank
        if rank.phase is not Phase.COMPUTING or not self._step.collectives.finite or rank.plan is None:
            return []
        return [] if rank.drift.follows_heal(rank.version.step, rank.plan) else self._frozen or []


def _sum_slice(tensor: torch.Tensor, index: int, count: int) -> int:
    """Sum one of `count` slices as `checksum` does. torch would have to copy a slice that is not aligned."""
    length = tensor.numel() if tensor.is_contiguous() else len(tensor)
    start, stop = length * index // count, length * (index + 1) // count
    if not (is_ordinary(tensor) and tensor.is_cpu and tensor.is_contiguous()):
        part = (tensor.view(-1) if tensor.is_contiguous() else tensor)[start:stop]
        return sum(sums_of(Stacks([part]))[id(part)])
    data = memory_view(tensor)[start * tensor.itemsize : stop * tensor.itemsize]
    words = np.frombuffer(data, np.int64, len(data) // 8)
    return (int(words.sum()) + sum(data[words.nbytes :]) + 2**63) % 2**64 - 2**63
