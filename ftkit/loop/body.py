"""Undo what the body of a failed step does to the script's larger objects, such as a moving average.

Most scripts change those objects after `optimizer.step()`, so they are copied only when that call has failed.
Some change them earlier in the step, as with a momentum encoder. A *probe* finds those entries, by watching
everything in a step whose count is a power of two. They are then copied at the start of every step. A change
that a probe sees for the first time is not undone, because it may be an initialization that the script makes
once. The repeat of a failed step is a probe too, and shows a change that has begun since the last one.

Some tensors get only a sketch, because a copy would take too long: the large weights that the script is not
known to write to, and whatever exceeds both limits at the start of a step. If a failed step has changed one
of them, or has made such a first change, this replica gives up its state, and heals or resumes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.utils.data import Dataset

from ftkit.loop.host_savepoint import frozen_parameters
from ftkit.loop.savepoint import Savepoint
from ftkit.runtime.feature import Feature
from ftkit.runtime.state.digest import plain_tensors, sketch
from ftkit.runtime.state.generators import RandomGenerator
from ftkit.runtime.state.optimizer_state import calls_closure_once, parameters_of
from ftkit.runtime.state.torch_inside import buffers_of
from ftkit.runtime.state.tree import memory_of, tensors_in, walk
from ftkit.runtime.step.training_step import TrainingStep

START_BYTES = 64 << 20
"""How much is copied at the start of a step. These copies stay on their devices, so that nothing waits."""
HOST_BYTES = 1 << 30
"""How much more is then copied to host memory, for which the step waits."""
TRAINED_BYTES = 16 << 20
"""How much of the trained weights is copied although the script is not known to write to them."""
_OWN_RULES = (torch.optim.Optimizer, torch.amp.GradScaler, Dataset, RandomGenerator)
"""The objects that a failed step leaves alone, or that a loader may have to move on."""
_SPOILED = (
    "the script has changed %s in a step that has failed, and ftkit has no copy from before that change. To "
    "avoid such restarts, make the change after optimizer.step()"
)

_Key = tuple[int, str]
"""The id of a module and the name of one of its tensors, or the id and the class of another object."""


class _Entry(NamedTuple):
    """A parameter, a buffer, an attribute, or the whole state of an object."""

    key: _Key
    save: Callable[[], Any]
    load: Callable[[Any], object] | None = None


class _Kept:
    """A savepoint of an entry, or only the sketches of its tensors."""

    def __init__(self, entry: _Entry, value: Any, point: Savepoint | None) -> None:
        self.entry = entry
        self.point = point and point.add(value, entry.load)
        self._sketches = [] if point else [*map(sketch, _tensors(value))]
        self._numbers = "" if point else _numbers(value)

    def has_changed(self) -> bool:
        now = self.entry.save()
        if self.point is not None:
            return not self.point.equals(now)
        sketches = [*map(sketch, _tensors(now))]
        is_alike = self._numbers == _numbers(now) and len(sketches) == len(self._sketches)
        return not (is_alike and all(map(torch.equal, self._sketches, sketches)))


class Body(Feature):
    """The copies for the running body of a data loop, or of `manager.steps`."""

    in_local_training = False  # A step between two rounds cannot fail.

    def __init__(self, step: TrainingStep, parts: Callable[[], list[Any]], *, has_rest: bool = True) -> None:
        """`parts` returns the objects to restore. `has_rest` is False if a failed vote ends the body."""
        self._has_rest = has_rest
        self._step = step
        self._parts = parts
        self._count = 0
        self._is_open = False
        self._has_failed_unseen = self._is_repeat = False
        """Whether the latest body has failed without a probe, and whether the running one repeats it."""
        self._early: dict[_Key, _Entry] = {}
        """The entries that the script changes before the vote."""
        self._written: set[_Key] = set()
        """The large weights that the script changes after the update."""
        self._hooked: set[_Key] = set()
        """The entries that change in a pause, which a repeated step does not run again."""
        self._start: list[_Kept] = []
        self._probed: list[_Kept] = []
        """The sketches of all other entries at the start of a probe."""
        self._failure: list[_Kept] | None = None
        self._update: list[_Kept] = []
        """The sketches of the large weights after a probe's update."""

    @property
    def _is_probe(self) -> bool:
        """A probe waits for the device. A single replica needs none, because no peer can fail its steps."""
        is_due = self._is_repeat or self._count.bit_count() == 1
        return self._is_open and is_due and self._step.refusals.has_several_replicas

    def begin(self) -> None:
        """Begin a body. The script may have to repeat it, so nothing in it is final until its commit."""
        self.end()
        self._is_open = True
        self._is_repeat = self._has_failed_unseen
        self._has_failed_unseen = False
        self._count += 1
        features = self._step.quorums.features
        if features.using(Feature.on_abort)[-1] is not self:  # A copy must include what the others undo.
            features.remove(self)
            features.add(self)
        room = {False: START_BYTES, True: HOST_BYTES}
        for entry in self._early.values():
            value = entry.save()
            size = sum(tensor.nbytes for tensor in _tensors(value))
            on_host = size > room[False]
            fits = size <= room[on_host] and entry.key not in self._hooked
            self._start.append(_Kept(entry, value, Savepoint(on_host=on_host) if fits else None))
            room[on_host] -= size * fits
        self._watch()

    def _watch(self) -> None:
        if self._is_probe:
            self._probed = [_Kept(one, one.save(), None) for one, _ in self._entries()]

    def pause(self) -> None:
        """Begin code between two batches of a step, whose changes must stay."""
        self.on_vote()
        self._watch()

    def go_on(self) -> None:
        """End that code."""
        self._hooked.update(kept.entry.key for kept in self._probed if kept.has_changed())
        self._watch()

    def end(self) -> None:
        """Drop the copies."""
        self._start = []
        self._probed = []
        self._update = []
        self._failure = None
        self._is_open = False

    def renew(self) -> None:
        """Take the present state as the one to return to. A failed step's body may just have received it."""
        self._written.update(kept.entry.key for kept in self._update if kept.has_changed())
        has_failed = self._failure is not None
        self.end()
        if has_failed:
            self._copy_all()

    def load_entries(self, entries: Mapping[str, Any]) -> None:
        """Do not take a received state for the script's work."""
        self._has_failed_unseen = False
        self._start = []
        self._probed = []
        self._update = []

    def on_vote(self) -> None:
        """Learn from a probe what the script changes before the vote."""
        for entry in (kept.entry for kept in self._probed if kept.has_changed()):
            if self._is_repeat and entry.key not in self._early:
                self._step.abandon_state(_SPOILED % entry.key[1])
            self._early[entry.key] = entry

    def on_commit(self) -> None:
        """Keep what the body has done."""
        was_probe = self._is_probe and self._count.bit_count() == 1
        self.end()
        if was_probe and self._has_rest:
            self._update = [_Kept(one, one.save(), None) for one, is_large in self._entries() if is_large]

    on_give_up = end

    def on_abort(self) -> None:
        """Copy the objects before the rest of the body runs."""
        is_lost = self._is_open and self._step.has_error and not self._step.rank.error_is_own
        self._has_failed_unseen |= is_lost and not self._is_probe
        if self._probed and is_lost:
            for key in self._early.keys() - {kept.entry.key for kept in self._start}:
                self._step.abandon_state(_SPOILED % key[1])
        if not self._has_rest:
            self._failure = []
        elif self._is_open and self._failure is None:
            self._copy_all()

    def _copy_all(self) -> None:
        self._failure = [
            _Kept(
                one,
                one.save(),
                None if is_large and one.key not in self._written else Savepoint(on_host=True),
            )
            for one, is_large in self._entries(with_tensors=True)
        ]

    def restore(self) -> None:
        """Return to the start of a body whose step has failed."""
        for kept in [] if self._failure is None else [*self._failure, *self._start]:
            if not kept.has_changed():
                continue
            if kept.point is None:
                self._step.abandon_state(_SPOILED % kept.entry.key[1])
            kept.point.restore()

    def _entries(self, *, with_tensors: bool = False) -> Iterator[tuple[_Entry, bool]]:
        """Yield each entry that nothing else restores, and whether it is a large weight.

        A probe leaves out the tensors in plain attributes, because most that a pass sets are its outputs.
        """
        passes = self._step.passes
        parts = [part for part in self._parts() if not isinstance(part, _OWN_RULES)]
        others = [buffer for replica in passes.replicas for buffer in replica.own_buffers()]
        trained: list[Tensor] = []
        for wrapper in passes.updates.wrappers:
            # Any other optimizer may move the weights between its steps, and records that in its own state.
            is_plain = calls_closure_once(wrapper.optimizer) and not wrapper.updates_before_vote
            (trained if is_plain else others).extend(parameters_of(wrapper.optimizer))
        trained = sorted(_tensors(trained), key=lambda one: one.nbytes)
        totals = accumulate(one.nbytes for one in trained)
        frozen = frozen_parameters([*(wrapper.optimizer for wrapper in passes.updates.wrappers), *parts])
        large = _memory(
            [*frozen, *(one for one, end in zip(trained, totals, strict=True) if end > TRAINED_BYTES)]
        )
        left_out = _memory(others)
        not_whole = left_out | _memory(trained)
        for entry in {
            one.key: one for part in parts for one in _entries_of(part, not_whole, with_tensors)
        }.values():
            if not (memory := _memory(entry.save())) & left_out:
                yield entry, bool(memory & large)


