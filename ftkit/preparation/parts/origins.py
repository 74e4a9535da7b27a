"""Notice a part that uses what a model has returned for another part in an earlier loop.

After a loop over the parts, the script's variables hold the last part's tensors. A later loop that uses them
is right while each rank has one part. Otherwise it trains on the wrong batch, and after `detach()` no error
shows that. The check follows a model's outputs and their views, but no tensor that is computed from them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from weakref import WeakKeyDictionary

import torch

from ftkit.runtime.checks.batch_check import tensors_within

_REUSED = (
    "with planned_batch, a rank may run several batches, but the script has passed a model what an earlier "
    "loop over `ftkit.parts` has computed for another batch. Compute that tensor again within the later "
    "loop, or keep one for each batch (docs/planned-batch.md)"
)


def _storages(value: object) -> Iterator[torch.UntypedStorage]:
    for tensor in tensors_within(value):
        with suppress(RuntimeError):  # A sparse tensor has no storage, and neither has one within `vmap`.
            yield tensor.untyped_storage()


class Origins:
    """Knows which of one draw's parts have computed each output of the models."""

    def __init__(self, object_to: Callable[[str], None]) -> None:
        self._object_to = object_to
        self._made: WeakKeyDictionary[torch.UntypedStorage, dict[int, int]] = WeakKeyDictionary()
        """For each output, the slots of the parts that have returned it, and the loop in which they did."""
        self._loop = 0

    def begin_loop(self) -> None:
        """Begin another loop over the parts."""
        self._loop += 1

    def note_pass(self, slot: int, inputs: object, output: object) -> None:
        """Check a forward pass of the part in `slot`, and record its output."""
        for storage in _storages(inputs):
            makers = self._made.get(storage, {})
            if makers and slot not in makers and max(makers.values()) < self._loop:
                self._object_to(_REUSED)
        for storage in _storages(output):
            self._made.setdefault(storage, {})[slot] = self._loop
