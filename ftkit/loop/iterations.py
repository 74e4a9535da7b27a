"""Run each iteration of the script's loop as a transaction, by carrying out what `core/iteration.py` decides.

An iteration of a GAN or of PPO makes several updates from one batch, and the replicas commit each one
separately. A replica can join only at the top of the loop, so the iteration is the unit that repeats. This
module owns the savepoint from its start. A loader *enlists* when an update on its batches is committed. Those
batches stay
*pending* until the iteration ends, and return if it is undone. Without a savepoint, each commit is final.

A script's own loop repeats an iteration by asking for the next batch. A Trainer cannot do that, so its
adapter runs the batches again for as long as `must_repeat` holds.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from ftkit.core.iteration import IterationProgress
from ftkit.core.rank import Phase
from ftkit.errors import FtkitError
from ftkit.loop.host_savepoint import HostSavepoint, WriteHistory
from ftkit.loop.savepoint import Savepoint
from ftkit.runtime.feature import Feature, Poll
from ftkit.runtime.interfaces.adapters import AdapterInterface
from ftkit.runtime.state.objects import PlainDict, load_object, save_object
from ftkit.runtime.state.optimizer_state import load_optimizer_state, parameters_of
from ftkit.runtime.state.tree import tensors_in
from ftkit.runtime.step.training_step import TrainingStep

FIRST_BATCH_BYTES = 2**30
"""The largest savepoint that a job's first batch gets in case it needs one. It counts all shards."""
_BEFORE_HEAL = (Phase.COMPARING, Phase.HEALING)
_LOST_BATCH = "a replica has left between two updates on its batch, so the iteration is repeated"
_NOT_REPEATED = (
    "a fault has interrupted an iteration with several updates, and ftkit had no savepoint from which to "
    'repeat it. The loop manager.steps(n, count="iterations") always has one (docs/planned-batch.md)'
)
_NOT_UNDONE = "an iteration that must be repeated has written to frozen weights, of which ftkit had no copy"


def part_of(owner: Any) -> tuple[Callable[[Any], None], Callable[[], Any]]:
    """Return the `(load, save)` functions for the state dict of an optimizer or another object."""
    if isinstance(owner, torch.optim.Optimizer):
        return partial(load_optimizer_state, owner), partial(save_object, owner)
    return partial(load_object, owner), owner.state_dict


def is_undone(item: object) -> bool:
    """Return whether to copy an object in `state`. Loaders rewind streams, and dicts are small state."""
    return isinstance(item, torch.nn.Module) or not isinstance(item, Iterable | PlainDict)


def _size_of(tensors: Iterable[torch.Tensor]) -> int:
    return sum(tensor.numel() * tensor.itemsize for tensor in tensors if not is_lazy(tensor))


