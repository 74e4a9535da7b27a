"""Wait for point-to-point messages on a gloo process group in a way that can be interrupted.

gloo differs from a socket in three ways that matter for a state transfer:

* Its `abort` does nothing, and it does not wake the thread that waits for a partly sent or received message,
  even if the connection closes. A helper thread therefore does the waiting, and is left behind on a failure.
* A wait that times out closes all connections of the group, so the caller cannot poll with short waits.
* For the same reason, a wait with a tiny timeout is a real abort: nothing reads or writes the memory of a
  pending message afterwards.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from datetime import timedelta
from typing import Final

import torch
from torch.distributed import Work

from transport.nccl import WATCH_S

_MOMENT: Final = timedelta(milliseconds=1)
EXIT_S: Final = 5.0
"""How many seconds the interpreter may need to exit."""
_due: dict[threading.Thread, float] = {}
"""The helper threads that are running, each with the time at which its wait ends at the latest."""


class GlooMessage:
    """One send or receive of host memory, which begins when this object is created."""

    def __init__(
        self,
        begin: Callable[[list[torch.Tensor], int, int], Work],
        is_aborted: Callable[[], bool],
        is_peer_gone: Callable[[], bool],
        pieces: list[torch.Tensor],
        peer: int,
        tag: int,
    ) -> None:
        self._work = begin(pieces, peer, tag)
        self._peer = peer
        self._is_aborted = is_aborted
        self._is_peer_gone = is_peer_gone

    def wait(self, timeout: timedelta, /) -> bool:
        """Wait until the message is complete. After an abort, wait until it no longer uses its memory.

        Raises:
            ConnectionError: the group is aborted during the wait, or the peer has given up the transfer.
        """
        if self._is_aborted():
            # Only torch's own operation is known to end with its timeout. A wrapper ends with its abort.
            return self._work.wait(_MOMENT if type(self._work) is Work else timeout)
        result: Future[bool] = Future()
        thread = threading.Thread(
            target=self._wait, args=(timeout, result), name="transport-gloo", daemon=True
        )
        thread.start()
        thread.join(WATCH_S)
        while thread.is_alive():
            if self._is_aborted():
                raise ConnectionError("the process group was aborted")
            if self._is_peer_gone():
                raise ConnectionError(f"rank {self._peer} has exited or has abandoned the state transfer")
            thread.join(WATCH_S)
        return result.result()

    def _wait(self, timeout: timedelta, result: Future[bool]) -> None:
        _due[threading.current_thread()] = time.monotonic() + timeout.total_seconds()
        try:
            result.set_result(self._work.wait(timeout))
        except Exception as error:  # backends raise different exception types
            result.set_exception(error)
        finally:
            del _due[threading.current_thread()]


@atexit.register
def _let_due_threads_end() -> None:
    """Wait for the helper threads that would wake during the exit, because torch would crash the process."""
    for thread, due in _due.copy().items():
        if due < time.monotonic() + EXIT_S:
            thread.join(EXIT_S + 1.0)
