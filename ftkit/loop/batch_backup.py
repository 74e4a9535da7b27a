"""Undo all optimizer updates of a batch if one of the updates fails.

This matters for a GAN, and for the inner loop of PPO. The replicas commit each update separately,
so the first update may succeed and the second may fail. A replica can join only at the start of a loop
iteration, so the whole batch must be repeated, from a savepoint of the state before the first update.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch

from ftkit.loop.host_savepoint import FrozenWeights, HostSavepoint
from ftkit.loop.savepoint import Savepoint
from ftkit.runtime.feature import Feature
from ftkit.runtime.interfaces.base import StepInterface
from ftkit.runtime.state.objects import load_object, save_object
from ftkit.runtime.state.optimizer_state import load_optimizer_state
from ftkit.runtime.step.passes import Passes


def part_of(owner: Any) -> tuple[Callable[[Any], None], Callable[[], Any]]:
    """Return the `(load, save)` functions for the state dict of an optimizer or another object."""
    if isinstance(owner, torch.optim.Optimizer):
        return partial(load_optimizer_state, owner), partial(save_object, owner)
    return partial(load_object, owner), owner.state_dict


class BatchBackup(Feature):
    """A savepoint of the training state, for scripts that make several updates from each batch."""

    def __init__(self, runtime: StepInterface, passes: Passes, parts: Callable[[], Iterable[Any]]) -> None:
        """Start recording which updates are committed. `parts` returns the objects to back up."""
        self._runtime = runtime
        self._passes = passes
        self._parts = parts
        self.before: HostSavepoint | None = None
        """The state before this batch's first update. Each replica restores its own."""
        self._results: set[bool] = set()
        """The outcomes of this batch's optimizer updates: True for committed, False for aborted."""
        self._was_healed = False
        self._frozen = FrozenWeights()
        self._is_recurring = False
        """Whether a batch has had several updates. Other scripts need a savepoint only at their start."""
        runtime.add_feature(self)

    @property
    def is_partial(self) -> bool:
        """Whether some updates of the batch were committed and others were not."""
        return len(self._results) == 2

    def begin(self, start: Callable[[], Savepoint] = Savepoint) -> None:
        """After a step's first draw, save the parts and `start()` if the script makes several updates."""
        self.end()
        turns = self._passes.turns
        if turns.has_top:
            parts = [*self._parts()]
            states = [(save(), load) for load, save in map(part_of, parts)]  # This makes FSDP2 reshard.
            self.before = HostSavepoint(self._frozen.constant(parts), pins=self._is_recurring)
            small = start()
            self.before.add(turns.lengths).add(None, lambda _: small.restore())
            for state, load in states:
                self.before.add(state, load)

    def end(self) -> None:
        """Discard the savepoint, and forget which of the batch's updates succeeded."""
        self.before, self._results = None, set()

    def before_ballot(self) -> None:
        """Complete the savepoint before an update."""
        if self.before is not None:
            self.before.add_unfrozen()
            self._is_recurring |= True in self._results

    def on_commit(self) -> None:
        """Record a committed update."""
        self._results.add(True)

    def on_abort(self) -> None:
        """Record a failed update."""
        self._results.add(False)

    def load_entries(self, entries: object) -> None:
        """Discard the savepoint, because it belongs to the state that a heal replaces."""
        self.end()
        self._frozen.forget_values()
        self._was_healed = True

    def on_quorum(self) -> None:
        """Discard the savepoint on all replicas if one has received its state between two updates."""
        if self._runtime.highest(int(self._was_healed)):
            self.end()
        self._was_healed = False
