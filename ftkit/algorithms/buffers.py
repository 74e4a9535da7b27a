"""Keep a model's buffers equal to those of the first replica, as DDP's `broadcast_buffers` does.

DDP broadcasts all buffers before a forward pass. This module sends only the buffers that change. It sends
them at the end of every training step, so that an evaluation needs no collective. Buffers that a training
forward pass may read are also sent before that forward pass.

As under DDP, a replica keeps its own values after the step, so that the script can read or sum them. It
adopts the received ones at its next forward pass or validation, or in the script's `state_dict()`.
BatchNorm's statistics are adopted right after the update, so that moving averages of a model stay equal on
all replicas.

All replicas must agree on which buffers change. They find out by comparing checksums of all buffers, which is
called a *review*. A review takes place in the first steps, periodically, and whenever a replica requests one.
Such requests are exchanged before each broadcast. If no buffer is known to change, there is no broadcast, so
a request travels as one extra element of the last gradient bucket. A joining replica receives the result of
the last review with the rest of the state.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import accumulate
from typing import Any, NamedTuple

import torch
import xxhash
from torch import nn

from ftkit.algorithms.buffer_table import (
    Backup,
    BufferTable,
    ExtraStates,
    Mark,
    Slot,
    marks_of,
    overwrite,
    quick_mark,
)
from ftkit.algorithms.gradients import Flag
from ftkit.algorithms.torch_inside import copy_all
from ftkit.groups.ballots import BallotBox
from ftkit.manager import Manager, loops_of, passes_of, refusals_of, state_of, wrapper_interface
from ftkit.runtime.checks.batch_check import UncopiedHook
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.divergence import highest_of_many
from ftkit.runtime.state.torch_inside import buffers_of

logger = logging.getLogger(__name__)

FIRST_STEPS = 2
"""The number of steps after wrapping in which the replicas always check which buffers have changed."""

REVIEW_EVERY = 100
"""The number of steps between periodic checks of which buffers change.

These checks find changes that the quick check in each step has missed. They also stop the broadcast of
buffers that no longer change.
"""

_BACKUP_BYTES = 64 * 2**20
"""The memory limit, in bytes, for backups of buffers that may or may not change during a step.

In the first steps, for example, it is not known yet which buffers change. Buffers that are known to change
are always backed up, and do not count toward this limit.
"""

_GUESSES = 2
"""How many steps may fail because this replica wrongly assumed that a buffer changed on all replicas.

