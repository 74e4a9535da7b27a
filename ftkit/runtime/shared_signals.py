"""Save the training after a preemption notice whose signal the script or another library handles.

The other handler still decides whether the process exits:

* If a SIGTERM handler returns, the job writes a checkpoint and keeps training.
* If it calls `sys.exit`, that exit waits until the replica has finished its step and has left the job.
* submitit's handler makes Slurm requeue the job, which kills it, so it runs only after the replica has left.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from types import FrameType
from typing import NoReturn

from ftkit.core.rank import Phase
from ftkit.process.changes import Handler, is_main_thread, replace_handler, restore_handler
from ftkit.process.sigterm import is_second_request
from ftkit.runtime.feature import Feature


class SharedSignals(Feature):
    """Wraps the handlers of preemption notices that were installed before the manager."""

    def __init__(
        self, leave: Callable[[], None], save: Callable[[], None], trains: Callable[[], bool]
    ) -> None:
        """`leave` and `save` take effect at the next step boundary, and `trains` says whether one follows."""
        self._leave = leave
        self._save = save
        self._trains = trains
        self._pid = os.getpid()
        self._postponed: Callable[[], object] | None = None
        self._asked_at = 0.0

    def install(self, opened: ExitStack) -> None:
        """Wrap the handlers until `opened` is closed."""
        opened.callback(self.resume)  # Training may end or fail before the replica has left.
        if is_main_thread():
            for number in signal.valid_signals():
                theirs = signal.getsignal(number)
                if callable(theirs) and (number == signal.SIGTERM or _requeues(theirs)):
                    ours = partial(self._handle, theirs)
                    replace_handler(number, ours)
                    opened.callback(restore_handler, ours)

    @contextmanager
    def during(self, phase: Phase, *, in_step: bool) -> Iterator[None]:
        """Resume the handlers when the replica has left the job. They may raise in place of `Left`."""
        yield
        if phase is Phase.LEAVING:
            self.resume()

    def resume(self) -> None:
        """Do what a handler has been kept from doing."""
        postponed = self._postponed
        self._postponed = None
        if postponed is not None:
            postponed()

    def _handle(self, theirs: Handler, number: int, frame: FrameType | None) -> None:
        if _requeues(theirs):
            self._postpone(partial(theirs, number, None))
            return
        try:
            theirs(number, frame)
        except SystemExit as error:
            self._postpone(partial(_raise, error))
        else:
            self._save()

    def _postpone(self, act: Callable[[], object]) -> None:
        """Leave the job before `act` runs. After a second notice, or in a forked child, it runs at once."""
        if self._postponed is None:
            self._postponed = act
            self._asked_at = time.monotonic()
        if os.getpid() == self._pid and self._trains() and not is_second_request(self._asked_at):
            self._leave()
        else:
            self.resume()


def _requeues(handler: object) -> bool:
    return getattr(handler, "__qualname__", "") == "SignalHandler.checkpoint_and_try_requeue"


def _raise(error: BaseException) -> NoReturn:
    raise error
