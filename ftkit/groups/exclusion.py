"""Keep aborts and initializations apart from the calls to other NCCL communicators on the same GPU (H8).

NCCL requires that no thread is inside an NCCL call while a communicator is aborted. It also forbids calls
from several threads at once to the communicators of one GPU. ftkit controls its own launches. It cannot see
the script's launches, but it knows that there are none while the script's thread waits inside ftkit.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from ftkit.groups.threads import process_ends

_LOOK_S = 0.02

SCRIPT_S = 1.0
"""The seconds that the abort of a communicator with running kernels waits for the script's thread.

The abort then starts anyway, because the script may itself be waiting for those kernels.
"""

_ABORT_S = 5.0
"""The maximum seconds for which the script's thread waits for aborts.

An abort waits for the script's kernels. In a pipeline, these kernels may need the script to continue.
"""

_ISSUE_S = 0.2
"""The seconds that are reserved for torch to call NCCL's non-blocking initialization.

torch does not report when that call has returned. It makes the call after one round trip to a store.
"""


class Exclusion:
    """Decides when each of ftkit's communicators on one GPU may call NCCL."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._launching: list[object] = []
        self._to_abort: set[object] = set()
        """The communicators whose abort was requested and has not ended."""
        self._aborting: set[object] = set()
        self._issuing_until = 0.0
        self._script_has_nccl = False
        self._script_waits = 0
        """The number of `script_waits` blocks that are open."""

    def _wait(self, until: Callable[[], object]) -> None:
        while not until():  # Some conditions change with time, and without a notification.
            self._changed.wait(_LOOK_S)

    def _is_issuing(self) -> bool:
        return time.monotonic() < self._issuing_until

    @contextmanager
    def launch(self, communicator: object) -> Iterator[None]:
        """Wrap a launch, which first waits for the aborts of other communicators.

        The wait ends early if `communicator` is to be aborted. The caller must not launch in that case.
        """
        with self._changed:
            self._wait(lambda: communicator in self._to_abort or not (self._aborting or self._is_issuing()))
            self._launching.append(communicator)
        try:
            yield
        finally:
            with self._changed:
                self._launching.remove(communicator)
                self._changed.notify_all()

    def reserve_for_init(self) -> None:
        """Wait until no launch or abort is under way, and delay new ones while an initialization begins."""
        with self._changed:
            self._wait(lambda: not (self._launching or self._aborting or self._is_issuing()))
            self._issuing_until = time.monotonic() + _ISSUE_S

    def request_abort(self, communicator: object) -> None:
        """Record that a thread is about to enter `abort` for `communicator`."""
        with self._changed:
            self._to_abort.add(communicator)
            self._changed.notify_all()

    @contextmanager
    def abort(self, communicator: object, *, is_idle: Callable[[], bool]) -> Iterator[None]:
        """Wrap an abort, which first waits until no thread can be calling another communicator.

        `is_idle` returns whether `communicator` has no operation left. Nothing can be waiting for an idle
        communicator, so its abort waits for the script's thread without a time limit.
        """
        until = time.monotonic() + SCRIPT_S

        def may_begin() -> bool:
            if self._is_issuing() or any(other is not communicator for other in self._launching):
                return False
            if self._script_waits or not self._script_has_nccl or process_ends():
                return True
            return time.monotonic() > until and not is_idle()

        with self._changed:
            self._wait(may_begin)
            self._aborting.add(communicator)
        try:
            yield
        finally:
            with self._changed:
                self._aborting.discard(communicator)
                self._to_abort.discard(communicator)
                self._changed.notify_all()

    def wait_for_aborts(self, timeout_s: float) -> bool:
        """Wait until all requested aborts have ended. Return False on timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._to_abort, timeout_s)

    @contextmanager
    def script_waits(self) -> Iterator[None]:
        """Wrap code during which the script launches nothing on its own communicators.

        From the first call on, aborts wait for such a block. The block ends only after these aborts.
        """
        with self._changed:
            self._script_has_nccl = True
            self._script_waits += 1
            self._changed.notify_all()
        try:
            yield
        finally:
            with self._changed:
                try:
                    if self._script_waits == 1:
                        self.wait_for_aborts(_ABORT_S)
                finally:  # A signal handler may raise during the wait.
                    self._script_waits -= 1
