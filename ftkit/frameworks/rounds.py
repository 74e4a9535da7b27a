"""Undo all optimizer updates of a batch if one of the updates fails.

This matters for scripts with several optimizers, such as a GAN. The replicas commit each update separately,
so the first update may succeed and the second may fail. A replica can join only at the start of a loop
iteration, so the whole batch must be repeated. To repeat it, this module restores a copy of the training
state from before the first update.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch

from ftkit.loop.savepoint import Savepoint
from ftkit.manager import Manager, adapter_interface, passes_of
from ftkit.runtime.state.objects import load_object, save_object
from ftkit.runtime.state.optimizer_state import load_optimizer_state

Part = tuple[Callable[[Any], None], Callable[[], Any]]
"""The functions that load and save one part of the state."""


def part_of(owner: Any) -> Part:
    """Return the `(load, save)` functions for the state dict of an optimizer or another object."""
    if isinstance(owner, torch.optim.Optimizer):
        return partial(load_optimizer_state, owner), partial(save_object, owner)
    return partial(load_object, owner), owner.state_dict


class Round:
    """A backup of the training state, for scripts that step several optimizers on each batch.

    In a GAN, for example, the first optimizer's update may succeed and the second may fail. The backup lets
    the replica undo the first update and repeat the batch. With one optimizer, no backup is made.
    """

    def __init__(self, manager: Manager, parts: Callable[[], Iterable[Any]]) -> None:
        """Start recording which optimizer updates are committed.

        `parts` is a function that returns the objects to back up, such as models and optimizers.
        """
        self._runtime, self._parts = adapter_interface(manager), parts
        self._passes = passes_of(manager)
        self._before: Savepoint | None = None
        self._results: set[bool] = set()
        """The outcomes of this batch's optimizer updates: True for committed, False for aborted."""
        self._was_healed = False
        manager.on_commit(lambda: self._results.add(True))
        manager.on_abort(lambda: self._results.add(False))
        self._runtime.on_quorum(self._agree)

    @property
    def can_undo(self) -> bool:
        """Whether a backup of the training state exists, so that this batch's updates can be undone."""
        return self._before is not None

    @property
    def is_partial(self) -> bool:
        """Whether some updates of the batch were committed and others were not."""
        return len(self._results) == 2

    def begin(self) -> None:
        """Back up the training state if the script steps several optimizers on each batch.

        Call this method after drawing the first batch of a step.
        """
        self.end()
        if self._passes.turns.has_top:
            self._before = Savepoint()
            for load, save in map(part_of, self._parts()):
                self._before.add(save(), load)

    def undo(self) -> None:
        """Restore the training state from the backup that was made before this batch's first update.

        Each replica restores its own backup, so no state is transferred.
        """
        if self._before is not None:
            self._before.restore()

    def end(self) -> None:
        """Discard the backup of the training state, and forget which of the batch's updates succeeded."""
        self._before, self._results = None, set()

    def note_heal(self) -> None:
        """Record that this replica has just loaded another replica's state.

        The backup is discarded, because it belongs to the state that was replaced.
        """
        self.end()
        self._was_healed = True

    def _agree(self) -> None:
        """Discard the backup of the training state on all replicas if any replica has no backup.

        A replica has no backup if it received a peer's state between two updates of a batch.
        """
        if self._runtime.highest(int(self._was_healed)):
            self.end()
        self._was_healed = False
