"""Measure how long the training thread waits for batches from torch's `DataLoader`.

A loop may fetch its batch at any point of a step, and torch has no hook for that. This module therefore wraps
one undocumented method of torch (invariant H7). ftkit's own loaders and those of the frameworks call that
method too. The wrapper also notes the source of the latest training batch, for the checks of loaders.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch.utils.data import dataloader

from ftkit.process.changes import Patch
from ftkit.runtime.activity.timer import StepTimer, Use

_timers: dict[int, StepTimer] = {}
"""The timer of each training thread, by thread id."""
_sources: dict[int, tuple[object, object]] = {}
"""The dataset and sampler of each training thread's latest batch, unless gradients were disabled."""


def time_loaders(timer: StepTimer, opened: ExitStack) -> None:
    """Start measuring how long the calling thread waits for `DataLoader` batches.

    The time is added to `timer`. The measurement ends when the exit stack `opened` is closed. torch's method
    is restored when the last measurement ends, unless another library has wrapped it too.
    """
    thread = threading.get_ident()
    _timers[thread] = timer
    _NEXT.hold(opened)

    @opened.callback
    def forget() -> None:
        if _timers.get(thread) is timer:  # The thread may have started to train with another manager.
            del _timers[thread]
            _sources.pop(thread, None)


def latest_source() -> tuple[object, Any]:
    """Return the dataset and the sampler or batch sampler of this thread's last batch."""
    return _sources.get(threading.get_ident(), (None, None))


def _timed(fetch: Callable[[Any], object]) -> Callable[[Any], object]:
    """Wrap `__next__` of torch's `DataLoader` iterators, so that it measures the call.

    On a thread without a timer, the wrapper just calls the original method.
    """

    @functools.wraps(fetch)
    def timed(self: Any) -> object:
        timer = _timers.get(threading.get_ident())
        if timer is None:
            return fetch(self)
        if torch.is_grad_enabled():
            _sources[threading.get_ident()] = self._dataset, self._index_sampler
        before = timer.switch(Use.DATA)
        try:
            return fetch(self)
        finally:
            timer.switch(before)

    return timed


_NEXT = Patch(dataloader._BaseDataLoaderIter, "__next__", _timed)
