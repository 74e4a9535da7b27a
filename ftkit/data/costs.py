"""Predict the cost of a loader's batches from the lengths of their samples, so that a draw can even it out.

Ranks with different predictions would deal a draw differently, and train some parts twice and others never.
The members of each quorum therefore compare their lengths, and deal the parts in turn unless all are equal.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from zlib import crc32

import numpy as np
import numpy.typing as npt
import torch

from ftkit.core.draw import BatchRule
from ftkit.data.dealer import Dealer
from ftkit.data.proxy import length_of
from ftkit.data.sources.indexed import has_order
from ftkit.data.sources.order import BatchOrder
from ftkit.errors import ConfigError
from ftkit.manager import Manager, loader_interface, passes_of
from ftkit.runtime.feature import Feature, Poll

logger = logging.getLogger(__name__)

_NO_INDICES = (
    "`lengths` needs a torch DataLoader that reads a dataset by index, and whose sampler has a length and "
    "yields the numbers of the samples. ftkit cannot otherwise know a batch's samples before it loads them"
)
_DIFFER = (
    "the ranks have different `lengths` for the loader %r, or shard the model differently, so they take its "
    "batches in turn and not by cost. That is slower, but trains the same model"
)


class Lengths:
    """A copy of the lengths of a loader's samples.

    Raises:
        ConfigError: the values are not one number for each sample, or the loader has no indices.
    """

    def __init__(self, values: npt.ArrayLike, loader: Any, *, is_required: bool = True) -> None:
        """Without `is_required`, all batches whose indices name no samples count as equally costly."""
        if not has_order(loader):
            raise ConfigError(_NO_INDICES)
        found = np.array(None)
        with suppress(ValueError):  # The rows differ in their sizes.
            found = np.asarray(values.detach().cpu().double() if isinstance(values, torch.Tensor) else values)
        if found.ndim != 1 or found.dtype.kind not in "iuf":
            raise ConfigError("`lengths` must be a flat list, array or tensor of numbers")
        if (size := length_of(loader.dataset)) not in (None, len(found)):
            raise ConfigError(f"`lengths` has {len(found)} entries, but the dataset has {size} samples")
        if len(bad := np.flatnonzero(~np.isfinite(found) | (found < 0))):
            raise ConfigError(
                f"`lengths` must be finite and not negative, but entry {bad[0]} is {found[bad[0]]}"
            )
        self._values = found.astype("<f4")
        self._is_required = is_required
        self.digest = crc32(self._values.data)

    def cost_of(self, indices: Any) -> float:
        """Return the size of a batch whose samples are padded to its longest one."""
        try:
            found = self._values.take(indices)
        except (IndexError, TypeError, ValueError):
            if self._is_required:
                raise ConfigError(f"{_NO_INDICES}. The sampler has yielded {indices!r:.80}") from None
            return 1.0
        return int(found.size) * float(found.max(initial=0))


class Costs(Feature):
    """Lets one loader's draws be dealt by cost while all ranks have the same lengths."""

    def __init__(self, manager: Manager, dealer: Dealer) -> None:
        self._runtime = loader_interface(manager)
        self._passes = passes_of(manager)
        self._num_ranks = manager.settings.group_world_size
        self._dealer = dealer
        self.lengths: Lengths | None = None
        self._together = 1
        self._heard: Sequence[int] = (0, 0)
        """The highest digest that this rank has in any replica, and the negative of the lowest."""
        self._is_agreed: bool | None = None
        """Whether all ranks of the quorum have these lengths. It is None before the quorum's first draw."""
        self._has_told = False
        self._runtime.add_feature(self)

    def opening_ballot(self) -> Poll:
        """Return a digest of everything that decides the dealing, or 0 without lengths."""
        if self.lengths is None:
            return Poll((0, 0), self._read_opening)
        self._together = self._dealer.num_ranks if self._runs_in_lockstep() else 1
        digest = self._together << 32 | self.lengths.digest
        return Poll((digest, -digest), self._read_opening)

    def _read_opening(self, reduced: Sequence[int]) -> None:
        self._heard = reduced
        self._is_agreed = None

    def _runs_in_lockstep(self) -> bool:
        """Return whether a pass has collectives among the ranks of this replica."""
        modules = (module for replica in self._passes.replicas for module in replica.modules)
        is_sharded = self._runtime.copies < self._num_ranks
        return is_sharded or any(isinstance(module, torch.nn.SyncBatchNorm) for module in modules)

    def add_to(self, rule: BatchRule, order: BatchOrder, first: int) -> BatchRule:
        """Return the rule with the costs of an epoch's batches, for a draw that begins at `first`."""
        if (lengths := self.lengths) is None:
            return rule
        if self._is_agreed is None:
            self._is_agreed = self._compare()
            lengths.cost_of(order.indices(first))  # A wrong sampler must fail before any replica is absent.
        if not self._is_agreed:
            return rule
        return rule._replace(cost=lambda at: lengths.cost_of(order.indices(at)), together=self._together)

    def _compare(self) -> bool:
        """Finish the comparison within this replica, because the vote has covered only equal ranks."""
        own = b"%d %d" % (self._heard[0], -self._heard[1])
        heard = self._runtime.gather_in_group(own) if self._num_ranks > 1 else [own]
        if b"0 0" in heard:  # The vote has failed, and so will the step.
            return False
        is_equal = len({digest for text in heard for digest in text.split()}) == 1
        if not (is_equal or self._has_told):
            self._has_told = True
            logger.warning(_DIFFER, self._dealer.name)
        return is_equal
