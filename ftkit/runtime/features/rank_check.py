"""Notice when the ranks of one replica group train separate copies of an unsharded model.

ftkit averages each rank's gradients only with the same rank of the other groups. Inside a group, the script
must shard the model or keep the copies equal. A script that was written for torchrun and DDP does neither.

The ranks compare a checksum of their weights when they join, and after their commits 1, 2, 4, 8 and so on.
Weights that differ do not prove a mistake, because a script may shard plain tensors by hand. The check
therefore raises an error only if the weights were equal at first and the ranks cannot communicate.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Mapping, Sequence

import torch
import torch.distributed as dist

from ftkit.core.model import Quorum, Record
from ftkit.errors import ConfigError
from ftkit.runtime.feature import Feature, Numbers
from ftkit.runtime.state.digest import checksum

logger = logging.getLogger(__name__)

_ADVICE = (
    "ftkit averages gradients between replica groups, and not between the ranks of one group. Start one "
    "replica for each GPU, shard the model with ftkit.fully_shard, or wrap it in torch's own DDP inside the "
    "group (docs/sharding.md#several-ranks-and-an-unsharded-model)"
)
_APART = (
    "the %d ranks of this replica group hold unsharded models of the same shape with different weights. "
    "Unless the script divides the model among them by hand, EACH RANK TRAINS ITS OWN MODEL. %s"
)
_UNCONNECTED = (
    "the %d ranks of this replica group each hold the whole model, and the script has no process group that "
    "connects them, so EACH RANK TRAINS ITS OWN MODEL. %s"
)
_WRAP = 1 << 62


class RankCheck(Feature):
    """Compares the weights of a replica group's ranks, if the model is not sharded."""

    def __init__(self, num_ranks: int, weights: Callable[[], Sequence[torch.Tensor]]) -> None:
        """`weights` returns the trained parameters, or none if the ranks are known to hold different ones."""
        self._num_ranks, self._weights = num_ranks, weights
        self._commits = 0
        self._sample = (0, 0, 0)
        """The number of commits at the last checksum, a hash of the parameters' shapes, and that checksum."""
        self._is_done = self._has_met = False
        self._were_equal = self._has_warned = self._is_fatal = False

    def met(self, quorum: Quorum, records: Mapping[str, Record], reduced: Sequence[int]) -> None:
        """Take a checksum of the initial weights, before the first heal replaces them."""
        if not self._has_met:
            self._has_met = True
            self._take_sample()

    def _take_sample(self) -> None:
        weights = self._weights()
        self._is_done = not weights
        shapes = zlib.crc32(repr([tuple(weight.shape) for weight in weights]).encode())
        self._sample = (self._commits, shapes, checksum(weights) % _WRAP)

    def on_commit(self) -> None:
        """Count an update, and raise `ConfigError` if the ranks have certainly trained apart."""
        if self._is_fatal:
            raise ConfigError(_UNCONNECTED % (self._num_ranks, _ADVICE))
        self._commits += 1
        if not self._is_done and self._commits.bit_count() == 1:
            self._take_sample()

    def ballot(self) -> Numbers:
        """Return this rank's numbers for a MAX all-reduce within the group, which also yields the minima."""
        return Numbers(group=[self._is_done, *self._sample, *(-number for number in self._sample)])

    def committed(self, reduced: Numbers) -> None:
        """Warn if the all-reduced numbers of `ballot` show that the ranks may be training apart."""
        is_done, *numbers = reduced.group
        same_time, same_shapes, same_weights = (numbers[i] == -numbers[i + 3] for i in range(3))
        if is_done or not same_shapes:
            self._is_done = True
        if self._is_done or not same_time:  # In local training, a rank may sample after its round has voted.
            return
        is_connected = dist.is_initialized() and dist.get_world_size() > 1
        self._is_fatal = self._were_equal and not (same_weights or is_connected)
        self._were_equal, self._is_done = same_weights, not same_weights
        if self._has_warned or (same_weights and is_connected):
            return
        if self._weights():  # A pipeline is known only after its first step.
            self._has_warned = True
            logger.warning(_UNCONNECTED if same_weights else _APART, self._num_ranks, _ADVICE)
        else:
            self._is_fatal = False
