"""Undo what a part does to the models' attributes and buffers, and to the objects in `state`.

An extra part is undone at once, so a rank ends a step as if it had run only its own batch. The own part is
undone if its step fails. A metric of torchmetrics keeps the extra batches, because it adds up the totals of
all ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, repeat
from operator import is_
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from ftkit.loop.savepoint import CONSTANTS, CONTAINERS, Savepoint
from ftkit.manager import Manager, passes_of, state_of
from ftkit.preparation.parts.watch import Thoroughness
from ftkit.runtime.state.generators import RandomGenerator
from ftkit.runtime.state.hidden import report
from ftkit.runtime.state.objects import load_object, save_object
from ftkit.runtime.state.torch_inside import buffers_of, is_taken_back

_OF_TORCH = frozenset(vars(nn.Module()))
_CONTAINERS_OF_TORCH = _OF_TORCH - {"training"}
"""These make up most attributes of a module, and no pass replaces them."""
_MUTABLE = (*CONTAINERS, tuple, np.ndarray, torch.Tensor)
_LARGE_BYTES = 2**20
_LARGE_LENGTH = 1000
"""A value of this size counts as a constant, such as a dataset, if no part of a first step changes it."""
_LOG_LENGTH = 16
_MISSING = object()

Table = dict[str, Any]


class _Value(NamedTuple):
    """A value that a part may change in place."""

    name: tuple[int, str]
    """Its holder's id, and its name there."""
    read: Callable[[], Any]
    load: Callable[[Any], object] | None = None
    table: Table | None = None
    """The attributes or the buffers of its holder, if it is one of them."""
    is_log: bool = False
    """Whether it is a long list that keeps growing, such as the outputs of an epoch's steps."""

    def add_to(self, savepoint: Savepoint) -> Savepoint:
        """Remember the content. Copying a log's old items would make each step slower than the last."""
        if self.is_log:
            return savepoint.add_list(self.read())
        return savepoint.add(self.read(), self.load, is_shallow=self.load is None)


def _is_metric(holder: object) -> bool:
    return "distributed_available_fn" in vars(holder)


def _is_mutable(value: object) -> bool:
    if type(value) is tuple:
        return not CONSTANTS.issuperset(map(type, value))
    return isinstance(value, _MUTABLE)


class _Mark:
    """The attributes of some objects, and the contents of some values, at one moment."""

    def __init__(self, holders: Sequence[object], values: Iterable[_Value], *, on_host: bool) -> None:
        buffers = (buffers_of(holder) for holder in holders if isinstance(holder, nn.Module))
        tables: list[Table] = [*map(vars, holders), *buffers]
        self._tables = tables
        self._copies = [*map(dict, tables)]
        self._size = sum(map(len, tables))
        keys = [table.keys() - _CONTAINERS_OF_TORCH for table in tables]
        self._keys = [*chain.from_iterable(keys)]
        self._owners = [*chain.from_iterable(map(repeat, tables, map(len, keys)))]
        self._values = [*self._read()]
        self.contents = [(value, value.add_to(Savepoint(on_host=on_host))) for value in values]

    def _read(self) -> Iterator[object]:
        return map(dict.get, self._owners, self._keys, repeat(_MISSING))

    def assignments(self) -> list[tuple[Table, str, Any]]:
        """Return each attribute that has been assigned or deleted since, with its earlier value."""
        if sum(map(len, self._tables)) == self._size and all(map(is_, self._read(), self._values)):
            return []  # This usual case runs no Python code for each module.
        return [
            (now, key, before.get(key, _MISSING))
            for now, before in zip(self._tables, self._copies, strict=True)
            if len(now) != len(before) or not all(map(is_, now.values(), before.values()))
            for key in now.keys() | before.keys()
            if now.get(key, _MISSING) is not before.get(key, _MISSING)
        ]

    def undo(self, assignments: Iterable[tuple[Table, str, Any]]) -> None:
        """Take back a result of `assignments`, and give the values their contents back."""
        restored = {
            (id(value.table), value.name[1]): content.let_go(value.table.get(value.name[1]))
            for value, content in self.contents
            if value.table is not None
        }
        for table, key, value in assignments:
            if value is _MISSING:
                table.pop(key, None)
            elif (id(table), key) in restored:
                table[key] = restored[id(table), key]
            elif not is_taken_back(value):  # The model's wrapper has a copy of such a buffer.
                table[key] = value
        for value, content in self.contents:
            if value.load is None:
                content.restore()
            elif not content.equals(present := value.read()):
                content.let_go(present)
                content.restore()


