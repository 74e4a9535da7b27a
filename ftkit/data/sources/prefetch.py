"""Load batches ahead of their step in torch's worker processes.

The prefetcher predicts the next batches by assuming that the membership stays the same and that every step
commits. It returns a prefetched batch only if the batch has exactly the requested samples. After a wrong
prediction it drops the batches in flight and requests the right ones.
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
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

import torch
from torch.utils import data as torch_data

from ftkit.algorithms.torch_inside import stop_workers
from ftkit.data.proxy import patched
from ftkit.data.randomness import generator_from
from ftkit.data.sources.sharding import index_attribute
from ftkit.data.sources.wrapped import WrappedLoader
from ftkit.data.torch_inside import KEPT_ITERATOR
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

_PR_SET_PDEATHSIG = 1
_MISSING = object()

Plan = Iterator[tuple[object, Any]]
"""Yields a key and the sample indices of each batch that a rank expects to need."""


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


class _Requests:
    """Replaces the loader's sampler, and yields the batches of the current plan."""

    def __init__(self) -> None:
        self.replaced: Any = None
        self.plan: Plan = iter(())
        self.in_flight: deque[object] = deque()
        """The keys of the batches that the loader has asked for and has not returned yet."""
        self.is_exhausted = False

    def __getattr__(self, name: str) -> Any:
        if name in ("replaced", "state_dict"):  # torchdata would save the sampler's state with each batch.
            raise AttributeError(name)
        return getattr(self.replaced, name)

    def __len__(self) -> int:
        return len(self.replaced)

    def __iter__(self) -> Iterator[Any]:
        while request := next(self.plan, None):
            self.in_flight.append(request[0])
            yield request[1]
        self.is_exhausted = True


class Prefetcher:
    """Loads the requested batches through a torch DataLoader, whose workers prefetch the expected ones.

    The loader's workers, `collate_fn` and an overridden `__iter__` behave as they do without ftkit.
    """

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        self._generator = torch.Generator()
        self._requests = _Requests()
        self._running: Iterator[Any] | None = None
        self._persistent: Any = None
        """The iterator that torch keeps for persistent workers."""

    def _redirected(self) -> AbstractContextManager[None]:
        """Return a context in which the loader takes its indices from the plan."""
        loader = self._loader
        if self._running is not None and type(loader) is torch_data.DataLoader:
            return nullcontext()  # torch's iterator no longer looks at its loader.
        name = index_attribute(loader)
        self._requests.replaced = getattr(loader, name)
        return patched(
            loader,
            **{name: self._requests, KEPT_ITERATOR: self._persistent},
            generator=self._generator,
            worker_init_fn=WorkerInit(loader.worker_init_fn),
            in_order=True,  # otherwise it would be unknown which samples a batch holds
        )

    def get(self, key: object, plan: Callable[[], Plan], seeds: Callable[[], torch.Tensor]) -> Any:
        """Return the batch that `key` names, or raise the exception that the dataset has raised for it.

        If that batch is not the next one in flight, `plan` must return a new plan that begins with it.
        `seeds` returns the state of the generator from which new workers get their seeds.
        """
        requests = self._requests
        num_stale = 0
        if not requests.in_flight or requests.in_flight[0] != key:
            if requests.is_exhausted:
                self._stop()
            requests.plan, num_stale = plan(), len(requests.in_flight)
        try:
            for _ in range(num_stale):  # Each call makes torch request one batch of the new plan.
                self._take()
        except Exception as error:
            logger.debug("a prefetched batch that is no longer needed failed to load: %s", error)
            requests.plan = plan()
        if self._running is None:
            self._generator = generator_from(seeds())
        return self._take()

    def _take(self) -> Any:
        loader = self._loader
        try:
            with self._redirected():
                is_new = self._running is None
                if self._running is None:
                    self._running = iter(loader)
                batch = next(self._running, _MISSING)
                if is_new and loader.persistent_workers:
                    self._persistent = getattr(loader, KEPT_ITERATOR)
            if batch is _MISSING or not self._requests.in_flight:
                kind = type(loader.wrapper if isinstance(loader, WrappedLoader) else loader)
                raise ConfigError(
                    f"{kind.__name__}.__iter__ does not yield one batch for each batch of its sampler, so "
                    "its batches cannot be assigned to replicas; filter or repeat batches in the sampler "
                    "instead"
                )
        except BaseException:
            self.close()  # a worker may have died, so the next attempt starts new workers
            raise
        self._requests.in_flight.popleft()
        return batch

    def finish(self) -> None:
        """End the loader's iteration, as at the end of an epoch. Persistent workers keep running."""
        self._requests.plan = iter(())
        if self._running is not None and not self._requests.in_flight:
            with self._redirected():  # Run what an overridden `__iter__` does after its last batch.
                next(self._running, None)
        self._stop()

    def _stop(self) -> None:
        if self._running is not self._persistent:
            stop_workers(self._running)
        self._running = None
        self._requests.in_flight.clear()
        self._requests.is_exhausted = False

    def close(self) -> None:
        """Stop all workers, including persistent ones. The next `get` starts new workers."""
        self._stop()
        stop_workers(self._persistent)
        self._persistent = None
