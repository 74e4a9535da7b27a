"""Divide an evaluation among sharded replicas, whose ranks must all make the same number of passes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ftkit.manager import Manager
from ftkit.preparation.evaluation.division import DividedPass, can_exchange
from ftkit.preparation.evaluation.passes import hash_of

_FILLER = -1
"""The position of a pass that only keeps a rank in step. It loads the last batch, and has no effect."""


class ShardedPass(DividedPass):
    """A pass of a sharded model. With `by_group`, all ranks of a replica evaluate the same batches.

    An exchange has the same outcome on all ranks of a replica, so they count their passes alike.
    """

    def __init__(
        self, manager: Manager, loader: Any, effects: Callable[[], object], *, by_group: bool
    ) -> None:
        super().__init__(manager, loader, effects, by_group=by_group)
        self._by_group = by_group

    def _agree(self, claims: object) -> bool:
        if not can_exchange(self._manager, with_shards=True):
            return False
        settings = self._manager.settings
        can_divide = self._manager.num_participants() > 1 or not self._by_group
        claim = self._claim([claims, settings.group_world_size, self._by_group]) if can_divide else ""
        is_equal = self._exchange(claim, plane=settings.group_rank)  # Only equal ranks hold equal shards.
        return is_equal and (self._by_group or self._exchange(hash_of(self._indices, claims)))

    def _fellows(self) -> list[str]:
        """Return the workers of this replica."""
        own = self._manager.replica_id
        return [own] if self._by_group else [one for one in self._workers if one.rpartition("/")[0] == own]

    def _probes(self) -> bool:
        return self._workers[0] in self._fellows()

    def _deal(self, positions: list[int]) -> list[int]:
        share = super()._deal(positions)
        longest = max(len(self._share_of(worker, positions)) for worker in self._fellows())
        return share + [_FILLER] * (longest - len(share))

    def _alone(self, unsent: list[int]) -> list[int]:
        if self._workers and not self._by_group:  # This replica's other ranks lack these results.
            for position in unsent:
                self.results.pop(position, None)
        return super()._alone(unsent)
