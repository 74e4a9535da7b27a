"""Divide the gradients of a draw by its divisor, which differs from the number of ranks in an absence.

An average divides by the present ranks. Multiplied by the draw's *scale*, it is the mean over all parts. A
bucket is multiplied once before its all-reduce anyway, and that factor includes the scale. A gradient that
passes through no bucket, as under `no_sync` or on the only rank, is multiplied separately. A salvaged step
would lose the scale, but no step of a plan is salvaged (invariant I25).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import filterfalse

import torch

from ftkit.runtime.state.torch_inside import OUTSIDE, backward_id


class Scaling:
    """Tracks which gradients have got the scale of the draw whose parts are running."""

    def __init__(self) -> None:
        self.scale = 1.0
        """The factor that a bucket must apply, in addition to averaging."""
        self._done: set[torch.Tensor] = set()
        self._outermost = OUTSIDE
        """The id of the latest backward pass that the script has started itself."""

    @contextmanager
    def applying(self, scale: float, parameters: Sequence[torch.Tensor]) -> Iterator[None]:
        """Multiply by `scale` what the block adds to the gradients, and keep what they hold already."""
        _multiply(parameters, 1 / scale)
        self.scale = scale
        try:
            yield
            _multiply(filterfalse(self._done.__contains__, parameters), scale)
        finally:
            self.scale = 1.0
            self._done.clear()

    def backward_from(self, root: object) -> AbstractContextManager[object]:
        """Return the context for a backward pass of the script, which begins at the tensor `root`."""
        self.take_back(self._done)
        if self.scale == 1 or not (isinstance(root, torch.Tensor) and root.requires_grad):
            return nullcontext()
        return root.register_hook(self._note_outermost)  # type: ignore[no-untyped-call,no-any-return]

    def _note_outermost(self, _: object) -> None:
        self._outermost = backward_id()

    def note_averaged(self, parameters: Collection[torch.Tensor]) -> None:
        """Record that a bucket has applied the scale to the gradients of these parameters."""
        if self.scale != 1:
            self._done.update(parameters)
            # Reentrant checkpointing runs one pass within another, which may add to these gradients.
            if backward_id() not in (self._outermost, OUTSIDE):
                self.take_back(parameters)

    def take_back(self, parameters: Iterable[torch.Tensor]) -> None:
        """Remove the scale from gradients that have it, before a pass adds to them or averages them again."""
        if self._done:
            again = self._done.intersection(parameters)
            _multiply(again, 1 / self.scale)
            self._done -= again


def _multiply(parameters: Iterable[torch.Tensor], factor: float) -> None:
    if factor != 1:
        with torch.no_grad():
            for parameter in parameters:
                if parameter.grad is not None:
                    parameter.grad.mul_(factor)
