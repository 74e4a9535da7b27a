"""Provide daemon threads that may call torch and are joined before the process exits.

Before Python 3.14, a daemon thread that returns from torch during interpreter shutdown crashes the process.
Python ends the thread by unwinding its stack, which torch's C++ code does not allow. The process then dies of
SIGABRT, even if the training script succeeded. gloo's own threads have the same problem, because
they need the GIL to free the tensors of a collective that has ended.
"""

from __future__ import annotations

import atexit
import gc
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress

from ftkit.groups import sockets

_LAST_WAIT_S = 10.0
"""How many seconds to wait at exit for all `TorchThread`s. They normally finish within a second."""

_GLOO_WAIT_S = 2.0
"""How many seconds to wait at exit for gloo's threads, which normally need microseconds of CPU time."""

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
    _end_collections(until)
    with suppress(OSError):  # Only Linux lists the threads.
        _wait_for_gloo()


def _end_collections(until: float) -> None:
    """Wait for a running garbage collection, and let no other thread start one.

    Any daemon thread may run a collection, which may free a process group or a store within torch.
    """
    gc.set_threshold(0)
    while time.monotonic() < until:
        garbage = threading.Event()
        vars(garbage)["cycle"] = garbage
        alive = weakref.ref(garbage)
        del garbage
        gc.collect(0)  # This does nothing while another thread collects.
        if alive() is None:
            return
        time.sleep(0.001)


def _wait_for_gloo() -> None:
    """Let gloo's threads drop their last collectives, also those of the script's own process groups.

    A thread that waits for the GIL looks asleep, so it must not be runnable in several checks in a row.
    """
    until = time.monotonic() + _GLOO_WAIT_S
    num_rests = 0
    while num_rests < 3 and time.monotonic() < until and (states := sockets.gloo_thread_states()):
        num_rests = num_rests + 1 if states == {"S"} else 0
        time.sleep(0.001)
