"""Define what a loader returns: a draw, and the batches of this rank's parts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ftkit.core.draw import Draw
from ftkit.runtime.state.seeds import Generators


class Unloaded(NamedTuple):
    """Stands for a batch that is loaded whenever it runs, so that memory does not grow with the plan."""

    load: Callable[[], Any]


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
        return self.batch.load() if type(self.batch) is Unloaded else self.batch


@dataclass(frozen=True, slots=True)
class Drawn:
    """One rank's view of a draw."""

    draw: Draw
    parts: list[LoadedPart]
    """This rank's parts, of which its own is the last."""
    steps_left: int | None
    """How many draws follow in this epoch, if that is known."""
    key: str = ""
    """Names the random numbers of the code around the parts, or is empty if the script keeps its own."""
    generators: Generators = field(default_factory=dict)
    """The generators that each part seeds."""

    @property
    def batch(self) -> Any:
        """The batch of this rank's own part."""
        return self.parts[-1].batch
