"""Compare a slice of the large frozen CPU parameters in each vote, instead of all of them in one step.

Every byte is still compared once in `digest_every` steps, but no step takes much longer than the others.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from ftkit.core.model import Quorum, Record
from ftkit.core.rank import Phase
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.digest import checksum, large_frozen, plain_tensors
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep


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
        if not self._frozen or self._step.num_copies() < 2:
            return None
        tensors = plain_tensors(p for p in self._frozen if p not in state.divergence.exempt)
        rows = (tensor.view(-1) if tensor.is_contiguous() else tensor for tensor in tensors)
        slices = (one[len(one) * index // count : len(one) * (index + 1) // count] for one in rows)
        return Numbers(digest=checksum(slices))

    def _omitted(self) -> list[torch.Tensor]:
        """Return the parameters that a digest omits. Only that of a periodic vote omits any."""
        rank = self._rank
        if rank.phase is not Phase.COMPUTING or not self._step.collectives.finite or rank.plan is None:
            return []
        return [] if rank.drift.follows_heal(rank.version.step, rank.plan) else self._frozen or []
