"""The loader that `ftkit.prepare` returns. It refuses loops whose own counters a restart would reset."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ftkit.data.counting import was_enumerated
from ftkit.data.proxy import length_of
from ftkit.manager import adapter_interface, passes_of
from ftkit.preparation.prepared import SPANNING_STEP, PreparedLoader

_OWN_LOOP = (
    "a prepared loader is read again outside of manager.epochs() and manager.steps(). A restarted replica "
    "would count its epochs from 0. Replace `range(n)` with `manager.epochs(n)`, or end the loop by "
    "manager.current_step() or by a number in a dict in `state`"
)
_OPEN_STEP = (
    "this replica has begun in the middle of an epoch, and that epoch has ended between two micro-batches of "
    "a step. Count the batches with ftkit.enumerate, because Python's enumerate has begun at 0"
)


class PlainLoader(PreparedLoader):
    """A prepared loader of a script without a framework."""

    _is_plain = True
    _counters: object = None
    """What the script could count with, at the start of the last whole pass outside of ftkit's loops."""
    _measured_at = -1
    """How many batches had been yielded when the length was last read."""

    def __len__(self) -> int:
        self._measured_at = self._num_yielded
        return super().__len__()

    def __iter__(self) -> Iterator[Any]:
        loops = self._loops
        if not self._prepared.is_training():
            yield from super().__iter__()
            return
        counters = None if loops.script.is_running else loops.counters()
        if counters is not None and self._counters is not None:
            loops.suspect(_OWN_LOOP, is_certain=counters == self._counters)
        before = self._num_yielded
        yield from super().__iter__()
        if adapter_interface(self._prepared.manager).committed:
            self._counters = counters
        if loops.script.is_in_epoch and self._num_yielded > before:
            self._check_end(self._batches.index + 1 if was_enumerated() else self._num_yielded - before)

    def _check_end(self, count: int) -> None:
        """Refuse a step that stays open because the script has counted too few batches in this epoch."""
        prepared = self._prepared
        manager = prepared.manager
        runtime = adapter_interface(manager)
        is_open = runtime.in_step and passes_of(manager).num_begun > 0
        has_asked = self._measured_at == self._num_yielded  # as in `i + 1 == len(loader)`
        if not runtime.counts:
            return
        if length_of(self) in (count, None):
            prepared.spans_epochs = prepared.spans_epochs or is_open
        elif is_open and not prepared.spans_epochs:
            self._loops.suspect(_OPEN_STEP, is_certain=prepared.spans_epochs is not None or has_asked)
        if is_open and manager.planned_replicas() > 1:
            self._loops.warn(SPANNING_STEP)
