"""Run an all-reduce as two collectives in a row, such as an all-to-all followed by an all-gather."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from time import monotonic
from typing import Any

import torch
from torch.distributed import Work

from ftkit.errors import Aborted, GroupError
from ftkit.groups.base import ProcessGroup
from ftkit.groups.work import in_stream_order


class HalvedWork(Work):
    """A pending reduction that runs as two collectives, one after the other.

    For example, a quantized sum is an all-to-all followed by an all-gather. The second collective starts only
    inside `wait()`. All ranks must therefore wait for their pending reductions in the same order.
    """

    def __init__(self, group: ProcessGroup, tensor: torch.Tensor) -> None:
        """Prepare a reduction into `tensor`.

        The subclass must launch the first collective and store its Work in `_inner`.
        """
        super().__init__()
        self._group = group
        self._session = group.session()
        self._tensor = tensor
        self._inner: Work
        self._turned = self._done = False

    def _turn(self) -> Work:
        """Launch the second collective, using the results of the first collective."""
        raise NotImplementedError

    def _end(self) -> None:
        """Write the final result into the tensor."""
        raise NotImplementedError

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait until the tensor holds the result; raise GroupError or Aborted if the reduction fails."""
        until = None if timeout is None else monotonic() + timeout.total_seconds()
        self._advance(lambda: self._inner.wait(_left(until)))  # type: ignore[arg-type]
        if self.in_stream_order:  # After `synchronize`, the second collective may still run or fail.
            self._inner.wait(_left(until))  # type: ignore[arg-type]
        return True

    def synchronize(self) -> None:
        """On a device, queue both collectives and make the current stream wait, without blocking the CPU."""
        self._advance(lambda: self._inner.synchronize())

    def _advance(self, wait: Callable[[], object]) -> None:
        if not self._turned:
            wait()
            with self._session.writing:
                if not self._turned:  # Another waiting thread may have launched it already.
                    self._check()
                    self._inner = self._turn()
                    self._turned = True
        if not self._done:
            wait()
            with self._session.writing:
                if not self._done:
                    self._check()
                    self._end()
                    self._done = True

    def _check(self) -> None:
        """Raise Aborted if the process group has been aborted.

        After an abort, the tensor and the process group may already be in use for the next quorum.
        """
        if self._session.aborted is not None:
            raise Aborted(self._session.aborted)

    @property
    def in_stream_order(self) -> bool:
        """Return True if `synchronize()` blocks only the CUDA stream and not the CPU."""
        return in_stream_order(self._inner)

    def is_completed(self) -> bool:
        """Return True if the reduction has finished or the group has failed."""
        # On a device, `_done` only means that both collectives have been queued on the stream.
        return self._inner.is_completed() and (self._done or self._group.errored() is not None)

    def get_future(self) -> torch.futures.Future[Any]:
        """Wait for the reduction, and return a future that is already complete."""
        future: torch.futures.Future[Any] = torch.futures.Future()
        try:
            self.wait()
        except GroupError as error:
            future.set_exception(error)
        else:
            future.set_result([self._tensor])
        return future

    def result(self) -> list[torch.Tensor]:
        """Return a list that contains the reduced tensor."""
        return [self._tensor]


def _left(until: float | None) -> timedelta | None:
    return None if until is None else timedelta(seconds=max(0.001, until - monotonic()))