def _entries_of(part: Any, not_whole: set[object], with_tensors: bool) -> Iterator[_Entry]:
    """Yield an object's entries. A module's `state_dict` is avoided, because its hooks may have effects."""
    kind = type(part)
    if isinstance(part, nn.Module):
        is_sharded = any(isinstance(module, FSDPModule) for module in part.modules())
        for module in part.modules():
            for name, weight in module.named_parameters(recurse=False):
                if isinstance(weight, DTensor) or not is_sharded:  # FSDP frees the weights that it gathers.
                    yield _Entry((id(module), name), partial(lambda one: one, weight))
            table = {} if hasattr(module, "distributed_available_fn") else vars(module)
            for name in [name for name, value in table.items() if _is_data(value, with_tensors)]:
                yield _Entry((id(module), name), partial(table.get, name), partial(table.__setitem__, name))
            buffers = buffers_of(module)
            for name in buffers:
                yield _Entry(
                    (id(module), name), partial(buffers.get, name), partial(buffers.__setitem__, name)
                )
        is_usual = (
            kind.state_dict is nn.Module.state_dict and kind.get_extra_state is nn.Module.get_extra_state
        )
        if is_usual or _memory([*part.parameters()]) & not_whole:
            return
    with suppress(Exception):  # As in a heal or a checkpoint, a failing callback does not stop training.
        if not _memory(part.state_dict()) & not_whole:
            yield _Entry((id(part), kind.__name__), part.state_dict, part.load_state_dict)


def _is_data(value: object, with_tensors: bool) -> bool:
    return type(value) in (int, float) or (with_tensors and type(value) is Tensor and not value.requires_grad)


def _tensors(state: object) -> Iterator[Tensor]:
    return plain_tensors(tensors_in(state))


def _numbers(state: object) -> str:
    return repr([value for value in walk(state) if isinstance(value, int | float)])


def _memory(state: object) -> set[object]:
    return {*map(memory_of, _tensors(state))}
