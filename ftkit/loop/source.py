"""Define what the loop needs from a loader."""

from __future__ import annotations

from typing import Protocol, TypeVar

T_co = TypeVar("T_co", covariant=True)

UNTRAINED = (
    "the job has ended with %s UNTRAINED, because replicas were absent, the batch has shrunk, and each epoch "
    "keeps its len(loader) steps. To train on every sample, use the planned batch (docs/planned-batch.md)"
)


class BatchSource(Protocol[T_co]):
    """A supplier of training batches. `Loops.next_batch` decides which of these methods to call."""

    repeats_steps: bool
    """Whether the source begins and gives up steps itself, so that the loop only ends its epochs."""

    @property
    def name(self) -> str:
        """The name of the source's data loop, which is the same on all replicas."""

    def share_done(self, epoch: int, /) -> float:
        """Return the share of this epoch that precedes the latest batch, or 0 if that is unknown."""

    def has_ended(self, epoch: int, /) -> bool:
        """Return whether the data loop of this epoch has drawn its last batch."""

    def example(self) -> T_co | None:
        """Return any batch without moving the job's position, or None if there is no data."""

    def draw(self, epoch: int | None, /) -> T_co | None:
        """Return this rank's next batch, or None at the end. `epoch` is None outside the body of `epochs`."""