class Traces:
    """What the parts of one process may change."""

    def __init__(self, manager: Manager) -> None:
        self._passes = passes_of(manager)
        self._objects = state_of(manager).objects
        self.thoroughness = Thoroughness()
        self._holders: Sequence[object] = ()
        self._ignored = _OF_TORCH
        self._is_learning = True
        self._constants: set[tuple[int, str]] = set()
        self._lengths: dict[tuple[int, str], int] = {}
        self._changed: set[tuple[int, str]] = set()
        self._of_own_parts: list[Callable[[], None]] = []
        self._drawn_in = self._ran_in = 0
        manager.on_commit(self._end_learning)
        manager.on_abort(self._undo_own_parts)
        manager.on_heal(self._of_own_parts.clear)

    def include(self, holders: Sequence[object], constants: Iterable[str] = ()) -> None:
        """Also undo the attributes of a framework's objects, except the contents of those in `constants`."""
        self._holders = holders
        self._ignored = _OF_TORCH.union(constants)

    def note_draw(self) -> None:
        """Keep the traces of earlier steps. Until now, a further update on their batch could have failed."""
        if self._drawn_in != self._passes.step:
            self._drawn_in = self._passes.step
            self._of_own_parts.clear()

    def begin(self) -> Undoing:
        """Return the object that undoes the parts of one loop."""
        return Undoing(self, [replica.back_up_buffers for replica in self._passes.replicas])

    def other_parameters(self) -> list[torch.Tensor]:
        """Return the parameters of the other models that ftkit knows, such as a teacher."""
        wrapped = {id(one) for replica in self._passes.replicas for one in replica.modules}
        items = [
            *self._objects.by_name.values(),
            *(one for holder in self._holders for one in vars(holder).values()),
        ]
        modules = (one for item in items if isinstance(item, nn.Module) for one in item.modules())
        return [p for one in modules if id(one) not in wrapped for p in one.parameters(recurse=False)]

    def mark(self, *, with_metrics: bool) -> _Mark:
        """Remember all that a part may change, except the contents of the prepared models' buffers."""
        wrapped = {id(one): one for replica in self._passes.replicas for one in replica.modules}
        others: dict[int, nn.Module] = {}
        values = []
        for label, item in self._objects.by_name.items():
            if isinstance(item, nn.Module):
                others |= {id(one): one for one in item.modules() if id(one) not in wrapped}
            elif not isinstance(item, torch.optim.Optimizer | RandomGenerator | Iterable):
                values.append(_Value((0, label), partial(save_object, item), partial(load_object, item)))
        holders = [*wrapped.values(), *others.values(), *self._holders]
        holders = [holder for holder in holders if with_metrics or not _is_metric(holder)]
        for holder in holders:
            table = vars(holder)
            for key in table.keys() - self._ignored:
                if type(value := table[key]) not in CONSTANTS and _is_mutable(value):
                    name = id(holder), key
                    values.append(
                        _Value(name, partial(_itself, value), None, table, self._is_log(name, value))
                    )
            if id(holder) in others:
                buffers: Table = buffers_of(others[id(holder)])
                for key, one in buffers.items():
                    values.append(_Value((id(holder), key), partial(_itself, one), table=buffers))
        if not self._is_learning:
            values = [value for value in values if value.name not in self._constants]
        return _Mark(holders, values, on_host=self._is_learning)

    def _is_log(self, name: tuple[int, str], value: object) -> bool:
        """Return whether a list has grown by many items since this process first saw it."""
        return type(value) is list and len(value) > self._lengths.setdefault(name, len(value)) + _LOG_LENGTH

    def learn(self, mark: _Mark) -> None:
        """In the first step, find the large values that a part has left as they were."""
        if self._is_learning:
            for value, content in mark.contents:
                lengths = (len(one) for _, one in content.copies.values() if isinstance(one, CONTAINERS))
                if content.nbytes >= _LARGE_BYTES or sum(lengths) >= _LARGE_LENGTH:
                    (self._constants if content.equals(value.read()) else self._changed).add(value.name)

    def _end_learning(self) -> None:
        if self._is_learning and self._of_own_parts:
            self._is_learning = False
            self._constants -= self._changed
            report("assumes that no part changes the large values", (name for _, name in self._constants))

    def keep_for_failure(self, mark: _Mark) -> None:
        """Prepare to undo an own part, which has just ended."""
        self._ran_in = self._passes.step
        self._of_own_parts.append(partial(mark.undo, mark.assignments()))

    def _undo_own_parts(self) -> None:
        while self._of_own_parts and self._ran_in == self._passes.step:
            self._of_own_parts.pop()()


def _itself(value: object) -> object:
    return value


class Undoing:
    """Undoes the parts of one loop. They all begin with the same state, so they share its copy."""

    def __init__(self, traces: Traces, back_ups: Sequence[Callable[[], Callable[[], None]]]) -> None:
        self._traces = traces
        self._back_ups = back_ups
        self._restores: list[Callable[[], None]] = []
        self._mark = traces.mark(with_metrics=False)

    @contextmanager
    def part(self, *, is_own: bool, counts: bool) -> Iterator[None]:
        """Run a part in the block. `counts` is false for a trial or a filler."""
        mark = self._mark if counts else self._traces.mark(with_metrics=True)
        stays = is_own and counts
        if not (stays or self._restores):
            self._restores = [back_up() for back_up in self._back_ups]
        try:
            yield
        finally:
            if is_own:
                self._traces.learn(mark)
                self._traces.keep_for_failure(mark)
            if not stays:
                mark.undo(mark.assignments())
                for restore in self._restores:
                    restore()
