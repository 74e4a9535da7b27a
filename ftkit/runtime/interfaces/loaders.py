"""Tell the data loaders whose batches they draw, and keep track of whether their data has ended."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from contextlib import ExitStack

from ftkit.runtime.drivers.driver import StepDriver
from ftkit.runtime.interfaces.base import StepInterface
from ftkit.runtime.quorum.copies import Copies
from ftkit.runtime.state.registry import StateRegistry
from ftkit.runtime.step.training_step import TrainingStep


class LoaderInterface(StepInterface):
    """What `ftkit.data` needs from the steps."""

    def __init__(
        self, driver: StepDriver, step: TrainingStep, state: StateRegistry, copies: Copies, opened: ExitStack
    ) -> None:
        """Closing `opened` closes the declared loaders."""
        super().__init__(driver, step, state, copies)
        self._opened = opened
        self._streams: list[Callable[[], bool]] = []
        """For each loader, a function that tells whether committed steps have used all its samples."""
        self.start_step = driver.start_step
        self.give_step_up = driver.give_step_up
        self.break_off_backward = step.collectives.break_off
        self.spend = step.quorums.timer.spend
        self.log_event = step.quorums.log_event
        self.around_load = state.around_load.append

    def declare_data(self, has_ended: Callable[[], bool], close: Callable[[], None]) -> None:
        """Register two callbacks of a data loader.

        `has_ended` returns whether the loader is exhausted, and `close` is called at shutdown.
        """
        self._streams.append(has_ended)
        found = weakref.WeakMethod(close)  # A script may create a new loader for each epoch.
        self._opened.callback(lambda: (end := found()) and end())

    def has_loader(self) -> bool:
        """Return whether a data loader was declared."""
        return bool(self._streams)

    def data_has_ended(self) -> bool:
        """Return whether all data loaders are exhausted.

        In that case no further step follows, and the peers may already have left the job.
        """
        return bool(self._streams) and all(has_ended() for has_ended in self._streams)

    def gather_in_group(self, payload: bytes) -> list[bytes]:
        """All-gather bytes over the ranks of this group. That works at any time, and in a failed step too."""
        if self.joined:
            return self._step.in_group(lambda: self._copies.gather(payload))
        return self._copies.gather(payload)

    def takers(self) -> tuple[str, ...]:
        """Return `step_members()` in the order in which they take the step's batches."""
        return self._step.takers

    @property
    def ranks_look_alike(self) -> bool:
        """Whether this group's ranks started with equal weights, but do not count as copies."""
        return self._copies.look_alike

    @property
    def allocator(self) -> object:
        """The object that assigns the samples in local training, and otherwise None."""
        return self._driver.allocator
