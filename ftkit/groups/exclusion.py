"""Prevent NCCL aborts and initializations from overlapping with other NCCL calls on the same GPU.

NCCL requires that no thread is inside an NCCL call while a communicator is aborted. It also forbids calls
from several threads at once to the communicators of one GPU (invariant H8).

ftkit can delay its own collectives, but it cannot see those of the training script, such as FSDP2's. It only
knows that the script launches none while the training thread is inside a call to ftkit.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import ClassVar

from ftkit.groups.threads import process_ends

_LOOK_S = 0.02

SCRIPT_S = 1.0
"""The longest time, in seconds, for which the abort of a busy NCCL communicator is delayed.

An abort is safe only while the training thread is inside a call to ftkit. However, that thread may be blocked
on the communicator's kernels, so the abort starts anyway after this time.
"""

_ABORT_S = 5.0
"""The longest time, in seconds, for which the training thread waits for NCCL to abort a communicator.

The limit prevents a deadlock. An abort waits for the script's GPU kernels, and with pipeline parallelism
those kernels may finish only if the script continues.
"""

_ISSUE_S = 0.2
"""How many seconds other NCCL calls are delayed while torch starts to initialize a communicator.

A fixed time is used because torch does not report when its non-blocking call to NCCL has returned. torch
makes that call after one round trip to a store.
"""


class Exclusion:
    """A lock that keeps NCCL aborts and initializations from overlapping with other NCCL calls on a GPU."""

    _of_process: ClassVar[list[weakref.ref[Exclusion]]] = []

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
        self._of_process.append(weakref.ref(self, self._of_process.remove))

    def _wait(self, until: Callable[[], object]) -> None:
        while not until():  # Some conditions change with time, and without a notification.
            self._changed.wait(_LOOK_S)

    def _is_issuing(self) -> bool:
        return time.monotonic() < self._issuing_until

    @contextmanager
    def launch(self, communicator: object) -> Iterator[None]:
        """Wrap the launch of a collective. Before the launch, wait until no other communicator is aborting.

        The wait ends early if an abort of `communicator` itself was requested. The caller must then not
        launch.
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
        """Wait until it is safe to initialize a new NCCL communicator.

        It is safe when no thread is launching a collective or aborting a communicator. New launches and
        aborts are then delayed for `_ISSUE_S` seconds.
        """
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
        """Wrap the abort of `communicator`. First wait until no thread can be calling another communicator.

        If the script uses NCCL itself, the abort must wait until the training thread enters `script_waits`.
        That wait is limited to `SCRIPT_S` while `communicator` has unfinished operations, because the script
        may be blocked on them. `is_idle` returns True if there are no such operations.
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

    def wait_for_other_groups(self) -> None:
        """Give the aborts of this process's other groups time to end, as when one quorum has ended all."""
        for reference in tuple(self._of_process):
            if (other := reference()) is not None and other is not self:
                other.wait_for_aborts(_ABORT_S)

    @contextmanager
    def script_waits(self) -> Iterator[None]:
        """Mark a `with` block in which the training script does not use its own NCCL communicators.

        NCCL forbids an abort during another NCCL call. After the first use of this method, each abort is
        therefore delayed until the script is inside such a block. Leaving the block waits up to `_ABORT_S`
        seconds for those aborts to finish.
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
