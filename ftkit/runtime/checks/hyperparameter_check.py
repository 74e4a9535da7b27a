"""Compare the optimizers' hyperparameters in every vote, so that no replica applies a different update."""

from __future__ import annotations

from collections.abc import Callable

from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.registry import StateRegistry


class HyperparameterCheck(Feature):
    """Adds a hash of the hyperparameters to the vote. A difference is then handled like any divergence."""

    in_local_training = False  # Each replica follows its own schedule there.

    def __init__(self, state: StateRegistry, num_replicas: Callable[[], int]) -> None:
        self._state = state
        self._num_replicas = num_replicas

    def ballot(self) -> Numbers | None:
        """Return the hash, if another replica can differ."""
        if self._num_replicas() < 2:
            return None
        return Numbers(digest=self._state.hash_hyperparameters(may_wait=False))
