"""Add up a number over the batches of all planned ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import reduce
from itertools import compress
from typing import Any
from weakref import WeakKeyDictionary

import torch

from ftkit.errors import ConfigError
from ftkit.manager import Manager, loader_interface, passes_of
from ftkit.runtime.state.torch_inside import uncompiled

_OUTSIDE = (
    "with planned_batch, call PlannedSum.add within `for batch in ftkit.parts(item)`. Outside of that loop, "
    "the sum would cover only one batch of each rank that is present"
)
_SHAPES = (
    "the values of a PlannedSum must have one shape on all ranks, but this rank has added a tensor of %s"
)
_UNFINISHED = (
    "this PlannedSum lacks some batches, because the loop over `ftkit.parts(loader)` has not ended. "
    "Read the total after that loop. To evaluate on fewer samples, give the loader a Subset instead of "
    "leaving the loop early"
)
_MIXED = "a PlannedSum adds up either a training step or an evaluation, but the script has used one for both"
_TYPES = (
    *(torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
    *(torch.float16, torch.bfloat16, torch.float32, torch.float64),
)
_MOST_DIMS = 8

_unused: WeakKeyDictionary[PlannedSum, None] = WeakKeyDictionary()
"""The sums that the script has not read yet, in the order of their creation."""
_record: ContextVar[Callable[[PlannedSum, Any], None] | None] = ContextVar("record", default=None)


def unused_sums() -> list[PlannedSum]:
    """Return the sums to which an evaluation may add. The ranks know them by their places in this list."""
    return [one for one in [*_unused] if not one._is_trained]


@contextmanager
def evaluating(sums: list[PlannedSum], record: Callable[[PlannedSum, Any], None]) -> Iterator[None]:
    """Pass all that the block adds to `record`. The `sums` have no total unless the block reaches its end."""
    token = _record.set(record)
    for one in sums:
        one._is_complete = False
        one._has_seen_evaluation = True
    try:
        yield
    finally:
        _record.reset(token)
    for one in sums:
        one._is_complete = True


class PlannedSum:
    """The sum of a number over all batches of a step, whichever ranks run them.

    It replaces `dist.all_reduce` for a count of tokens or objects, and for a training metric. Create one for
    each step, add to it within `ftkit.parts`, and read the total outside of that loop::

        tokens = ftkit.PlannedSum(manager)
        for _, labels in ftkit.parts(batch):
            tokens.add((labels != -100).sum())
        tokens_per_rank = tokens.total() / manager.planned_world_size

    As `dist.all_reduce` does, the total counts a batch once for each rank that reads it. Without a planned
    batch, it covers the ranks that are present.

    In an evaluation, create the sum before `for batch in ftkit.parts(loader)`. After that loop, the total
    counts each batch of the loader once, and reading it needs no peer.
    """

    def __init__(self, manager: Manager) -> None:
        self.manager = manager
        self._runtime = loader_interface(manager)
        self._passes = passes_of(manager)
        self._own: float | torch.Tensor = 0.0
        self._types: set[torch.dtype] = set()
        self._is_complete = True
        self._has_seen_evaluation = self._is_evaluated = self._is_trained = False
        _unused[self] = None

    def add(self, value: float | torch.Tensor) -> None:
        """Add the number or tensor of the running batch. This call waits neither for a peer nor for a GPU.

        Raises:
            ConfigError: the script has set a plan, and the call is outside of `ftkit.parts`.
        """
        if (record := _record.get()) is not None:
            record(self, value)
            return
        self._is_trained = True
        planned = self._passes.planned
        if planned.may_lack and self._runtime.counts and not planned.in_part:
            planned.object_to(_OUTSIDE)
        self._add(value, counts=not (planned.in_trial or self._passes.stands_in))

    def add_evaluated(self, value: float | torch.Tensor) -> None:
        """Add a value that some rank has evaluated. `ftkit.parts` calls this for all values on each rank."""
        self._is_evaluated = True
        self._add(value, counts=True)

    def _add(self, value: float | torch.Tensor, *, counts: bool) -> None:
        if isinstance(value, torch.Tensor):  # Even a filler shows the total's type, shape and device.
            self._types.add(value.dtype if value.dtype in _TYPES else torch.int64)
            value = value.detach().double()
            self._own = self._own + (value if counts else torch.zeros_like(value))
        elif counts:
            self._own = self._own + value

    @uncompiled
    def total(self) -> float | torch.Tensor:
        """Return the sum over all ranks, which must all make this call.

        The sum of tensors has their type, shape and device, and no gradient. Booleans are counted in int64.
        The sum of Python's numbers is a float.

        Call it before `optimizer.step()`. If a replica fails, the step is then repeated, and the result of
        the failed attempt is a placeholder that has no zero. After the update, the sum would lack the
        batches of a replica that has just failed.

        Raises:
            ConfigError: the ranks have added tensors of different shapes, or an evaluation is unfinished.
        """
        if not self._is_complete or _record.get() is not None:
            raise ConfigError(_UNFINISHED)
        if self._is_evaluated and self._is_trained:
            raise ConfigError(_MIXED)
        _unused.pop(self, None)
        is_empty = self._has_seen_evaluation and not (self._is_trained or self._runtime.in_step)
        own = self._own
        shape = [*own.shape] if isinstance(own, torch.Tensor) else []
        device = own.device if isinstance(own, torch.Tensor) else None
        # A rank whose parts have added nothing learns from this first message what its peers have added.
        head = [
            0.0 if shape else float(own),
            bool(shape),
            len(shape),
            device is not None and device.type != "cpu",
        ]
        head += [one in self._types for one in _TYPES] + (shape + [0] * _MOST_DIMS)[:_MOST_DIMS]
        with ExitStack() as stack:
            add_up: Callable[[list[float]], list[float] | None] = list  # An evaluation's sum is complete.
            if not (self._is_evaluated or is_empty):
                add_up = stack.enter_context(self._runtime.channel()).sum
            found = add_up(head)
            number, num_shaped, num_dims, num_on_gpus, *rest = found or head
            values = [number]
            if num_shaped:
                common = [round(size / num_shaped) for size in rest[len(_TYPES) :]][
                    : round(num_dims / num_shaped)
                ]
                if shape and shape != common:
                    raise ConfigError(_SHAPES % shape)
                shape = common
                values = torch.as_tensor(own, dtype=torch.float64).expand(shape).flatten().tolist()
                found = found and add_up(values)
                values = found or values
        if found is None:
            values = [one or 1.0 for one in values]
        if not (types := [*compress(_TYPES, rest)]):
            return values[0]
        device = device or (torch.accelerator.current_accelerator() if num_on_gpus else torch.device("cpu"))
        total = torch.tensor(values, dtype=torch.float64, device="cpu").view(shape)
        return total.to(device, reduce(torch.promote_types, types))
