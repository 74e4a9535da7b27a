"""Stop the job when the ranks of one replica group seem to train separate copies of an unsharded model.

The check runs in groups whose ranks were not recognized as copies (`ftkit.runtime.quorum.copies`). The ranks
compare a checksum of their weights after their commits 1, 2, 4, 8 and so on. Weights that differ do not prove
a mistake, because a script may shard plain tensors by hand. It then declares `replicated_ranks=False`.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence

import torch

from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.digest import checksum

_APART = (
    "the %d ranks of this replica hold unsharded models of the same shape with different weights. "
    "Unless the script divides the model among them by hand, EACH RANK TRAINS ITS OWN MODEL. Pass "
    "replicated_ranks=True to the Manager to train one model as DDP does, or replicated_ranks=False if the "
    "ranks are meant to differ (docs/gpus.md#several-ranks-and-an-unsharded-model)"
)


class RankCheck(Feature):
    """Compares the weights of a replica group's ranks, if the model is not sharded."""

    def __init__(
        self, num_ranks: int, weights: Callable[[], Sequence[torch.Tensor]], refuse: Callable[[str], None]
    ) -> None:
        """`weights` returns the trained parameters, or none if the ranks are known to hold different ones."""
        self._num_ranks = num_ranks
        self._weights = weights
        self._refuse = refuse
        self._commits = 0
        self._sample = (0, 0, 0)
        """The number of commits at the last checksum, a hash of the parameters' shapes, and that checksum."""
        self._is_done = False

    def on_commit(self) -> None:
        """Count an update, and take a checksum if one is due."""
        self._commits += 1
        if not self._is_done and self._commits.bit_count() == 1:
            weights = self._weights()
            self._is_done = not weights
            shapes = zlib.crc32(repr([tuple(weight.shape) for weight in weights]).encode())
            self._sample = (self._commits, shapes, checksum(weights))

    def ballot(self) -> Numbers:
        """Return this rank's numbers for a MAX all-reduce within the group, which also yields the minima."""
        return Numbers(group=[self._is_done, *self._sample, *(-number for number in self._sample)])

    def read_ballot(self, reduced: Numbers) -> None:
        """Refuse the script if the all-reduced numbers of `ballot` show ranks that train apart."""
        is_done, *numbers = reduced.group
        same_time, same_shapes, same_weights = (numbers[i] == -numbers[i + 3] for i in range(3))
        # In local training, a rank may sample after its round has voted.
        self._is_done |= bool(is_done) or (same_time and not same_shapes)
        if same_time and not (self._is_done or same_weights):
            self._is_done = True
            self._refuse(_APART % self._num_ranks)
