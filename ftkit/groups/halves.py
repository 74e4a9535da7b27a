"""A reduction in two halves: what each rank has made of the first is sent in the second."""

from __future__ import annotations

from datetime import timedelta
from time import monotonic
from typing import Any

import torch
from torch.distributed import Work

from ftkit.errors import Aborted, GroupError
from ftkit.groups.base import ProcessGroup
from ftkit.groups.work import in_stream_order


class HalvedWork(Work):
    """Both halves in flight, one after the other; whoever waits starts the second.

    All ranks must therefore wait for several of them in one order.
    """

    def __init__(self, group: ProcessGroup, tensor: torch.Tensor) -> None:
        """A subclass starts the first half, as `_inner`; `tensor` holds the result in the end."""
        super().__init__()
        self._group, self._session, self._tensor = group, group.session(), tensor
        self._inner: Work
        self._turned = self._done = False

    def _turn(self) -> Work:
        """Start the second half, from what the first has brought."""
        raise NotImplementedError

    def _end(self) -> None:
        """Put the result where it belongs."""
        raise NotImplementedError

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the tensor holds the result; raise GroupError or Aborted when that has failed."""
        until = None if timeout is None else monotonic() + timeout.total_seconds()
        if not self._turned:
            self._wait(until)
            with self._session.writing:
                if not self._turned:  # else another thread has waited, too
                    self._check()
                    self._inner, self._turned = self._turn(), True
        if not self._done:
            self._wait(until)
            with self._session.writing:
                if not self._done:
                    self._check()
                    self._end()
                    self._done = True
        elif until is not None:  # on a device it may have failed since
            self._wait(until)
        return True

    def _check(self) -> None:
        """After an abort the tensor, and the group, may belong to the next quorum."""
        if self._session.aborted is not None:
            raise Aborted(self._session.aborted)

    def _wait(self, until: float | None) -> None:
        if until is None:
            self._inner.wait()
        else:
            self._inner.wait(timedelta(seconds=max(0.001, until - monotonic())))

    @property
    def in_stream_order(self) -> bool:
        """Whether `wait()` makes only a device wait."""
        return in_stream_order(self._inner)

    def is_completed(self) -> bool:
        """Say whether nothing is left to be waited for, or the group has failed."""
        return self._done or (self._inner.is_completed() and self._group.errored() is not None)

    def get_future(self) -> torch.futures.Future[Any]:
        """Return a future that is complete: this waits."""
        future: torch.futures.Future[Any] = torch.futures.Future()
        try:
            self.wait()
        except GroupError as error:
            future.set_exception(error)
        else:
            future.set_result([self._tensor])
        return future

    def result(self) -> list[torch.Tensor]:
        """Return the tensor."""
        return [self._tensor]