A replica that sees a buffer change may assume that its peers see the change too. It then starts a collective
to compare buffers. If the peers do not take part, the step fails.
"""

_ALIGN = 16

_MISMATCHED = "these buffers do not have the same shape on all replicas, so they are not broadcast: %s"
_NOT_UNDONE = "a failed step has changed these buffers for the first time, and they had no backup: %s"
_KEPT_BY_PART = (
    "a part has changed these large buffers for the first time, and ftkit cannot undo that for an extra "
    "batch: %s. Change them after the loop over the parts, or already in the job's first step"
)
_UNNOTICED = (
    "the script has begun to change these buffers through `.data`, which ftkit cannot see in time to "
    "broadcast them as DDP does, and they differ between the replicas: %s. Write to them under "
    "torch.no_grad() instead, or pass broadcast_buffers=False"
)


class _Layout(NamedTuple):
    """The shape and dtype of a buffer that is broadcast. They are the same on all replicas."""

    shape: torch.Size
    dtype: torch.dtype
    is_statistic: bool


@dataclass(frozen=True)
class _Knowledge:
    """What this replica knows about which buffers change. This record is rolled back if a step fails."""

    is_active: bool
    """Whether the model has buffers on at least one replica."""
    age: int = 0
    """The number of steps since the model was wrapped."""
    changing: Mapping[str, _Layout] = field(default_factory=dict)
    marks: Mapping[str, Mark] | None = None
    """Fingerprints of this replica's buffers, taken when the replicas last compared their buffers.

    A buffer that no longer matches its fingerprint has changed since then. Each replica has its own
    fingerprints, whereas `is_active`, `age` and `changing` are the same on all replicas.
    """
    has_peer_surprise: bool = False
    """Whether this replica healed from a peer on which a supposedly constant buffer had changed.

    This replica received only the new value, so it cannot detect the change itself. The flag is cleared when
    the replicas next compare their buffers.
    """


class Buffers(Feature):
    """Broadcasts one model's buffers, and restores them after a failed step."""

    def __init__(self, manager: Manager, *, broadcasts: bool, has_bucket_flag: bool) -> None:
        """Set up the broadcast of one model's buffers.

        A replica sometimes needs to ask the others to check which buffers have changed. The request can
        travel as one extra element in a gradient all-reduce. `has_bucket_flag` says whether that is possible.
        It is not possible with quantized gradients.
        """
        self._manager = manager
        self._runtime = wrapper_interface(manager)
        self._passes = passes_of(manager)
        self.broadcasts = broadcasts
        self._has_bucket_flag = has_bucket_flag
        self._table = BufferTable((), frozenset())
        self._extra_states = ExtraStates(())
        self._device = torch.device("cpu")
        self._known = self._before = _Knowledge(is_active=False)
        self._step = 0
        """The training step that this object last worked on.

        `_before`, `_backup` and `_flags` are valid only for that step. They are reset when a new step
        begins.
        """
        self._backup: Backup | None = None
        self._flags: list[Flag] = []
        """For each backward pass of the step, whether any replica asked to check which buffers change."""
        self._has_guessed = False
        self._failed_guesses = 0
        self.is_due = True
        """Whether the buffers are broadcast before the next training forward pass."""
        self._message: _Message | None = None
        self._warned: defaultdict[str, set[str]] = defaultdict(set)
        self._deferred: dict[str, Mark] = {}
        """The buffers whose received values wait in `_message`, each with a fingerprint from the vote."""
        self._is_updating = False
        """Whether the step in which those values have arrived is still running."""
        self._hooked: set[nn.Module] = set()
        state_of(manager).around_save(self._showing_received)

    def follow(self, modules: Mapping[str, nn.Module], ignored: Set[str], device: torch.device) -> None:
        """Manage the buffers of `modules`, except the `ignored` ones, and broadcast them on `device`."""
        self._table = BufferTable(modules.items(), ignored)
        self._device = device
        self._extra_states = ExtraStates(modules.values())
        if not self._step and not self._known.age:
            self._known = replace(self._known, is_active=self._table.has_any())

    def set_broadcasts(self, enabled: bool) -> None:
        """Turn the broadcast of buffers on or off. All replicas must call this in the same step."""
        if enabled != self.broadcasts:
            self.broadcasts = enabled
            self._known = self._before = _Knowledge(self._table.has_any())

    def set_due(self, due: bool) -> None:
        """Set whether the buffers are broadcast before the next training forward pass."""
        self.is_due = due

    def tensors(self) -> list[torch.Tensor]:
        """Return the buffers."""
        return [slot.tensor for slot in self._table.slots().values()]

    # -- events of a step ----------------------------------------------------------------------------

    def adopt(self, *, only_statistics: bool = False) -> None:
        """Take the first replica's values from the last vote, except where the script has written since."""
        if self._deferred and self._message is not None:
            due = {n: s.tensor for n, s in self._unwritten().items() if s.is_statistic or not only_statistics}
            self._message.merge(due)
            self._deferred = {n: m for n, m in self._deferred.items() if only_statistics and n not in due}

    def _unwritten(self) -> dict[str, Slot]:
        """Return the buffers whose received values wait, unless a quick check shows a later write."""
        slots = self._table.slots() if self._deferred else {}
        return {n: slots[n] for n, m in self._deferred.items() if n in slots and m.matches(slots[n].tensor)}

    def before_forward(self, *, accumulates: bool) -> None:
        """Prepare for a forward pass: broadcast the buffers if that is due, and back the buffers up.

        `accumulates` means that the gradients of this pass are only accumulated, as under `no_sync()`.
        In that case, the next forward pass needs no broadcast.
        """
        is_due = self.is_due
        self.is_due = not accumulates
        self.back_up(broadcasts=is_due)

    def before_forward_of_part(self, *, accumulates: bool) -> None:
        """Broadcast before a further pass of the own part, as DDP does. No extra part could receive that."""
        planned = self._passes.planned
        is_due = self.is_due and self.broadcasts
        with planned.own_collectives():
            self.before_forward(accumulates=accumulates)
        if is_due and (
            self._has_surprise() or not all(one.is_statistic for one in self._known.changing.values())
        ):
            planned.object_to("a second forward pass reads buffers that the first one has changed")

    def back_up(self, *, broadcasts: bool = False) -> None:
        """Back up the buffers in case the step fails. With `broadcasts`, broadcast them first."""
        self.adopt()
        self._extra_states.save(self._passes.step)
        if not self._known.is_active:
            return
        self._enter_step()
        if self._known.marks is None:
            self._known = self._before = replace(self._known, marks=self._marks(self._table.slots()))
        if broadcasts and self._communicates():
            if not all(layout.is_statistic for layout in self._known.changing.values()):
                self._broadcast()
            elif self._has_surprise() and self._guess():
                self._review(forgets=False)
        if self._backup is None:
            self._backup = self._make_backup()

    def back_up_for_parts(self) -> Callable[[], None]:
        """Return a function that gives the buffers and the modules' extra state their present values back."""
        slots = self._table.slots()
        kept = {}
        room = math.inf if self._known.age < FIRST_STEPS else _BACKUP_BYTES
        for name, slot in slots.items():
            if name in self._known.changing or slot.tensor.nbytes <= room:
                kept[name] = slot
                room -= 0 if name in self._known.changing else slot.tensor.nbytes
        backup = Backup(kept)
        marks = {name: quick_mark(slots[name].tensor) for name in slots.keys() - kept.keys()}
        extra = ExtraStates(self._extra_states.modules)
        extra.save(1)

        def restore() -> None:
            extra.restore(1)
            backup.restore_quickly()
            if changed := sorted(name for name, mark in marks.items() if not mark.matches(mark.tensor)):
                refusals_of(self._manager).add(_KEPT_BY_PART % ", ".join(changed))

        return restore

    @property
    def uses_bucket_flag(self) -> bool:
        """Whether the last gradient all-reduce has an extra element for reporting buffer changes.

        A replica sets the element to ask all replicas to compare their buffers. The element is used only
        while no buffer is known to change. In that case there is no broadcast that could carry the request.
        """
        known = self._known
        return known.is_active and not known.changing and self.broadcasts and self._has_bucket_flag

    def needs_recheck(self) -> bool:
        """Return True if the replicas should check again which buffers change.

        One reason is that a supposedly constant buffer has changed. Another is that a buffer has a new shape.
        """
        slots = self._table.slots()
        changing = self._known.changing
        marks = self._known.marks
        if self._known.has_peer_surprise:
            return True
        if marks is None:  # no forward pass was seen since the model was wrapped or healed
            self._known = replace(self._known, marks=self._marks(slots))
        elif not all(n in changing or (n in marks and marks[n].matches(s.tensor)) for n, s in slots.items()):
            return True
        return not all(name in slots and _layout(slots[name]) == layout for name, layout in changing.items())

    def note_flag(self, is_flagged: Flag) -> None:
        """Store a flag that says whether any replica wants to compare buffers.

        The flag arrives with a gradient all-reduce, but is not read until the end of the step. Reading it now
        would make the CPU wait for the GPU.
        """
        self._enter_step()
        self._flags.append(is_flagged)

    def on_vote(self) -> None:
        """Send the first replica's buffers to all other replicas, just before the step is committed."""
        self.is_due = True
        if not (self._known.is_active or self._table.has_any()):
            return
        self._runtime.need_step()
        self._enter_step()
        known = self._known
        if self._manager.errored() is not None or (self.broadcasts and self._runtime.shardings_differ()):
            return
        if not known.is_active and not self._guess():  # a module has registered its first buffer
            return
        is_periodic = known.age < FIRST_STEPS or known.age % REVIEW_EVERY == 0
        is_requested = any(is_flagged() for is_flagged in reversed(self._flags))
        if is_periodic or is_requested or (not self.broadcasts and self.needs_recheck()):
            self._review(forgets=is_periodic, defers=True)
        elif self._communicates() and not self.uses_bucket_flag:
            self._broadcast(defers=True)
        elif not self._runtime.has_peers and self.needs_recheck():
            self._review(forgets=False)
        self._known = replace(self._known, age=known.age + 1)

    def on_update(self) -> None:
        """Adopt the received statistics, and let `state_dict` adopt the other buffers."""
        self._is_updating = False
        self.adopt(only_statistics=True)

    def on_validation(self, *, is_batch: bool) -> None:
        """Adopt the received buffers, because a framework's validation may bypass `forward`."""
        if is_batch:
            self.adopt()

    def before_exit(self, *, ended: bool) -> None:
        """Leave all replicas with the same model."""
        self.adopt()

    def on_abort(self) -> None:
        """After a failed step, restore the buffers and the record of which buffers change."""
        if self._is_updating or not self._deferred:  # an aborted collective may still write to the message
            self._message = None
            self._deferred = {}
        self.is_due = True
        self._is_updating = False
        self._extra_states.restore(self._passes.step)
        if self._step != self._passes.step:
            return
        self._failed_guesses += self._has_guessed
        self._known = self._before
        self._has_guessed = False
        backup = self._backup
        self._backup = None
        if backup is not None:
            backup.restore()
            marks = self._known.marks or {}
            slots = self._table.slots()
            unsaved = (marks.keys() & slots.keys()) - backup.names
            changed = sorted(name for name in unsaved if not marks[name].matches(slots[name].tensor))
            if changed:
                loops_of(self._manager).abandon_after_error(_NOT_UNDONE % ", ".join(changed))

    # -- healing -------------------------------------------------------------------------------------

    @contextmanager
    def _showing_received(self) -> Iterator[None]:
        """Adopt into copies of the buffers, so that heals and checkpoints do not disturb the script."""
        own = self._unwritten()
        deferred = self._deferred
        copies = {slot.tensor: slot.tensor.detach().clone() for slot in own.values()}  # Some may be tied.
        if self._message is not None:
            self._message.merge({name: copies[slot.tensor] for name, slot in own.items()})
        self._deferred = {}
        for module, key, tensor in own.values():
            buffers_of(module)[key] = copies[tensor]
        try:
            yield
        finally:
            self._deferred = deferred
            for module, key, tensor in own.values():
                buffers_of(module)[key] = tensor

    def state_dict(self) -> dict[str, Any] | None:
        """Return the record of which buffers change during training, for a joining replica.

        The record has the names, shapes and dtypes of these buffers, but not their values. It is None if
        buffers are not broadcast.
        """
        if not self.broadcasts:
            return None
        changing = {name: tuple(layout) for name, layout in self._known.changing.items()}
        return {
            "is_active": self._known.is_active,
            "age": self._known.age,
            "changing": changing,
            "has_surprise": self._has_surprise(),
            "failed_guesses": self._failed_guesses,
        }

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Load a peer's record of which buffers change, after receiving that peer's buffers."""
        known = replace(self._known, marks=None)
        self._deferred = {}
        if state is not None and self.broadcasts:
            changing = {name: _Layout(*layout) for name, layout in state["changing"].items()}
            known = _Knowledge(
                state["is_active"], state["age"], changing, has_peer_surprise=state["has_surprise"]
            )
            self._failed_guesses = state["failed_guesses"]
        self._known = self._before = known

    # -- internals -----------------------------------------------------------------------------------

    def _warn(self, text: str, names: Set[str]) -> None:
        """Log a warning once for each of the named buffers."""
        if new := names - self._warned[text]:
            self._warned[text] |= new
            logger.warning(text, ", ".join(sorted(new)))

    def _enter_step(self) -> None:
        if self._step != self._passes.step:
            self._step = self._passes.step
            self._before = self._known
            self._backup = None
            self._flags = []
            self._has_guessed = False

    def _communicates(self) -> bool:
        return self.broadcasts and self._runtime.has_peers and not self._runtime.shardings_differ()

    def _guess(self) -> bool:
        """Return True if this replica may start a comparison of buffers without asking its peers first.

        Doing so assumes that all peers have seen the same change. If they have not, the step fails and is
        repeated. After `_GUESSES` such failures, this method returns False.
        """
        self._has_guessed = self._failed_guesses < _GUESSES
        return self._has_guessed

    def _has_surprise(self) -> bool:
        """Return True if a buffer has changed although the replicas consider it constant.

        Running statistics are ignored, because a training forward pass does not read them.
        """
        known = self._known
        marks = known.marks or {}
        is_early = known.age < FIRST_STEPS

        def is_new(mark: Mark, tensor: torch.Tensor) -> bool:
            if is_early:
                return _has_changed(mark, self._mark(tensor))
            return not mark.matches(tensor) and mark.checksum != self._mark(tensor).checksum

        return known.has_peer_surprise or any(
            name in marks
            and name not in known.changing
            and not slot.is_statistic
            and marks[name].shape == slot.tensor.shape
            and is_new(marks[name], slot.tensor)
            for name, slot in self._table.slots().items()
        )

    def _mark(self, tensor: torch.Tensor) -> Mark:
        return marks_of([tensor])[0]

    def _marks(self, slots: Mapping[str, Slot]) -> dict[str, Mark]:
        marks = marks_of([slot.tensor for slot in slots.values()])
        return dict(zip(slots, marks, strict=True))

    def _make_backup(self) -> Backup:
        slots = self._table.slots()
        known = self._known
        kept = {name: slots[name] for name in known.changing if name in slots}
        room = _BACKUP_BYTES
        unknown = set()
        for name, slot in slots.items():
            may_change = known.age < FIRST_STEPS or (slot.is_small and not slot.is_statistic)
            if may_change and name not in kept and slot.tensor.nbytes <= room:
                kept[name], room = slot, room - slot.tensor.nbytes
                unknown.add(slot.module)
        return Backup(kept, unknown=unknown)

    def _review(self, *, forgets: bool, defers: bool = False) -> None:
        """Compare buffer checksums with the other replicas, and broadcast the buffers that change.

        Normally, a buffer that has changed once keeps being broadcast. With `forgets`, a buffer is dropped
        from the broadcast if it has not changed since the last comparison.
        """
        slots = self._table.slots()
        known = self._known
        marks = self._marks(slots)
        before = marks if known.marks is None else known.marks
        keeps = not forgets or known.marks is None
        changed = {
            name
            for name, mark in marks.items()
            if name not in before or _has_changed(before[name], mark) or (keeps and name in known.changing)
        }
        names: dict[str, bool] | None = {name: False for name in slots if name in changed}
        if self._communicates():
            question = partial(_agree, slots=slots, marks=marks, changed=changed)
            names = self._runtime.ask(question, binds=True)  # so the first member stays the same
        if names is None:
            return
        self._warn(_MISMATCHED, changed.difference(names))
        new = (changed & before.keys()) - known.changing.keys() if known.age >= FIRST_STEPS else set()
        if hidden := sorted(one for one in new if names.get(one) and before[one].matches(slots[one].tensor)):
            refusals_of(self._manager).add(_UNNOTICED % ", ".join(hidden))
        changing = {name: _layout(slots[name]) for name in names}
        self._known = _Knowledge(True, known.age, changing, marks)
        self._flags = []
        if changing and self._communicates():
            self._send(defers=defers)

    def _broadcast(self, *, defers: bool = False) -> None:
        """Broadcast the buffers that are known to change.

        First, a small collective asks whether any replica wants to compare all buffers. If so, the comparison
        runs before the broadcast.

        The small collective also prevents a crash. Replicas at different points of the script could enter
        collectives of different sizes, which crashes gloo. With the small collective first, the watchdog
        fails the step instead.
        """
        own = [int(self.needs_recheck())]
        found = self._runtime.ask(lambda votes: votes.highest(own), binds=bool(self._known.changing))
        if found == [1]:
            self._review(forgets=False, defers=defers)
        elif found is not None and self._known.changing:
            self._send(defers=defers)

    def _send(self, *, defers: bool) -> None:
        """Send the first replica's changing buffers to the others. With `defers`, they wait for `adopt`."""
        slots = self._table.slots()
        changing = self._known.changing
        self._deferred = {}
        if self._message is None or self._message.layouts is not changing:
            self._message = _Message(changing, self._device)
        message = self._message
        tensors = [slots[name].tensor for name in changing]
        is_first = self._runtime.place()[0] == 0
        if is_first:
            with torch.no_grad():
                copy_all(message.views, tensors)
        else:
            message.integers.zero_()
        if not Manager.allreduce(self._manager, message.integers, average=False).wait() or is_first:
            return
        if not defers:
            overwrite(tensors, message.views)
            return
        with torch.no_grad():
            copy_all(message.own.views, tensors)
        self._deferred = dict(zip(changing, map(quick_mark, tensors), strict=True))
        self._is_updating = True
        for module in {slots[name].module for name in changing if not changing[name].is_statistic}:
            self._adopt_before_saving(module)

    def _adopt_before_saving(self, module: nn.Module) -> None:
        """Make the script save the same model on every replica, as rank 0 would under DDP."""
        if module not in self._hooked:
            self._hooked.add(module)
            before_save: Callable[..., object] = module.register_state_dict_pre_hook
            with suppress(RuntimeError):  # TorchScript modules do not accept hooks.
                before_save(UncopiedHook(lambda _: None if self._is_updating else self.adopt()))


