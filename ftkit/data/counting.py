"""Number the batches of a loop as the job does, wherever this replica has joined it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from typing import TypeVar

T = TypeVar("T")

_announced: ContextVar[int | None] = ContextVar("batch_index", default=None)


def announce(index: int) -> None:
    """Report the job's index of a batch that a loader is about to yield. In a `zip`, the first one counts."""
    if _announced.get() is None:
        _announced.set(index)


def was_enumerated() -> bool:
    """Return whether the script has read the latest batch through `enumerate`. Ask at the end of a loop."""
    return _announced.get() is None


def enumerate(iterable: Iterable[T], start: int = 0) -> Iterator[tuple[int, T]]:
    """Yield each batch with its index in the job's epoch; it replaces Python's `enumerate`.

    A replica that joins or resumes within an epoch gets the index that its peers have, and the batches of a
    failed step get their indices again::

        for index, batch in ftkit.enumerate(tqdm(loader)):
            ...

    Args:
        iterable: a prepared loader, an `ftkit.DataLoader`, or a wrapper that yields one item for each of its
            batches. Any other iterable is counted as by Python.
        start: the index of an epoch's first batch.
    """
    index = -1
    _announced.set(None)
    for item in iterable:
        announced = _announced.get()
        index = index + 1 if announced is None else announced
        yield start + index, item
        _announced.set(None)
