"""Divide the gradients of a draw by its own divisor, which differs from the number of ranks in an absence.

An average divides by the present ranks. Multiplied by the draw's *share*, it is the mean over all parts. A
bucket applies that share in the multiplication that it needs anyway. Only a gradient that passes through no
bucket, as under `no_sync`, is multiplied separately, and so is one to which a further pass adds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import filterfalse

import torch


class Divisor:
    """Tracks which gradients have got the share of the draw whose parts are running."""

    def __init__(self) -> None:
        self.share = 1.0
        """The factor that a bucket must apply, in addition to averaging."""
        self._done: set[torch.Tensor] = set()

    @contextmanager
    def applying(self, share: float, parameters: Sequence[torch.Tensor]) -> Iterator[None]:
        """Multiply by `share` what the block adds to the gradients, and keep what they hold already."""
        _scale(parameters, 1 / share)
        self.share = share
        try:
            yield
            _scale(filterfalse(self._done.__contains__, parameters), share)
        finally:
            self.share = 1.0
            self._done.clear()

    def note_averaged(self, parameters: Iterable[torch.Tensor]) -> None:
        """Record that a bucket has applied the share to the gradients of these parameters."""
        if self.share != 1:
            self._done.update(parameters)

    def take_back(self, parameters: Iterable[torch.Tensor] | None = None) -> None:
        """Remove the share from some or all gradients, before a pass adds to them or averages them again."""
        if self._done:
            again = self._done.intersection(self._done if parameters is None else parameters)
            _scale(again, 1 / self.share)
            self._done -= again


def _scale(parameters: Iterable[torch.Tensor], factor: float) -> None:
    if factor != 1:
        with torch.no_grad():
            for parameter in parameters:
                if parameter.grad is not None:
                    parameter.grad.mul_(factor)
