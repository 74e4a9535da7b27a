"""Define the Work objects that collectives return, which raise ftkit's errors and never wait forever.

`wait()` returns only if the operation has succeeded. It raises `Aborted` after `abort()`, and `GroupError`
after any other failure.

If a connection is lost while a message is partly received, gloo leaves the operation blocked until its
timeout. The waits and futures in this module therefore do not rely on gloo alone: they also end as soon as an
abort of the process group has completed. This module knows nothing about sockets or stores.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from functools import cached_property, partial
from math import inf
from time import monotonic, sleep
from typing import Any, Protocol

import torch
from torch.distributed import Work

from ftkit.errors import GroupError
from ftkit.groups.threads import TorchThread, process_ends

_SLICE_S = 0.02
_SLICE = timedelta(seconds=_SLICE_S)

POLL_S = 5e-5
"""The seconds between two polls of whether a device has finished a collective."""


class WorkOwner(Protocol):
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

    def at_rest(self) -> bool:
        """Return True if no operation of the failed process group can write to a tensor any more."""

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

    def __init__(self, inner: Work, owner: WorkOwner) -> None:
        super().__init__()
        self._inner = inner
        self._owner = owner

    def get_future(self) -> torch.futures.Future[Any]:
        """Return a future of the outputs. The future always completes, with the same errors as `wait`."""
        return self._future

    @cached_property
    def _future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        TorchThread(partial(self._complete, future), "ftkit-future").start()
        return future

    def _complete(self, future: torch.futures.Future[Any]) -> None:
        try:
            outputs = self.result()
        except GroupError as error:
            future.set_exception(error)
        else:
            future.set_result(outputs)


class GroupWork(_OwnedWork):
    """A pending collective."""

    _ended: threading.Event | None = None
    """The event that ends a long wait. Each of torch's timed waits would end with a C++ exception."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the collective has completed; raise GroupError or Aborted if it has failed."""
        until = None if timeout is None else monotonic() + timeout.total_seconds()
        while self._ended is None or self._ended.wait(None if until is None else until - monotonic()):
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
            if self._ended is None:
                event = threading.Event()
                self._future.add_done_callback(lambda _, event=event: event.set())  # type: ignore[misc]
                self._ended = event
        raise GroupError("the collective did not end within the timeout passed to wait()")

    def is_completed(self) -> bool:
        """Return True if the collective has ended, successfully or not."""
        return self._inner.is_completed() or self._owner.released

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
        """Wait for the collective, and return its output tensors."""
        self.wait()
        return self._inner.result()

    def synchronize(self) -> None:
        """Make the current stream wait for the collective."""
        self._inner.synchronize()


class PeerWork(_OwnedWork):
    """A pending send, receive or reduce-scatter of gloo, whose outcome only a blocking wait reveals.

    In gloo, a wait that times out breaks the whole process group. A helper thread therefore waits without a
    timeout, and `wait` watches that thread.
    """

    def __init__(self, inner: Work, owner: WorkOwner) -> None:
        super().__init__(inner, owner)
        self._ended = threading.Event()
        self._begun = threading.Lock()
        self._error: str | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the tensor is sent or received; raise GroupError or Aborted when that failed."""
        until = None if timeout is None else monotonic() + timeout.total_seconds()
        while not self._watched().wait(_SLICE_S):
            if self._owner.released:
                raise self._owner.failed("the operation never ended")
            if until is not None and monotonic() > until:
                raise GroupError("the operation did not end within the timeout passed to wait()")
        if self._error is not None:
            raise self._owner.failed(self._error)
        return True

    def _wait(self) -> None:
        try:
            if not self._inner.wait():
                self._error = "the operation was interrupted"
        except RuntimeError as error:
            self._error = str(error)
        finally:
            self._ended.set()

    def is_completed(self) -> bool:
        """Return True if the operation has ended, successfully or not."""
        return self._watched().is_set() or self._owner.released

    def _watched(self) -> threading.Event:
        if self._begun.acquire(blocking=False):
            TorchThread(self._wait, "ftkit-peer-wait").start()
        return self._ended

    def source_rank(self) -> int:
        """Return the rank that sent the received tensor."""
        return self._inner.source_rank()

    def result(self) -> list[torch.Tensor]:
        """Wait for the operation, and return an empty list, because it works in place."""
        self.wait()
        return []


class BatchWork(Work):
    """Several of gloo's sends and receives, which have all begun."""

    def __init__(self, parts: list[Work]) -> None:
        super().__init__()
        self._parts = parts

    def wait(self, timeout: object = None) -> bool:
        """Wait for each operation, and return False if one was interrupted."""
        return all(part.wait() for part in self._parts)