class _Message:
    """A flat tensor into which a model's buffers are packed for a broadcast.

    The broadcast is implemented as an integer all-reduce in which all replicas except the first send zeros.
    """

    def __init__(self, layouts: Mapping[str, _Layout], device: torch.device) -> None:
        self.layouts = layouts
        sizes = [layout.shape.numel() * layout.dtype.itemsize for layout in layouts.values()]
        padded = [-(-size // _ALIGN) * _ALIGN for size in sizes]
        memory = torch.zeros(max(sum(padded), _ALIGN), dtype=torch.uint8, device=device)
        self.integers = memory.view(torch.int32)
        self._num_rows = [size // _ALIGN for size in padded]
        self.views = [
            memory[start : start + size].view(layout.dtype).view(layout.shape)
            for start, size, layout in zip(
                accumulate(padded, initial=0), sizes, layouts.values(), strict=False
            )
        ]

    @cached_property
    def own(self) -> _Message:
        """This replica's own values from the moment when it received the message."""
        return _Message(self.layouts, self.integers.device)

    @cached_property
    def _scratch(self) -> tuple[_Message, torch.Tensor]:
        """Room for the present values, and for each row of `_ALIGN` bytes the number of its buffer."""
        owners = torch.repeat_interleave(torch.tensor(self._num_rows, device="cpu"))
        return _Message(self.layouts, self.integers.device), owners.to(self.integers.device)

    @torch.inference_mode()
    def merge(self, buffers: Mapping[str, torch.Tensor]) -> None:
        """Copy the message into those of the named buffers that still have the values of `own`.

        Only a comparison reveals a write through `.data`. The CPU does not wait for its result.
        """
        if not buffers:
            return
        now, owners = self._scratch
        views = [view for name, view in zip(self.layouts, now.views, strict=True) if name in buffers]
        copy_all(views, [*buffers.values()])
        first, own, rows = (m.integers.view(-1, _ALIGN // 4)[: len(owners)] for m in (self, self.own, now))
        changes = owners.new_zeros(len(self.layouts)).index_add_(0, owners, rows.ne(own).sum(1))
        torch.where(changes[owners, None] > 0, rows, first, out=rows)
        overwrite([*buffers.values()], views)


def _agree(
    votes: BallotBox, *, slots: Mapping[str, Slot], marks: Mapping[str, Mark], changed: Set[str]
) -> dict[str, bool]:
    """Return the names of the buffers to broadcast, and for each whether it differs between the replicas.

    A buffer is broadcast if it has changed on some replica, or if it differs between replicas. It must also
    have the same shape and dtype on all replicas.
    """
    own = {_key(name, slot): name for name, slot in slots.items()}
    is_first = votes.rank == 0
    (count,) = votes.highest([len(own) * is_first])
    keys = highest_of_many(votes.highest, list(own) if is_first else [0] * count)

    def describe(name: str | None) -> Sequence[int]:
        if name is None:
            return 1, 0, 0, 0
        return 0, int(name in changed), marks[name].checksum, -marks[name].checksum

    found = highest_of_many(votes.highest, [number for key in keys for number in describe(own.get(key))])
    rows = (found[start : start + 4] for start in range(0, len(found), 4))
    return {
        own[key]: highest != -lowest
        for key, (is_missing, has_changed, highest, lowest) in zip(keys, rows, strict=True)
        if not is_missing and (has_changed or highest != -lowest)
    }


def _key(name: str, slot: Slot) -> int:
    return xxhash.xxh3_64_intdigest(f"{name} {_layout(slot)}".encode()) >> 1


def _layout(slot: Slot) -> _Layout:
    return _Layout(slot.tensor.shape, slot.tensor.dtype, slot.is_statistic)


def _has_changed(before: Mark, now: Mark) -> bool:
    return before.tensor is not now.tensor or before[1:] != now[1:]
