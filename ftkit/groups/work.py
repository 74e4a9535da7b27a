"""Define the Work objects that collectives return, which raise ftkit's errors and never wait forever.

`wait()` raises `Aborted` after `abort()`, and `GroupError` after any other failure.

If a connection is lost while a message is partly received, gloo leaves the operation blocked until its
timeout. The waits and futures in this module therefore do not rely on gloo alone: they also end as soon as an
abort of the process group has completed. This module knows nothing about sockets or stores.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta
from functools import cached_property
from math import inf
from time import monotonic, sleep
from typing import Any, Protocol

import torch
from torch.distributed import Work

from ftkit.errors import GroupError
from ftkit.groups.threads import TorchThread

_SLICE_S = 0.02
_SLICE = timedelta(seconds=_SLICE_S)

_POLL_S = 5e-5
"""The seconds between two polls of whether a device has finished a collective."""


class Owner(Protocol):
    """What a Work object needs to know about the process group that runs its collective.

    `Session` implements this interface.
    """

    released: bool
    """Whether the process group has been aborted and the abort has finished.

    From then on, no operation can write to a tensor. It is therefore safe to stop waiting for a blocked
    operation.
    """

    def problem(self) -> GroupError | None:
        """Return the error that has made the process group unusable, or None if the group is healthy."""

    def failed(self, message: str) -> GroupError:
        """Record a failed operation, and return the error that its caller should see."""

    def ended(self, work: Work) -> None:
        """Remove a collective from the pending list.

        This call is needed because gloo completes a future before it marks the matching Work as completed.
        """

    def on_release(self, work: Work, callback: Callable[[], None]) -> None:
        """Arrange for `callback` to run if an abort finishes while `work` is still pending.

        This is how the future of a blocked collective gets its error. If an abort has already finished, the
        callback runs immediately.
        """


class _OwnedWork(Work):
    """A wrapper around torch's Work, which reports failures to the process group that has launched it."""

    def __init__(self, inner: Work, owner: Owner) -> None:
        super().__init__()
        self._inner = inner
        self._owner = owner


class GroupWork(_OwnedWork):
    """A pending collective."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the collective has completed; raise GroupError or Aborted if it has failed."""
        until = None if timeout is None else monotonic() + timeout.total_seconds()
        while True:
            # A collective that completes just after a wait times out is asked again; only its final result
            # counts.
            ended = self._inner.is_completed()
            try:
                self._inner.wait(_SLICE)
            except RuntimeError as error:
                if ended or self._owner.released:
                    raise self._owner.failed(str(error)) from error
            else:
                # Otherwise the session keeps the tensors until the next launch.
                self._owner.ended(self._inner)
                return True
            if until is not None and monotonic() > until:
                raise GroupError("the collective did not end within the timeout passed to wait()")

    def is_completed(self) -> bool:
        """Return True if the collective has ended, successfully or not."""
        return self._inner.is_completed() or self._owner.released

    def get_future(self) -> torch.futures.Future[Any]:
        """Return a future of the outputs. The future always completes, with the same errors as `wait`."""
        return self._future

    @cached_property
    def _future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        once = threading.Lock()

        def ended(raw: torch.futures.Future[Any]) -> None:
            # gloo completes the future before the work. A callback may abort, and must not wait for this
            # work.
            self._owner.ended(self._inner)
            if once.acquire(blocking=False):
                try:
                    value = raw.value()
                except RuntimeError as error:
                    future.set_exception(self._owner.failed(str(error)))
                else:
                    future.set_result(value)

        def released() -> None:
            if once.acquire(blocking=False):
                future.set_exception(self._owner.failed("the operation never ended"))

        if not self._inner.is_completed():  # The future of a completed work calls back immediately.
            # Register first, so that `ended` can unregister it.
            self._owner.on_release(self._inner, released)
        self._inner.get_future().add_done_callback(ended)
        return future

    def result(self) -> list[torch.Tensor]:
        """Return the output tensors of a completed collective."""
        return self._inner.result()

    def synchronize(self) -> None:
        """Make the current stream wait for the collective."""
        self._inner.synchronize()


