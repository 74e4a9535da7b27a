"""Compare a slice of the large frozen CPU parameters in each vote, instead of all of them in one step.

Every byte is still compared once in `digest_every` steps, but no step takes much longer than the others.

A join would read these parameters three times while the job waits: to compare the sources, to find what the
joiner lacks, and to check its first update. Only the second reading must happen in the pause, because the
script may write through `.data` until then. The sources therefore hash them while they still train
(`Comparer.hash_ahead`). The third reading is omitted if the second has verified the joiner's parameters.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch

from ftkit.core.drift import digest_of
from ftkit.core.model import Quorum, Record
from ftkit.runtime.feature import Feature, Numbers, Poll
from ftkit.runtime.state.digest import large_frozen, plain_tensors, sums_of
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.stacks import Stacks
from ftkit.runtime.step.training_step import TrainingStep
from transport.state.tensors import is_ordinary, memory_view


class FrozenSums(Feature):
    """Takes the large frozen parameters out of the periodic digest, and hashes them in slices."""

    in_local_training = False

    def __init__(self, state: StateRegistry, step: TrainingStep) -> None:
        self._state = state
        self._step = step
        self._rank = step.rank
        self._comparer = step.quorums.comparer
        self._frozen: list[torch.Tensor] | None = None
        """The parameters, which all members look up in the same steps."""
        self._is_verified = False
        """Whether the quorum's heal has verified the parameters of all members that it has healed."""

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Look the parameters up again in the next vote, as a new member does."""
        self.on_heal()
        self._is_verified = False

    def heal_ballot(self) -> Poll:
        """Tell whether this member has healed, and its parameters may still differ from those received."""
        plan = self._rank.plan
        if plan is None or not plan.heals:
            return Poll([False], self._read_doubt)
        frozen = large_frozen(self._state.stored_parameters())
        is_verified = not plan.drifted and frozen and self._step.quorums.healer.has_verified(frozen)
        return Poll([not is_verified], self._read_doubt)

    def _read_doubt(self, reduced: Sequence[int]) -> None:
        """Learn whether the vote on the next update must compare all of the parameters."""
        self._is_verified = not reduced[0]

    def on_heal(self) -> None:
        """Forget the parameters, because loading a state may have replaced them."""
        self._frozen = None
        self._comparer.note_frozen(())

    def ballot(self) -> Numbers | None:
        """Return the hash of this step's slice."""
        state = self._state
        count = self._rank.drift.every
        index = self._rank.version.step % count
        if self._frozen is None or not index:
            self._frozen = [] if self._step.shardings_differ else large_frozen(state.stored_parameters())
            free = state.unshared_parameters()
            self._frozen = [one for one in self._frozen if one not in free]
            self._comparer.note_frozen(self._frozen)
        if not self._frozen:
            return None
        compared = self._frozen if self._step.num_copies() > 1 else ()
        tensors = plain_tensors(p for p in compared if p not in state.divergence.exempt)
        sums = [*filter(None, (_sum_slice(one, index, count) for one in tensors))]
        return Numbers(
            digest=digest_of(sums) if compared else 0, covered=() if self._is_doubtful else self._frozen
        )

    @property
    def _is_doubtful(self) -> bool:
        """Whether this vote's digest, if it has one, must read all of the parameters."""
        rank = self._rank
        if (
            rank.error
            or self._step.collectives.failed
            or not self._step.collectives.finite
            or rank.plan is None
        ):
            return True
        return rank.drift.follows_heal(rank.version.step, rank.plan) and not self._is_verified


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