class Completions:
    """Completes the futures of one communicator on its GPU, one after another.

    Their callbacks therefore run in the order in which the script has asked for the futures. The thread
    exists only while a future is pending.
    """

    def __init__(self, device: torch.device) -> None:
        self._gpus = [device] if device.type == "cuda" else []
        self._queue: deque[Callable[[], None]] = deque()
        self._lock = threading.Lock()
        self._thread: TorchThread | None = None

    def add(self, complete: Callable[[torch.futures.Future[Any]], None]) -> torch.futures.Future[Any]:
        """Return a future that `complete` will finish. Its `wait` orders the caller's stream, as in torch."""
        future: torch.futures.Future[Any] = torch.futures.Future(devices=[*self._gpus])
        if threading.current_thread() is self._thread:  # The running callback may wait for this future.
            complete(future)
            return future
        with self._lock:
            self._queue.append(partial(complete, future))
            if len(self._queue) == 1:
                self._thread = TorchThread(self._run, "ftkit-future")
                self._thread.start()
        return future

    def _run(self) -> None:
        for gpu in self._gpus:
            torch.cuda.set_device(gpu)
        while True:
            self._queue[0]()
            with self._lock:
                self._queue.popleft()
                if not self._queue:
                    return


class StreamWork(_OwnedWork):
    """A collective on a device's stream, which may run long after its launch.

    An aborted kernel ends like a successful one. Unlike in torch, `wait` and the future therefore wait for
    the device and confirm the result. A training step only orders its stream with `synchronize`, and confirms
    all its collectives before the vote.
    """

    in_stream_order = True
    """Whether `synchronize()` blocks only the CUDA stream."""

    def __init__(self, inner: Work, owner: WorkOwner, completions: Completions) -> None:
        super().__init__(inner, owner)
        self._completions = completions
        self._is_well = False

    @cached_property
    def _future(self) -> torch.futures.Future[Any]:
        return self._completions.add(self._complete)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the collective has succeeded; raise GroupError or Aborted if it has failed.

        If `timeout` passes first, raise GroupError too. The collective then keeps running.
        """
        until = inf if timeout is None else monotonic() + timeout.total_seconds()
        try:
            while not self.has_ended():
                if monotonic() > until:
                    raise GroupError("the collective did not end within the timeout passed to wait()")
                sleep(POLL_S)
        except GroupError:  # The caller may reuse the tensors, so the aborted kernel must have ended.
            while monotonic() < until and not (self._owner.at_rest() or process_ends()):
                sleep(_SLICE_S / 10)
            raise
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

    def result(self) -> list[torch.Tensor]:
        """Wait for the collective, and return its output tensors."""
        self.wait()
        return self._inner.result()

    def synchronize(self) -> None:
        """Make the current stream wait for the collective, whose outcome may not be known yet."""
        self._check()
        if not self._is_well:
            try:
                self._inner.synchronize()
            except RuntimeError as error:
                raise self._owner.failed(str(error)) from error


def in_stream_order(work: Work) -> bool:
    """Return True if `work.synchronize()` only makes a CUDA stream wait, and does not block the CPU.

    Such a call returns before it is known whether the collective succeeded.
    """
    return bool(getattr(work, "in_stream_order", False))


class FailedWork(Work):
    """A collective that could not start because the group is aborted, broken or not configured."""

    def __init__(self, error: GroupError) -> None:
        super().__init__()
        # An exception that is raised twice would keep its first traceback.
        self._kind = type(error)
        self._why = str(error)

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
