"""Notice which weights the script has changed since the last step, for example to a moving average.

torch's version counters miss writes through `.data`, so each step takes the norms of the weights instead.
"""

from __future__ import annotations

import enum

import torch

from ftkit.core.rank import Rank
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.digest import has_same_bits, plain_tensors
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.state.stacks import Stacks
from ftkit.runtime.state.torch_inside import norms

_SAMPLE = 8
"""How many parameters are watched in a job without checkpoints, where only the final check reads them."""


class WeightChanges(enum.Enum):
    """What an adapter knows about the changes that the script has made to the weights since the last step."""

    UNKNOWN = "they may last only for a validation"
    LASTING = "they belong to the training"
    LASTING_UNLESS_ALL = "they belong to the training, unless they cover all weights, as an average does"


class TrainedWeights(Feature):
    """The norms of the trained parameters, as the last step has left them."""

    in_local_training = False

    def __init__(self, state: StateRegistry, rank: Rank, *, watches_all: bool) -> None:
        self._state = state
        self._rank = rank
        self._watches_all = watches_all
        self.watched: list[torch.Tensor] = []
        self._stacks = Stacks([])
        self._kept: list[torch.Tensor] = []

    def on_heal(self) -> None:
        """Watch the received weights."""
        self.watched = []
        self.on_commit()

    def on_commit(self) -> None:
        """Remember the norms of the weights. This does not wait for the GPU."""
        if not self.watched or self._rank.compares():  # The script may unfreeze parameters.
            trainable = [one for one in self._state.stored_parameters() if one.requires_grad]
            optimized = set(self._state.optimized())  # A moving average may require gradients too.
            self.watched = [one for one in trainable if one in optimized] or trainable
            if not self._watches_all:
                self.watched = self.watched[:: 1 + len(self.watched) // _SAMPLE]
            self._stacks = Stacks(self.watched)
        self._kept = self._norms()

    def accept(self, edits: WeightChanges) -> None:
        """Count the script's changes so far as part of the training, if `edits` says that they last."""
        if edits is WeightChanges.UNKNOWN:
            return
        if edits is WeightChanges.LASTING or self.num_changed() < sum(one.numel() for one in self._kept):
            self._kept = self._norms()

    def num_changed(self) -> int:
        """Return how many of the watched tensors have another norm than after the step."""
        now, kept = (_one_by_one(found) for found in (self._norms(), self._kept))
        return sum(not has_same_bits(*pair) for pair in zip(now, kept, strict=False))

    def are_replaced(self) -> bool:
        """Return whether the model holds other weights than after the step."""
        return self.num_changed() > 0 or not set(self._state.trained()).issuperset(self.watched)

    @torch.no_grad()
    def _norms(self) -> list[torch.Tensor]:
        """Return the norms of the weights. Those of one stack share a tensor."""
        try:
            stacked = [_norms_of_rows(rows) for _, rows in self._stacks]
        except RuntimeError:  # The script has resized or moved some parameters.
            self._stacks = Stacks(self.watched)
            stacked = [_norms_of_rows(rows) for _, rows in self._stacks]
        return [*stacked, *norms(plain_tensors(self._stacks.rest))]


def _norms_of_rows(rows: torch.Tensor) -> torch.Tensor:
    found: torch.Tensor = torch.linalg.vector_norm(rows if rows.itemsize > 2 else rows.float(), dim=1)
    return found


def _one_by_one(stacked: list[torch.Tensor]) -> list[torch.Tensor]:
    return [norm for stack in stacked for norm in stack.cpu().flatten()]
