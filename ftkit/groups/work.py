"""What a collective returns: torch's Work, whose failures are ftkit's errors and whose wait always ends.

`wait()` raises `Aborted` after `abort()`, `GroupError` after any other failure. gloo has a hole: an
operation whose message is half received when its connection is lost is not told, and waits for its
timeout. So no wait here relies on gloo alone: once the session is released, waits and futures end.
Knows nothing of sockets or stores.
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
from ftkit.groups.torch_nccl import last_word, order_stream

_SLICE_S = 0.02
_SLICE = timedelta(seconds=_SLICE_S)

_POLL_S = 5e-5
"""How often a device is asked whether it has done a collective."""


class Owner(Protocol):
    """What a Work needs to know of the session in which it was launched."""

    aborted: str | None
    error: str | None
    released: bool
    """Set when nothing can write into a tensor any more: who still waits, waits for nothing."""

    def failed(self, message: str) -> GroupError:
        """Note a failed operation, and return the error that its caller should see."""

    def ended(self, work: Work) -> None:
        """Count a collective as ended, whose future says so before the work itself does."""

    def on_release(self, work: Work, callback: Callable[[], None]) -> None:
        """Call back when the session is released, be it already, unless the work has `ended` before."""


class GroupWork(Work):
    """A collective in flight."""

    def __init__(self, inner: Work, owner: Owner) -> None:
        super().__init__()
        self._inner = inner
        self._owner = owner

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the collective has ended; raise GroupError or Aborted when it has failed."""
        until = None if timeout is None else monotonic() + timeout.total_seconds()
        while True:
            # What ended just after its slice of time is asked again: only its last word counts.
            ended = self._inner.is_completed()
            try:
                self._inner.wait(_SLICE)
            except RuntimeError as error:
                if ended or self._owner.released:
                    raise self._owner.failed(str(error)) from error
            else:
                self._owner.ended(self._inner)  # else the session keeps the tensors until the next launch
                return True
            if until is not None and monotonic() > until:
                raise GroupError("the collective did not end within the time that wait() was given")

    def is_completed(self) -> bool:
        """Say whether the collective has ended, well or not."""
        return self._inner.is_completed() or self._owner.released

    def get_future(self) -> torch.futures.Future[Any]:
        """Return a future of the outputs; it fails like `wait`, and always ends."""
        return self._future

    @cached_property
    def _future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        once = threading.Lock()

        def ended(raw: torch.futures.Future[Any]) -> None:
            # gloo completes the future first, then the work: a callback may abort, and must not wait for us.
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

        if not self._inner.is_completed():  # else its future calls back at once
            self._owner.on_release(self._inner, released)  # first, or it would not be forgotten again
        self._inner.get_future().add_done_callback(ended)
        return future

    def result(self) -> list[torch.Tensor]:
        """Return the output tensors of a collective that has ended."""
        return self._inner.result()

    def synchronize(self) -> None:
        """Make the current stream wait for the collective."""
        self._inner.synchronize()


class PeerWork(Work):
    """A send or a receive in flight.

    Waiting for it with gloo's own time limit would break the group, so a thread waits in our stead.
    """

    def __init__(self, inner: Work, owner: Owner) -> None:
        super().__init__()
        self._inner = inner
        self._owner = owner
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
                raise GroupError("the operation did not end within the time that wait() was given")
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
        """Say whether it has ended; gloo knows that only once somebody waits."""
        return self._inner.is_completed() or self._owner.released

    def source_rank(self) -> int:
        """Return the sender of what was received."""
        return self._inner.source_rank()


class StreamOwner(Protocol):
    """What a StreamWork needs to know of the session in which it was launched."""

    backend: Any

    @property
    def is_aborting(self) -> bool:
        """Whether an abort is under way; until it is over torch answers no question, and holds the GIL."""

    def problem(self) -> GroupError | None:
        """Return why the session is of no use any more, None while all is well."""

    def failed(self, message: str) -> GroupError:
        """Note a failed operation, and return the error that its caller should see."""

    def ended(self, work: Work) -> None:
        """Count a collective as ended."""


class StreamWork(Work):
    """A collective on the stream of a device, which runs long after its launch.

    `wait()` orders the current stream after it and returns at once, as torch's does: nobody knows yet whether
    the collective will end well. `wait(timeout)` stops the CPU until it has; when the time is over the
    collective goes on.
    """

    in_stream_order = True
    """Whether `wait()` is such; a barrier's is not."""

    def __init__(self, inner: Work, owner: StreamOwner) -> None:
        super().__init__()
        self._inner = inner
        self._owner = owner
        self._backend = owner.backend  # torch's work points to it, but does not keep it alive
        self._is_well = False

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Order the current stream after it; with a timeout also wait until it has ended.

        Raises GroupError or Aborted when it has failed, and GroupError when the time is over.
        """
        if timeout is None and self.in_stream_order:
            self.synchronize()
        else:
            until = inf if timeout is None else monotonic() + timeout.total_seconds()
            while not self.has_ended():
                if monotonic() > until:
                    raise GroupError("the collective did not end within the time that wait() was given")
                sleep(_POLL_S)
        return True

    def has_ended(self) -> bool:
        """Say whether it has ended well on the device; raise GroupError or Aborted when it has failed."""
        if self._is_well:
            return True
        self._check()
        if not self._inner.is_completed():
            return False
        try:
            last_word(self._inner)
        except RuntimeError as error:
            raise self._owner.failed(str(error)) from error
        self._check()  # an aborted one ends as if all were well
        self._is_well = True
        self._owner.ended(self)
        return True

    def _check(self) -> None:
        problem = None if self._is_well else self._owner.problem()
        if problem is not None:
            raise problem

    def is_completed(self) -> bool:
        """Say whether it has ended on the device, well or not."""
        return self._is_well or (not self._owner.is_aborting and self._inner.is_completed())

    def get_future(self) -> torch.futures.Future[Any]:
        """Return torch's own future, which is complete at once: who waits for it orders a stream."""
        return self._inner.get_future()

    def result(self) -> list[torch.Tensor]:
        """Return the output tensors."""
        return self._inner.result()

    def synchronize(self) -> None:
        """Make the current stream wait for the collective."""
        self._check()
        if not self._is_well:
            try:
                order_stream(self._inner)
            except RuntimeError as error:
                raise self._owner.failed(str(error)) from error


def in_stream_order(work: Work) -> bool:
    """Say whether `wait()` makes only a device wait: how the collective ends is not known after it."""
    return bool(getattr(work, "in_stream_order", False))


class FailedWork(Work):
    """A collective that had failed before it began: the group is aborted, broken or was never configured."""

    def __init__(self, error: GroupError) -> None:
        super().__init__()
        self._kind, self._why = type(error), str(error)  # one raised twice would keep its first traceback

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Raise the reason at once."""
        raise self._kind(self._why)

    def is_completed(self) -> bool:
        """Say yes: it has ended before it began."""
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        """Return a future that has failed."""
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_exception(self._kind(self._why))
        return future

    def result(self) -> list[torch.Tensor]:
        """Raise the reason at once."""
        raise self._kind(self._why)

    def synchronize(self) -> None:
        """Raise the reason at once."""
        raise self._kind(self._why)
