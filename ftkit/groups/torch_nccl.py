"""What torch does not document of its NCCL groups, but ftkit leans on: it is used here and nowhere else (H7).

torch has two classes for NCCL. `ProcessGroupNCCL2` stands behind the name "nccl" from 2.15 on, and is taken
there; in 2.16 the older one is gone. Of both this is true:

* `work.wait(timeout)` stops the CPU, counts from the launch, and ends the communicator when the time is over.
  So nothing here hands a collective a timeout.
* `work.is_completed()` asks the device. It says yes for a collective that was aborted, too.
* A watchdog thread ends the process when a collective fails or takes too long, unless it is told otherwise.
* A communicator that is being formed cannot be aborted: the older class waits for it, the newer does nothing.

That is why the newer one's `reconfigure` is not used: it forms a new communicator as well, and one that waits
for a dead member would hold up the next quorum. A new group for each quorum can be left behind.

`tests/groups/test_torch_nccl.py` names what a release of torch has changed.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import Work

NO_WATCHDOG = "TORCH_NCCL_BLOCKING_WAIT"
"""torch starts no watchdog for a group that is made while this is 1; its `wait()` stops the CPU then."""

ON_ERROR = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
"""The watchdog of a group that is made while this is 0 only takes note of an error."""

PATIENCE = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
"""Seconds for which the older class waits for a communicator to form; it is read once in each process."""

STORE_TAKES_LISTENER: dict[str, Any] = {} if torch.__version__ >= "2.16" else {"use_libuv": False}
"""Options for a TCPStore that is given its socket: 2.7 needs the older server, 2.16 warns of it."""

_NEVER = timedelta(days=365)
_making = threading.Lock()


def _newer_class() -> Any:
    return getattr(dist, "ProcessGroupNCCL2", None) if torch.__version__ >= "2.15" else None


def limit_waits(seconds: float) -> None:
    """Have the older class give up a communicator that does not form; its own limit is half an hour."""
    if _newer_class() is None:
        os.environ.setdefault(PATIENCE, str(math.ceil(seconds)))


def make_backend(store: Any, rank: int, size: int, device: torch.device, within_s: float) -> Any:
    """Make a group that never ends the process; its first collective forms the communicator."""
    newer = _newer_class()
    nccl: Any = newer or dist.ProcessGroupNCCL
    options = nccl.Options()
    options.config.blocking = 0  # else no limit holds while it is being formed
    if newer is None:
        options._timeout = _NEVER
        with _environment({NO_WATCHDOG: "1"}):
            return nccl(store, rank, size, options)
    options._timeout, options.lazy_init = timedelta(seconds=within_s), True
    with _environment({NO_WATCHDOG: "0", ON_ERROR: "0"}):  # only its watchdog hears of the network's errors
        return nccl(store, rank, size, options, device)  # which it would guess from the rank


def formed(backend: Any) -> None:
    """Lift the limit that was meant for forming the communicator."""
    if _newer_class() is not None:
        backend.set_timeout(_NEVER)


@contextmanager
def _environment(values: dict[str, str]) -> Iterator[None]:
    """Set variables for one group only: those of the script keep their watchdog."""
    with _making:  # two at once would leave a variable as the other has set it
        before = {name: os.environ[name] for name in values if name in os.environ}
        os.environ.update(values)
        try:
            yield
        finally:
            os.environ.update(before)
            for name in values.keys() - before.keys():
                os.environ.pop(name)


def order_stream(work: Work) -> None:
    """Make the current stream wait for a collective, and not the CPU; may raise like `last_word`."""
    if _newer_class() is None:
        work.synchronize()
    else:
        work.wait()


def last_word(work: Work) -> None:
    """Raise RuntimeError if a collective that is completed has failed; one that was aborted may look well."""
    work.wait()
