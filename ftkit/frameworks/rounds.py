"""Undo all updates of a batch if one of them fails, in a script whose optimizers take turns, as in a GAN.

Each update has its own vote, and a replica can join only at the top of the script's loop. A batch whose
second update fails can therefore only be repeated as a whole, from a copy of the state before its first.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch

from ftkit.manager import Manager, engine_of
from ftkit.runtime.optimizer_state import load_optimizer_state

Part = tuple[Callable[[Any], object], Callable[[], Any]]
"""The functions that load and save one part of the state."""


def part_of(owner: Any) -> Part:
    """Return the functions that load and save an optimizer, or another object with a state dict."""
    if isinstance(owner, torch.optim.Optimizer):
        return partial(load_optimizer_state, owner), owner.state_dict
    return owner.load_state_dict, owner.state_dict


class Round:
    """The state before the first update of the running batch. With one optimizer, nothing is copied."""

    def __init__(self, manager: Manager, parts: Callable[[], Iterable[Any]]) -> None:
        """Watch the votes; `parts` returns the objects whose state the updates of a batch change."""
        self._engine, self._parts = engine_of(manager), parts
        self._before: list[tuple[Callable[[Any], object], Any]] = []
        self._results: set[bool] = set()
        """The results of the votes since the batch began."""
        self._was_healed = False
        manager.on_commit(lambda: self._results.add(True))
        manager.on_abort(lambda: self._results.add(False))
        self._engine.on_quorum(self._agree)

    @property
    def can_undo(self) -> bool:
        """Whether there is a copy of the state."""
        return bool(self._before)

    @property
    def is_partial(self) -> bool:
        """Whether some updates of the batch were committed and others were not."""
        return len(self._results) == 2

    def begin(self) -> None:
        """Copy the state if optimizers take turns; call this when the first batch of a step was drawn."""
        self.end()
        if self._engine.passes.turns.has_top:
            self._before = [(load, copy.deepcopy(save())) for load, save in map(part_of, self._parts())]

    def undo(self) -> None:
        """Restore the copy. All replicas that have seen the same votes do so."""
        for load, state in self._before:
            load(copy.deepcopy(state))  # an optimizer keeps the tensors that it is given

    def end(self) -> None:
        """Drop the copy."""
        self._before, self._results = [], set()

    def note_heal(self) -> None:
        """Record that this replica has received a peer's state, to which the copy does not belong."""
        self.end()
        self._was_healed = True

    def _agree(self) -> None:
        """Drop all copies if a replica was healed in the middle of a batch, since it could not follow."""
        if self._engine.highest(int(self._was_healed)):
            self.end()
        self._was_healed = False
