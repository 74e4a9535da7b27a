"""Run each iteration of the script's loop as a transaction, by carrying out what `core/iteration.py` decides.

A GAN or a round of PPO makes several updates from one batch, and the replicas commit each one separately. A
replica can join only at the top of the loop, so the iteration is the unit that repeats. This module owns the
savepoint from its start. A loader *enlists* when an update on its batches is committed. Those batches stay
*pending* until the iteration ends, and return if it is undone. Without a savepoint, each commit is final.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

import torch

from ftkit.core.iteration import Outcome
from ftkit.core.rank import Phase
from ftkit.errors import FtkitError
from ftkit.loop.host_savepoint import HostSavepoint, WriteHistory
from ftkit.loop.pace import Pace
from ftkit.loop.savepoint import Savepoint
from ftkit.runtime.feature import Feature
from ftkit.runtime.interfaces.base import StepInterface
from ftkit.runtime.state.objects import load_object, save_object
from ftkit.runtime.state.optimizer_state import load_optimizer_state
from ftkit.runtime.step.training_step import TrainingStep

_BEFORE_HEAL = (Phase.COMPARING, Phase.HEALING)
_LOST_BATCH = "a replica has left between two updates on its batch, so the iteration is repeated"
_NOT_REPEATED = (
    "a fault has interrupted an iteration with several updates, and ftkit had no savepoint from which to "
    "repeat it. Some of its samples are trained more or less often than the others (docs/loops.md)"
)


def part_of(owner: Any) -> tuple[Callable[[Any], None], Callable[[], Any]]:
    """Return the `(load, save)` functions for the state dict of an optimizer or another object."""
    if isinstance(owner, torch.optim.Optimizer):
        return partial(load_optimizer_state, owner), partial(save_object, owner)
    return partial(load_object, owner), owner.state_dict


class Iterations(Feature):
    """The iterations of one script. `Loops` and Lightning's strategy declare where each begins and ends."""

    def __init__(self, step: TrainingStep, pace: Pace, warn: Callable[[str], None]) -> None:
        self._quorums = step.quorums
        self._machine = step.rank.loop
        self._passes = step.passes
        self._turns = step.passes.turns
        self._pace = pace
        self._warn = warn
        self._parts: list[Callable[[], Iterable[Any]]] = []
        self._start = Savepoint()
        self._small: Callable[[], Savepoint] = Savepoint
        self._enlisted: dict[Callable[[bool], None], None] = {}
        self._writes = WriteHistory()
        self._was_healed = self._has_received_start = False
        self._is_recurring = False
        """Whether an iteration has had several updates. Other scripts need a savepoint only at first."""
        step.quorums.features.add(self)

    def cover(self, runtime: StepInterface, parts: Callable[[], Iterable[Any]]) -> None:
        """Include the objects that `parts` returns in each savepoint. Without any, nothing can be undone."""
        self._parts.append(parts)
        runtime.on_quorum(lambda: self._follow_heal(runtime))

    @property
    def can_undo(self) -> bool:
        """Whether the running iteration has a savepoint."""
        return self._machine.can_undo

    def begin(self, small: Callable[[], Savepoint] = Savepoint, *, is_batch: bool = False) -> None:
        """Begin an iteration within its first step. If it may have several updates, also save `small()`.

        `is_batch` means that it is the body of a data loop, which ends at the next batch.
        """
        self.keep()
        if is_batch and self._parts:
            self._turns.begin_batch()
        self._small = small
        self._open(can_undo=bool(self._parts) and self._turns.has_top)

    def _open(self, *, can_undo: bool) -> None:
        self._machine.open(can_undo=can_undo)
        if can_undo:
            parts = [*{id(part): part for find in self._parts for part in find()}.values()]
            states = [(save(), load) for load, save in map(part_of, [*parts, self._pace])]  # FSDP2 reshards.
            self._start = HostSavepoint(self._writes, parts, pins=self._is_recurring)
            small = self._small()
            self._start.add(self._turns.lengths).add(None, lambda _: small.restore())
            for state, load in states:
                self._start.add(state, load)

    def enlist(self, end: Callable[[bool], None], holders: Collection[str] = ()) -> None:
        """Call `end(is_kept)` when it is known whether the update that was just committed stays.

        `holders` are the replicas whose batches the further updates need.
        """
        self._machine.rely_on(holders)
        if self.can_undo:
            self._enlisted[end] = None
        else:
            end(True)

    def take_back(self) -> None:
        """Return to the savepoint if the iteration must be repeated."""
        if self._machine.outcome is Outcome.REPEAT:
            self._start.restore()
            self._release(is_kept=False)

    def end(self) -> None:
        """End the iteration, and undo it unless all of its updates were committed."""
        self.take_back()
        if self._machine.is_repeated:
            self._close()
        self.keep()

    def keep(self) -> None:
        """End the iteration with whatever it has committed, because the script cannot repeat it."""
        if self._machine.outcome is not Outcome.KEEP:
            self._warn(_NOT_REPEATED)
        self._turns.end_batch(is_whole=self._machine.is_intact)
        self._close()

    def _close(self) -> None:
        self._machine.close()
        self._start, self._has_received_start = Savepoint(), False
        self._release(is_kept=True)

    def _release(self, *, is_kept: bool) -> None:
        enlisted, self._enlisted = self._enlisted, {}
        for end in enlisted:
            end(is_kept)

    def before_ballot(self) -> None:
        """Complete the savepoint, and fail an update that lacks one of the iteration's batches."""
        if isinstance(self._start, HostSavepoint):
            self._start.before_update()
            self._is_recurring |= self._machine.is_intact
        if self._machine.is_intact and not self._machine.admits(self._quorums.members()):
            self._quorums.fail(FtkitError(_LOST_BATCH))

    def on_abort(self) -> None:
        """Record a failed update."""
        self._machine.fail()

    # -- a heal between two updates ----------------------------------------------------------------------

    def met(self, quorum: object, records: object, reduced: object) -> None:
        """Repeat the iteration, so that the heal carries its start. A receiver has no savepoint of that."""
        if self._passes.has_loop and self.can_undo and self._quorums.rank.phase in _BEFORE_HEAL:
            self._machine.cut_short()

    def save_entries(self) -> Mapping[str, object]:
        """Return whether the state is the start of an iteration that is still running."""
        return {"repeats_iteration": self._passes.has_loop and self._machine.is_repeated}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Discard the savepoint, because it belongs to the state that a heal replaces."""
        is_start = entries.get("repeats_iteration", False) and (self.can_undo or self._has_received_start)
        self._close()
        self._writes.forget_values()
        self._has_received_start, self._was_healed = is_start, not is_start

    def on_heal(self) -> None:
        """Take a new savepoint if the peers will undo the remaining updates."""
        if self._has_received_start:
            self._open(can_undo=True)
            self._machine.fail()

    def _follow_heal(self, runtime: StepInterface) -> None:
        """Discard the savepoint on all replicas if a heal has left one of them without it."""
        if runtime.highest(int(self._was_healed)):
            if self._machine.is_repeated:
                self._warn(_NOT_REPEATED)
            self._close()
        self._was_healed = False
