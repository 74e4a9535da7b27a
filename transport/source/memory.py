"""Track which clients are reading the published tensors, so that the tensors are not modified too early."""

from __future__ import annotations

import contextlib
import logging
import mmap
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Final

import torch

from transport.state.tensors import memory_view

logger = logging.getLogger(__name__)

ABORT_WAIT_S: Final = 10.0

Views = Callable[[int, int], Iterator[memoryview]]
"""A function that gives access to a state's bytes from a start offset to an end offset.

The range can span several tensors, so the function yields a sequence of memoryviews.
"""


class Withdrawn(Exception):
    """The state is no longer served."""


class Memory:
    """The memory that holds a published state's bytes, and a record of who is reading it.

    Any thread may call its methods.
    """

    def __init__(
        self,
        views: Views,
        *,
        on_cpu: bool = True,
        copy: torch.Tensor | None = None,
        tensors: Callable[[int, int], list[torch.Tensor]] | None = None,
    ) -> None:
        self.views = views
        self.tensors = tensors or (
            lambda start, end: [torch.frombuffer(view, dtype=torch.uint8) for view in views(start, end)]
        )
        """A function that returns a byte range as flat uint8 tensors, without copying it from a device."""
        self.direct: Memory | None = None
        """The same bytes in a form that the kernel can read directly, if `on_cpu` is false."""
        self.on_cpu = on_cpu
        """True if the memory is host memory, which a socket can send directly."""
        self.copy = copy
        """The buffer from which clients read, if they are served a copy of the state.

        It is None if clients read the original tensors.
        """
        self.leaving = False
        """Whether `close` has been called. New requests are then refused, but running ones may finish."""
        self._changed = threading.Condition()
        self._aborts: list[Callable[[], None]] = []
        self._answers = 0
        self._closed = False

    @contextlib.contextmanager
    def answering(self) -> Iterator[None]:
        """Mark a response as in progress for the duration of the `with` block.

        A response may consist of several reads. `close` waits for the whole response, up to its timeout.
        """
        with self._changed:
            if self.leaving:
                raise Withdrawn
            self._answers += 1
        try:
            yield
        finally:
            with self._changed:
                self._answers -= 1
                self._changed.notify_all()

    @contextlib.contextmanager
    def reading(self, abort: Callable[[], None]) -> Iterator[Memory]:
        """Register a reader for the duration of the `with` block, so that `close` waits for the read.

        `abort` is a callback that aborts the read. `close` calls it from another thread if the read takes too
        long.
        """
        with self._changed:
            if self._closed:
                raise Withdrawn
            self._aborts.append(abort)
        try:
            yield self
        finally:
            with self._changed:
                self._aborts.remove(abort)
                self._changed.notify_all()

    def close(self, grace_s: float, *, answers: bool = True) -> None:
        """Stop serving this memory. Current readers get `grace_s` seconds before they are disconnected.

        One HTTP response may consist of several reads. By default, this method waits for whole responses. If
        `answers` is false, it waits only for the reads that are in progress.
        """
        with self._changed:
            self.leaving = True
            self._closed = not answers
            self._changed.wait_for(lambda: not self._aborts and not (answers and self._answers), grace_s)
            self._closed = True
            late = list(self._aborts)
        if not late:
            return
        logger.info("disconnecting %d slow readers of the published state", len(late))
        for abort in late:
            abort()
        with self._changed:
            if not self._changed.wait_for(lambda: not self._aborts, ABORT_WAIT_S):
                # Their connections are closed, so any data that they still read reaches no client.
                logger.error(
                    "%d readers of the published state did not stop after being disconnected",
                    len(self._aborts),
                )
                self.copy = None  # The buffer must not be reused.


def copy_of(
    size: int, pieces: Iterable[tuple[int, Iterator[memoryview]]], copy: torch.Tensor | None = None
) -> Memory:
    """Copy parts of a state into a separate buffer, from which clients can then read.

    Each of `pieces` is a pair: an offset in the buffer, and the memoryviews to copy there. The buffer has
    `size` bytes. An earlier buffer can be passed as `copy`, and is reused if it has that size.
    """
    if copy is None or copy.numel() != size:
        private = mmap.mmap(-1, max(1, size), mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        with contextlib.suppress(OSError, AttributeError):
            private.madvise(mmap.MADV_HUGEPAGE)  # Without huge pages, page faults take most of the time.
        copy = torch.frombuffer(private, dtype=torch.uint8)[:size]
    for at, views in pieces:
        for view in views:
            copy[at : at + len(view)].copy_(torch.frombuffer(view, dtype=torch.uint8))
            at += len(view)
    whole = memory_view(copy)
    return Memory(lambda start, end: iter([whole[start:end]]), copy=copy)