class Iterations(Feature):
    """The iterations of one script. `Loops` or a Trainer's adapter declares where each begins and ends."""

    def __init__(self, step: TrainingStep, warn: Callable[[str], None]) -> None:
        self._step = step
        self._quorums = step.quorums
        self._machine = step.rank.loop
        self._updates = step.passes.updates
        self._turns = self._machine.turns
        self._warn = warn
        self._parts: list[Callable[[], Iterable[Any]]] = []
        self._start = Savepoint()
        self._small: Callable[[], Savepoint] = Savepoint
        self._undo: tuple[Callable[[], None], ...] = ()
        self._enlisted: dict[Callable[[bool], None], None] = {}
        self._writes = WriteHistory()
        self._was_healed = self._has_received_start = self._has_error = False
        self._is_recurring = False
        """Whether an iteration has had several updates. Other scripts need a savepoint only at first."""
        step.quorums.features.add(self)

    def cover(self, runtime: AdapterInterface, parts: Callable[[], Iterable[Any]]) -> None:
        """Include `parts()` and the objects in `state` in each savepoint. Until then, none is taken."""
        self._parts.append(lambda: [*parts(), *filter(is_undone, runtime.objects().values())])

    @property
    def must_repeat(self) -> bool:
        """Whether `end` would undo the running iteration."""
        return self._machine.must_repeat

    def begin(self, *undo: Callable[[], None]) -> None:
        """Begin an iteration within its first step. `undo` resets an adapter's state, and may run twice."""
        self.keep()
        self._undo = undo
        self._has_error = False
        self._machine.open(can_undo=False)

    def protect(self, small: Callable[[], Savepoint] = Savepoint, *, is_batch: bool) -> None:
        """Take a savepoint, which includes `small()`, if the new iteration may have several updates.

        `is_batch` means that it is the body of a data loop, which ends at the next batch.
        """
        self._small = small
        if self._parts and is_batch:
            self._turns.begin_batch(self._is_small)
        if self._parts and (self._turns.has_top or self._turns.is_measuring):
            self._save()

    def _is_small(self) -> bool:
        parts = self.covered()
        states = [save() for _, save in map(part_of, parts)]
        return _size_of(tensors_in(states)) - _size_of(self._writes.constant(parts)) <= FIRST_BATCH_BYTES

    def covered(self) -> list[Any]:
        """Return the objects of a savepoint."""
        return [*{id(part): part for find in self._parts for part in find()}.values()]

    def _trained(self) -> list[torch.Tensor]:
        owned = (p for wrapper in self._updates.wrappers for p in parameters_of(wrapper.optimizer))
        return [p for p in owned if p.requires_grad and not is_lazy(p)]

    def _save(self) -> None:
        self._machine.open(can_undo=True)
        parts = self.covered()
        states = [(save(), load) for load, save in map(part_of, parts)]  # FSDP2 reshards.
        self._start = HostSavepoint(self._writes, parts, pins=self._is_recurring)
        small = self._small()
        self._start.add(self._turns.lengths).add(None, lambda _: small.restore())
        for state, load in states:
            self._start.add(state, load)
        # A state that is saved in the generator's turn must not record the critic as frozen.
        self._start.add(self._trained(), lambda trained: [p.requires_grad_() for p in trained], below=0)

    def enlist(self, end: Callable[[bool], None], holders: Collection[str] = ()) -> None:
        """Call `end(is_kept)` when it is known whether the update that was just committed stays.

        `holders` are the replicas whose batches the further updates need.
        """
        self._machine.rely_on(holders)
        if self._machine.can_undo:
            self._enlisted[end] = None
        else:
            end(True)

    def take_back(self) -> None:
        """Return to the start of the iteration if it must be repeated."""
        if self.must_repeat:
            if self._machine.progress is IterationProgress.SPOILED:
                self._start.restore()
                if isinstance(self._start, HostSavepoint) and self._start.is_incomplete():
                    self._step.abandon_state(_NOT_UNDONE)
                self._release(is_kept=False)
            for undo in self._undo:
                undo()

    def end(self) -> None:
        """End the iteration, and undo it unless all of its updates were committed."""
        if self.must_repeat:
            self.take_back()
            self._machine.close()
        self.keep()

    def keep(self) -> None:
        """End the iteration with whatever it has committed, because the script cannot repeat it."""
        if self._machine.progress is IterationProgress.SPOILED:
            self._lose_updates()
        self._turns.end_batch(is_whole=self._machine.is_intact)
        self._machine.close()
        self._drop_savepoint()

    def _lose_updates(self) -> None:
        """Give up half an iteration. A job that has chosen the shrinking batch trains on without its rest."""
        if self._step.passes.planned.is_on and self._has_error:
            self._step.abandon_state(_NOT_REPEATED)
        self._warn(_NOT_REPEATED)

    def _drop_savepoint(self) -> None:
        self._start = Savepoint()
        self._has_received_start = False
        self._release(is_kept=True)

    def _release(self, *, is_kept: bool) -> None:
        enlisted = self._enlisted
        self._enlisted = {}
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
        self._has_error |= self._step.has_error
        if self._machine.progress is IterationProgress.SPOILED and not self._machine.can_undo:
            self._lose_updates()  # A checkpoint may be written before the iteration ends.

    # -- a heal between two updates ----------------------------------------------------------------------

    def met(self, quorum: object, records: object, reduced: object) -> None:
        """Repeat the iteration, so that the heal carries its start. A receiver has no savepoint of that."""
        if self._machine.can_undo and self._quorums.rank.phase in _BEFORE_HEAL:
            self._machine.cut_short()

    def save_entries(self) -> Mapping[str, object]:
        """Return whether the state is the start of an iteration that is still running."""
        return {"repeats_iteration": self._machine.is_repeated}

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Discard the savepoint, because it belongs to the state that a heal replaces."""
        had_savepoint = self._machine.can_undo or self._has_received_start
        is_start = had_savepoint and entries.get("repeats_iteration", False)
        self._machine.receive()
        self._drop_savepoint()
        self._writes.forget_values()
        self._has_received_start = is_start
        self._was_healed = not is_start

    def on_heal(self) -> None:
        """Take a new savepoint if the peers will undo the remaining updates."""
        if self._has_received_start:
            self._save()
            self._machine.fail()

    def opening_ballot(self) -> Poll:
        """Return whether a heal has left this replica without a savepoint, if the script has savepoints."""
        return Poll([self._was_healed, self._machine.is_repeated] if self._parts else (), self._read_opening)

    def _read_opening(self, reduced: Sequence[int]) -> None:
        """Discard the savepoint on all replicas if a heal has left one of them without it."""
        if reduced and reduced[0]:
            if reduced[1]:
                self._has_error = True
                self._lose_updates()
            self._machine.close()
            self._drop_savepoint()
        self._was_healed = False
