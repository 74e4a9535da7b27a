"""Define what a loader returns: a draw, and the batches of this rank's parts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ftkit.core.draw import Draw
from ftkit.runtime.checks.batch_check import tensors_within
from ftkit.runtime.state.seeds import Generators


@dataclass
class Room:
    """The memory in which a rank holds the batches of one draw, so that it does not grow with the plan."""

    num_bytes: int = 4 << 20

    def admits(self, batch: Any) -> bool:
        """Return whether any room is left, and count the batch against it."""
        has_room = self.num_bytes > 0
        size = sum(one.numel() * one.itemsize for one in tensors_within(batch))
        self.num_bytes -= size or 1 << 20  # The size of other objects is unknown.
        return has_room


class Unloaded(NamedTuple):
    """Stands for a batch that is loaded when it is needed, and again each time unless its part `keeps` it."""

    load: Callable[[], Any]
    keeps: Callable[[Any], bool]


@dataclass
class LoadedPart:
    """A part of a draw, with its batch."""

    batch: Any
    """The batch, or `Unloaded`."""
    slot: int
    key: str = ""
    """Names the random numbers of its passes."""
    is_filler: bool = False
    """Whether its slot has run out of data, so that the batch must not count."""
    is_trial: bool = False
    is_moved: bool = False
    """Whether `batch` is on the device already."""
    reached: dict[str, Any] = field(default_factory=dict)
    """The generators' states after its latest pass. A GAN, for example, runs the parts twice."""

    @property
    def counts(self) -> bool:
        """Whether the job trains on this batch."""
        return not (self.is_filler or self.is_trial)

    def loaded(self) -> Any:
        """Return the batch, after loading it if this part does not hold it."""
        if type(self.batch) is not Unloaded:
            return self.batch
        batch = self.batch.load()
        if self.batch.keeps(batch):
            self.batch = batch
        return batch


@dataclass(frozen=True)
class Drawn:
    """One rank's view of a draw."""

    draw: Draw
    parts: list[LoadedPart]
    """This rank's parts, of which its own is the last."""
    steps_left: int | None
    """How many draws follow in this epoch, if that is known."""
    room: Room = field(default_factory=Room, kw_only=True)
    key: str = ""
    """Names the random numbers of the code around the parts, or is empty if the script keeps its own."""
    generators: Generators = field(default_factory=dict)
    """The generators that each part seeds."""

    @property
    def batch(self) -> Any:
        """The batch of this rank's own part."""
        return self.parts[-1].batch

    def load_ahead(self, more_bytes: int = 0) -> None:
        """Load the batches that fit into the room, after enlarging it by `more_bytes`."""
        self.room.num_bytes += more_bytes
        for part in self.parts:
            if self.room.num_bytes > 0:
                part.loaded()
