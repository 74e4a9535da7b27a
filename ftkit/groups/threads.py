"""Provide daemon threads that may call torch and are joined before the process exits.

Before Python 3.14, a daemon thread that returns from torch during interpreter shutdown crashes the process.
Python ends the thread by unwinding its stack, which torch's C++ code does not allow. The process then dies of
SIGABRT, even if the training script succeeded. This module knows nothing about process groups.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections.abc import Callable

_LAST_WAIT_S = 10.0
"""How many seconds to wait at exit for all `TorchThread`s. They normally finish within a second."""

_ends = False


class TorchThread(threading.Thread):
    """A daemon thread that may call torch, and is therefore joined when the process exits.

    If the thread's function waits for a long time outside torch, it should poll `process_ends()`. When that
    returns True, the function should return, so that it does not delay the exit.
    """

    def __init__(self, work: Callable[[], None], name: str) -> None:
        super().__init__(target=work, name=name, daemon=True)


def process_ends() -> bool:
    """Return True if the process is exiting, in which case unused resources need not be freed."""
    return _ends


@atexit.register
def _join() -> None:
    global _ends
    _ends = True
    until = time.monotonic() + _LAST_WAIT_S
    # A thread may start another before it ends, for example to free its process group.
    while (left_s := until - time.monotonic()) > 0 and (
        alive := [one for one in threading.enumerate() if isinstance(one, TorchThread) and one.is_alive()]
    ):
        alive[0].join(left_s)
