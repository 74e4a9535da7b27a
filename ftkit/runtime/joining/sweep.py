"""Download a peer's large tensors a few at a time, one portion during each training step.

The state is constant during a step's forward and backward passes. A parameter that is fetched together with
its optimizer state in that time is therefore equal to the peer's. It stays equal, because both ranks apply
the same averaged gradients. Other tensors, such as a moving average, depend on the parameters and come last.

Nothing here is needed for correctness, because every byte is compared afterwards (invariant I14).
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from ftkit.runtime.state.digest import plain_tensors
from ftkit.runtime.state.live import LiveState
from ftkit.runtime.state.registry import StateRegistry
from transport.threadpool import Task, ThreadPool

GROWTH, BACK_OFF = 16, 4
"""The largest factor by which a portion exceeds the previous one, and its divisor after a late portion."""


class Unit(NamedTuple):
    """Pieces of several tensors that must be fetched in the same step."""

    pieces: dict[str, range]
    nbytes: int
    continues: bool
    """Whether the unit belongs to the same parameter as the previous unit."""


def units_of(sizes: dict[str, int], piece_bytes: int) -> Iterator[Unit]:
    """Divide a parameter and its optimizer state into units that cover the same elements of each tensor."""
    least = min(sizes.values())
    is_elementwise = all(size % least == 0 and size <= 8 * least for size in sizes.values())
    for index in range(-(-least // piece_bytes) if is_elementwise else 1):
        pieces, nbytes = {}, 0
        for name, size in sizes.items():
            count = size // least if is_elementwise else -(-size // piece_bytes)
            pieces[name] = range(index * count, (index + 1) * count)
            nbytes += min(size - index * count * piece_bytes, count * piece_bytes)
        yield Unit(pieces, nbytes, index > 0)


class Sweep:
    """One pass over the tensors that training changes."""

    def __init__(self, live: LiveState, state: StateRegistry, source: str, pool: ThreadPool) -> None:
        """Prepare to fetch the regions of `live` from the transport at the address `source`."""
        self._live, self._pool, self.source = live, pool, source
        self._units = deque(
            unit for sizes in self._together(state) for unit in units_of(sizes, live.piece_bytes)
        )
        self.total = sum(unit.nbytes for unit in self._units)
        self.done = 0
        self._portion: list[Unit] = []
        self._task: Task | None = None
        self._stops = False
        self._last_bytes, self._last_s = 0, 1.0
        """The size and the duration of the last portion, which give the speed of the link."""

    def _together(self, state: StateRegistry) -> Iterator[dict[str, int]]:
        """Yield the names and sizes of each parameter with its optimizer state, and then of the rest."""
        left = {region.address: (name, region.nbytes) for name, region in self._live.regions.items()}

        def take(tensors: Iterable[torch.Tensor]) -> dict[str, int]:
            found = (left.pop(tensor.data_ptr(), None) for tensor in plain_tensors(tensors))
            return dict(filter(None, found))

        for model in state.optimized_models():  # The early copy has brought their frozen parameters.
            take(parameter for parameter in model.parameters() if not parameter.requires_grad)
        yield from filter(None, map(take, state.with_optimizer_state()))
        yield from ({name: nbytes} for name, nbytes in left.values())

    @property
    def has_more(self) -> bool:
        """Whether tensors remain to be fetched."""
        return bool(self._units)

    def start(self, window_s: float, *, deadline_s: float) -> None:
        """Begin to fetch as many units as will probably arrive in `window_s` seconds, and at least one."""
        room = self._last_bytes * min(GROWTH, window_s / self._last_s)
        portion: list[Unit] = []
        while self._units and (not portion or self._units[0].nbytes <= room):
            portion.append(self._units.popleft())
            room -= portion[-1].nbytes
        # An optimizer may couple a parameter's elements, so a parameter is divided only if it has to be.
        first = max((index for index, unit in enumerate(portion) if not unit.continues), default=0)
        while first and len(portion) > first and self._units and self._units[0].continues:
            self._units.appendleft(portion.pop())
        if portion:
            self._live.wait_for_update()
            self._portion, self._stops = portion, False
            self._task = self._pool.start(lambda: self._fetch(portion, deadline_s), "ftkit-catch-up")

    def _fetch(self, portion: Sequence[Unit], deadline_s: float) -> None:
        pieces: dict[str, range] = {}
        for unit in portion:
            for name, part in unit.pieces.items():
                pieces[name] = range(pieces.get(name, part).start, part.stop)
        began, nbytes = time.monotonic(), sum(unit.nbytes for unit in portion)
        is_whole = self._live.fetch(self.source, pieces, deadline_s=deadline_s, stop=lambda: self._stops)
        self._last_s = time.monotonic() - began
        if self._stops and not is_whole:
            self._last_bytes = nbytes // BACK_OFF
            self._units.extendleft(reversed(portion))
        else:  # The heal brings the tensors that the peer could not serve.
            self._last_bytes = nbytes
            self.done += nbytes

    def finish(self, *, at_once: bool = False) -> None:
        """End the step's download. A single unit is awaited, so that every step makes progress."""
        task, self._task = self._task, None
        self._stops = at_once or len(self._portion) > 1
        while task is not None and not task.has_ended:
            if self._stops:
                self._live.abort()
            task.wait(0.01)
