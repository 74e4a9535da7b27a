"""Count the iterations of a loop whose body makes any number of updates, such as two in a GAN or none."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ftkit.loop.small_state import SmallState
from ftkit.runtime.feature import Feature, Features, Numbers


class Iterations(Feature):
    """The position in `manager.steps(n, count="iterations")`.

    An iteration without an update leaves its step open. It counts when that step is committed, and runs again
    if the step fails.
    """

    def __init__(self, small: SmallState) -> None:
        self._small = small
        self.num_done: int | None = None
        """How many iterations the job has committed, or None if it has counted none. This is replicated."""
        self.current: int | None = None
        """The number of the running iteration."""

    @contextmanager
    def counting(self, features: Features) -> Iterator[None]:
        """Take part in the steps of the block."""
        features.add(self)
        try:
            yield
        finally:
            features.remove(self)
            self.current = None

    def resume(self, num_done: int | None) -> None:
        """Continue with the count of a peer or a checkpoint."""
        self.num_done = num_done

    def begin(self, num_done: int, num_idle: int) -> int:
        """Begin the iteration that follows `num_idle` without an update, and return its number."""
        self.num_done = num_done
        self.current = num_done + num_idle
        return self.current

    def ballot(self) -> Numbers:
        """Return the iteration, so that the step fails if only some replicas have skipped one."""
        return Numbers(position=self.current or 0)

    def on_commit(self) -> None:
        """Count the running iteration and all before it."""
        if self.current is not None:
            self.num_done = self.current + 1

    def state_dict(self) -> tuple[int | None, Callable[[], None]]:
        """Return what is needed, besides the prepared objects, to undo a partly committed iteration."""
        return self.num_done, self._small.savepoint().restore

    def load_state_dict(self, state: tuple[int | None, Callable[[], None]]) -> None:
        """Load a result of `state_dict`."""
        self.num_done, restore = state
        restore()
