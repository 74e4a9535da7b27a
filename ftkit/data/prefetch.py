"""Load batches ahead of their step in torch's worker processes.

What the next steps will ask for is a guess: that membership stays as it is and every step commits. A
batch is handed out only when it is exactly the one asked for; after a wrong guess those in flight are
dropped and the right ones ordered. It knows neither manager nor cursor.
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
    """Tie a worker's life to its trainer's, then run the user's own initialisation.

    A forked worker inherits the trainer's sockets. If it outlived a killed trainer, even for the seconds
    that torch's own watchdog takes, peers and keeper would see those connections as alive.
    """

    def __init__(self, user_init: Callable[[int], object] | None) -> None:
        self._user_init = user_init
        self._trainer = os.getpid()
        # The signal comes when the *thread* that forked ends; only the main thread lasts as long as the
        # process for certain.
        self._tie = sys.platform == "linux" and threading.current_thread() is threading.main_thread()

    def __call__(self, worker: int) -> None:
        """Initialize a worker."""
        if self._tie and os.getppid() == self._trainer:
            ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
            if os.getppid() != self._trainer:
                os._exit(1)  # the trainer died before the signal was ordered
        if self._user_init is not None:
            self._user_init(worker)


class _Orders:
    """The endless list of what the workers shall load, with a note of what was ordered."""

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
            return []  # beyond the end of the stream, only to keep the workers' queue going
        self.upcoming = part.following()
        return self._stream.indices(part.loaded)


class Prefetcher:
    """Hand out the batch of any part of a draw; fast if it follows the one before.

    With `num_workers=0` batches are loaded when they are asked for, in this process.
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
        """`of_workers`: what torch's DataLoader takes only if there are any."""
        self._stream = stream
        self._orders = _Orders(stream)
        self._running: Iterator[object] | None = None
        # torch seeds the workers from this; the global generator would be moved on by each such seed.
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
        """Return the batch of a part; an exception of the dataset is raised here."""
        ordered = self._orders.ordered
        stale = 0
        if not ordered or ordered[0] is None or ordered[0].loaded != part.loaded:
            stale, self._orders.upcoming = len(ordered), part
        if self._running is None:
            self._generator.manual_seed(mixed(self._stream.seed, part.loaded[0][0], part.draw.share))
            self._running = iter(self._loader)
        for _ in range(stale):
            self._drop_one(self._running)
        # torch orders one more batch on each of these calls, so the right ones are on their way by now.
        try:
            return self._take(self._running)
        except BaseException:
            self.close()  # a worker may be dead; those of the next attempt are new
            raise

    def close(self) -> None:
        """Stop the workers; the next `get` starts them anew."""
        stop_workers(self._running)
        self._running = None
        self._orders.ordered.clear()

    def _drop_one(self, running: Iterator[object]) -> None:
        try:
            self._take(running)
        except Exception as e:
            # Nobody has asked for this batch. A worker that has died is reported by the next one.
            logger.debug("a batch loaded ahead and dropped had failed: %s", e)

    def _take(self, running: Iterator[object]) -> object:
        try:
            return next(running)
        finally:
            if self._orders.ordered:
                self._orders.ordered.popleft()
