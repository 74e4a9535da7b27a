"""Isolate the undocumented behavior of torch's NCCL groups that ftkit relies on (H7).

torch has two classes for NCCL. From 2.15 on, the name "nccl" refers to `ProcessGroupNCCL2`, which ftkit then
uses; 2.16 removes the older class. The following holds for both classes:

* `work.wait(timeout)` blocks the CPU, counts from the launch, and destroys the communicator on timeout. This
  package therefore never passes a timeout to a collective.
* `work.is_completed()` queries the device. It also returns True for a collective that was aborted.
* By default, a watchdog thread terminates the process when a collective fails or times out.
* A communicator that is being formed cannot be aborted: the older class waits, and the newer does nothing.

For that reason the newer class's `reconfigure` is not used. It also forms a new communicator, which would
block the next quorum while it waits for a dead member. A separate group for each quorum can be abandoned.

`tests/groups/test_torch_nccl.py` reports which of these assumptions a torch release has changed.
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
"""The name of the environment variable that turns off torch's NCCL watchdog thread.

The value 1 turns the watchdog off. It also makes `wait()` block the CPU.
"""

ON_ERROR = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
"""The name of the environment variable that controls how torch's NCCL watchdog reacts to an error.

With the value 0, the watchdog records the error and does not end the process.
"""

PATIENCE = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
"""The environment variable that sets how many seconds `ProcessGroupNCCL` waits for a communicator.

torch reads the variable only once per process.
"""

STORE_TAKES_LISTENER: dict[str, Any] = {} if torch.__version__ >= "2.16" else {"use_libuv": False}
"""The extra arguments for creating a TCPStore on an existing listening socket.

torch 2.7 needs `use_libuv=False` for that, whereas torch 2.16 warns about this argument.
"""

_NEVER = timedelta(days=365)
_making = threading.Lock()


def _newer_class() -> Any:
    return getattr(dist, "ProcessGroupNCCL2", None) if torch.__version__ >= "2.15" else None


def limit_waits(seconds: float) -> None:
    """Limit how long torch's `ProcessGroupNCCL` waits for a communicator to form (by default, 30 minutes)."""
    if _newer_class() is None:
        os.environ.setdefault(PATIENCE, str(math.ceil(seconds)))


def make_backend(store: Any, rank: int, size: int, device: torch.device, within_s: float) -> Any:
    """Create a torch NCCL process group that does not end the process when a collective fails.

    The ranks are not connected yet. NCCL connects them during the first collective.
    """
    newer = _newer_class()
    nccl: Any = newer or dist.ProcessGroupNCCL
    options = nccl.Options()
    options.config.blocking = 0  # In blocking mode, no timeout applies while the communicator forms.
    if newer is None:
        options._timeout = _NEVER
        with _environment({NO_WATCHDOG: "1"}):
            return nccl(store, rank, size, options)
    options._timeout, options.lazy_init = timedelta(seconds=within_s), True
    # Keep the watchdog, because only the watchdog detects network errors.
    with _environment({NO_WATCHDOG: "0", ON_ERROR: "0"}):
        # torch would otherwise guess the device from the rank.
        return nccl(store, rank, size, options, device)


def formed(backend: Any) -> None:
    """Remove the timeout that applied while the communicator was forming."""
    if _newer_class() is not None:
        backend.set_timeout(_NEVER)


@contextmanager
def _environment(values: dict[str, str]) -> Iterator[None]:
    """Set environment variables only temporarily, so that the user's own NCCL groups are not affected."""
    with _making:  # Two concurrent calls would restore each other's temporary values.
        before = {name: os.environ[name] for name in values if name in os.environ}
        os.environ.update(values)
        try:
            yield
        finally:
            os.environ.update(before)
            for name in values.keys() - before.keys():
                os.environ.pop(name)


def order_stream(work: Work) -> None:
    """Make the current stream, not the CPU, wait for a collective; raise RuntimeError if it has failed."""
    if _newer_class() is None:
        work.synchronize()
    else:
        work.wait()


def last_word(work: Work) -> None:
    """Check the outcome of a collective that has completed, and raise RuntimeError if it failed.

    torch may report an aborted collective as successful, so the caller must check for an abort separately.
    """
    work.wait()
