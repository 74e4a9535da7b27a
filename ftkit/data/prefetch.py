"""Load batches ahead of their step in torch's worker processes.

The prefetcher predicts the next batches by assuming that the membership stays the same and that every step
commits. It returns a prefetched batch only if the batch has exactly the requested samples. After a wrong
prediction it drops the batches in flight and requests the right ones. This module depends on neither
`Manager` nor `ftkit.data.cursor`.
"""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
from torch.utils import data as torch_data

from ftkit.algorithms.torch_inside import stop_workers
from ftkit.data.stream import Part, Stream, mixed

logger = logging.getLogger(__name__)

_PR_SET_PDEATHSIG = 1


class MapDataset(Protocol):
    """A dataset with a length and samples that are read by index."""

    def __len__(self) -> int:
        """Return the number of samples."""

    def __getitem__(self, index: int, /) -> object:
        """Return one sample."""


class WorkerInit:
    """Make a worker exit when its training process dies, then run the user's `worker_init_fn`.

    A forked worker inherits the sockets of the training process. These sockets stay open as long as the
    worker lives. If the training process were killed, the other replicas and the keeper would therefore not
    see its connections close. torch's own watchdog is too slow to prevent that, because it needs a few
    seconds.
    """

    def __init__(self, user_init: Callable[[int], object] | None) -> None:
        self._user_init = user_init
        self._trainer = os.getpid()
        # Linux sends the signal when the forking *thread* exits, and only the main thread is certain to
        # live as long as the process.
        self._tie = sys.platform == "linux" and threading.current_thread() is threading.main_thread()

    def __call__(self, worker: int) -> None:
        """Initialize a worker."""
        if self._tie and os.getppid() == self._trainer:
            ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
            if os.getppid() != self._trainer:
                os._exit(1)  # the trainer died before the signal was requested
        if self._user_init is not None:
            self._user_init(worker)


class _Orders:
    """The batch sampler that tells torch's workers which batches to prefetch.

    It starts at `upcoming`, predicts the following batches, and never ends. `ordered` lists the batches in
    flight, so that the prefetcher can detect a wrong prediction.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self.ordered: deque[Part | None] = deque()
        self.upcoming: Part | None = None

    def __iter__(self) -> Iterator[list[int]]:
        return self

    def __next__(self) -> list[int]:
        part = self.upcoming
        self.ordered.append(part)
        if part is None:
            return []  # past the end of the stream; this keeps the workers' queue running
        self.upcoming = part.following()
        return self._stream.indices(part.loaded)


class Prefetcher:
    """Load micro-batches on request, and prefetch those that are expected to be requested next.

    With `num_workers=0`, nothing is prefetched, and this process loads each batch when it is requested.
    """

    def __init__(
        self,
        dataset: Any,
        stream: Stream,
        *,
        collate_fn: Callable[[list[Any]], object],
        pin_memory: bool = False,
        num_workers: int = 0,
        worker_init_fn: Callable[[int], object] | None = None,
        **of_workers: Any,
    ) -> None:
        """Create the underlying torch DataLoader.

        `of_workers` holds options such as `prefetch_factor`. They are passed on only if `num_workers` is
        above 0, because torch would otherwise reject them.
        """
        self._stream = stream
        self._orders = _Orders(stream)
        self._running: Iterator[object] | None = None
        # torch draws the workers' seeds from this generator; otherwise it would advance the global one.
        self._generator = torch.Generator()
        if num_workers:
            of_workers |= {"num_workers": num_workers, "worker_init_fn": WorkerInit(worker_init_fn)}
        self._loader: torch_data.DataLoader[object] = torch_data.DataLoader(
            dataset,
            batch_sampler=self._orders,
            collate_fn=collate_fn,
            pin_memory=pin_memory,
            generator=self._generator,
            **(of_workers if num_workers else {}),
        )

    def get(self, part: Part) -> object:
        """Return the collated batch for `part`, or raise the exception that the dataset raised for it."""
        ordered = self._orders.ordered
        stale = 0
        if not ordered or ordered[0] is None or ordered[0].loaded != part.loaded:
            stale, self._orders.upcoming = len(ordered), part
        if self._running is None:
            self._generator.manual_seed(mixed(self._stream.seed, part.loaded[0][0], part.draw.slot))
            self._running = iter(self._loader)
        for _ in range(stale):
            self._drop_one(self._running)
        # torch requests one more batch in each of these calls, so the right batches are in flight by now.
        try:
            return self._take(self._running)
        except BaseException:
            self.close()  # a worker may have died, so the next attempt starts new workers
            raise

    def close(self) -> None:
        """Stop the workers; the next `get` starts new ones."""
        stop_workers(self._running)
        self._running = None
        self._orders.ordered.clear()

    def _drop_one(self, running: Iterator[object]) -> None:
        try:
            self._take(running)
        except Exception as e:
            # This batch is not needed. If a worker has died, the next batch reports that.
            logger.debug("a prefetched batch that is no longer needed failed to load: %s", e)

    def _take(self, running: Iterator[object]) -> object:
        try:
            return next(running)
        finally:
            if self._orders.ordered:
                self._orders.ordered.popleft()
