"""Postpone Python's garbage collection while training waits for work on the whole state.

Such work creates several objects per tensor, and reference counting frees them at its end. With thousands of
tensors, they would cause several full collections, each of which scans the whole process in vain.
"""

from __future__ import annotations

import gc
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager

THRESHOLD = 1 << 21
"""The number of new objects after which the collector runs anyway."""

_usual: list[int] = []
"""The script's own threshold, while it is replaced."""


@contextmanager
def rare_collections() -> Iterator[None]:
    """Raise the collector's threshold for a block or a function.

    Only the main thread does so. Training may run beside another thread, and its garbage may hold GPU memory.
    """
    if threading.current_thread() is not threading.main_thread() or not 0 < gc.get_threshold()[0] < THRESHOLD:
        yield
        return
    _usual[:] = gc.get_threshold()[:1]
    try:
        gc.set_threshold(THRESHOLD)
        yield
    finally:
        _restore()


def _restore() -> None:
    if _usual and gc.get_threshold()[0] == THRESHOLD:  # Otherwise a callback has chosen its own threshold.
        gc.set_threshold(_usual.pop())


os.register_at_fork(after_in_child=_restore)  # Loading a state may start a loader's workers.