class PeerWork(_OwnedWork):
    """A pending send or receive between two ranks.

    In gloo, a wait that times out breaks the whole process group. A helper thread therefore waits without a
    timeout, and `wait` watches that thread.
    """

    def __init__(self, inner: Work, owner: Owner) -> None:
        super().__init__(inner, owner)
        self._ended: threading.Event | None = None
        self._error: str | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the tensor is sent or received; raise GroupError or Aborted when that failed."""
        until = None if timeout is None else monotonic() + timeout.total_seconds()
        if self._ended is None:
            self._ended = threading.Event()
            TorchThread(self._wait, "ftkit-peer-wait").start()
        while not self._ended.wait(_SLICE_S):
            if self._owner.released:
                raise self._owner.failed("the operation never ended")
            if until is not None and monotonic() > until:
                raise GroupError("the operation did not end within the timeout passed to wait()")
        if self._error is not None:
            raise self._owner.failed(self._error)
        return True

    def _wait(self) -> None:
        assert self._ended is not None
        try:
            if not self._inner.wait():
                self._error = "the operation was interrupted"
        except RuntimeError as error:
            self._error = str(error)
        finally:
            self._ended.set()

    def is_completed(self) -> bool:
        """Return True if the send or receive has ended. gloo reports the end only after a call of `wait`."""
        return self._inner.is_completed() or self._owner.released

    def source_rank(self) -> int:
        """Return the rank that sent the received tensor."""
        return self._inner.source_rank()


class StreamWork(_OwnedWork):
    """A collective on a device's stream, which may run long after its launch.

    As in torch, `wait()` makes the current stream wait for the collective and returns immediately, before the
    outcome is known. `wait(timeout)` blocks the CPU until the collective has ended. If that wait times out,
    the collective keeps running.
    """

    in_stream_order = True
    """Whether `wait()` blocks only the CUDA stream. It is False for a barrier, which blocks the CPU too."""

    def __init__(self, inner: Work, owner: Owner) -> None:
        super().__init__(inner, owner)
        self._is_well = False

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Make the current CUDA stream wait for the collective.

        With a timeout, also block the CPU until the collective has ended, and raise GroupError if the time
        runs out. Raise GroupError or Aborted if the collective has failed.
        """
        if timeout is None and self.in_stream_order:
            self.synchronize()
        else:
            until = inf if timeout is None else monotonic() + timeout.total_seconds()
            while not self.has_ended():
                if monotonic() > until:
                    raise GroupError("the collective did not end within the timeout passed to wait()")
                sleep(_POLL_S)
        return True

    def has_ended(self) -> bool:
        """Return True if the collective succeeded on the device; raise GroupError or Aborted if it failed."""
        if self._is_well:
            return True
        self._check()
        if not self._inner.is_completed():
            return False
        try:
            self._inner.wait()
        except RuntimeError as error:
            raise self._owner.failed(str(error)) from error
        self._check()  # An aborted collective looks like a successful one.
        self._is_well = True
        self._owner.ended(self)
        return True

    def _check(self) -> None:
        problem = None if self._is_well else self._owner.problem()
        try:
            if problem is not None:
                raise problem
        finally:
            del problem  # A cycle through this frame would keep the tensors until a full garbage collection.

    def is_completed(self) -> bool:
        """Return True if the collective has ended on the device, successfully or not."""
        return self._is_well or self._inner.is_completed()

    def get_future(self) -> torch.futures.Future[Any]:
        """Return torch's own future for the collective.

        torch marks the future as complete as soon as the collective is queued, even if the GPU is still
        working. Waiting for the future blocks only a CUDA stream, not the CPU.
        """
        return self._inner.get_future()

    def result(self) -> list[torch.Tensor]:
        """Return the output tensors."""
        return self._inner.result()

    def synchronize(self) -> None:
        """Make the current stream wait for the collective."""
        self._check()
        if not self._is_well:
            try:
                self._inner.synchronize()
            except RuntimeError as error:
                raise self._owner.failed(str(error)) from error


def in_stream_order(work: Work) -> bool:
    """Return True if `work.wait()` only makes a CUDA stream wait, and does not block the CPU.

    Such a wait returns before it is known whether the collective succeeded.
    """
    return bool(getattr(work, "in_stream_order", False))


class FailedWork(Work):
    """A collective that could not start because the group is aborted, broken or not configured."""

    def __init__(self, error: GroupError) -> None:
        super().__init__()
        # An exception that is raised twice would keep its first traceback.
        self._kind, self._why = type(error), str(error)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Raise the error that prevented the collective from starting."""
        raise self._kind(self._why)

    def is_completed(self) -> bool:
        """Return True, because the collective failed before it started."""
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        """Return a future that has failed."""
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_exception(self._kind(self._why))
        return future

    def result(self) -> list[torch.Tensor]:
        """Raise the error that prevented the collective from starting."""
        raise self._kind(self._why)

    def synchronize(self) -> None:
        """Raise the error that prevented the collective from starting."""
        raise self._kind(self._why)
