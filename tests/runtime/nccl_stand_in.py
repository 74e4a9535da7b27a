"""A fake NCCL for hosts without a GPU, which reproduces the timing and pitfalls of NCCL over gloo.

It follows the source of ProcessGroupNCCL.cpp in torch 2.13:

* A launch returns at once. The device runs kernels in order, and the test decides when each finishes.
* `wait()` and `synchronize()` block the current stream, not the CPU. A future is complete from the start.
* `wait(timeout)` does block the CPU, counts from the launch, and aborts the communicator on timeout.
  So does `wait()`, with the group's timeout, in a group created under TORCH_NCCL_BLOCKING_WAIT=1.
* The death of a peer is not reported: the kernel keeps waiting until the communicator is aborted.
* An aborted kernel finishes and `is_completed()` returns True, but its tensors hold arbitrary values.
* An aborted communicator stays aborted.
* A watchdog thread terminates the process when a collective fails, unless TORCH_NCCL_BLOCKING_WAIT=1.

Host memory represents device memory, so code that reads a result too early gets wrong values.
"""

from __future__ import annotations

import ctypes
import os
import queue
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed import Work

from ftkit.groups import torch_nccl

REDUCTIONS = ("allreduce", "reduce_scatter", "_reduce_scatter_base")
OTHERS = ("allgather", "_allgather_base", "broadcast", "alltoall_base", "barrier", "send", "recv")
OPERATIONS = (*REDUCTIONS, *OTHERS)


def getenv(name: str) -> str | None:
    """Read a variable as torch's C++ code does. `os.environ` is a copy that only Python updates."""
    libc = ctypes.CDLL(None)
    libc.getenv.restype = ctypes.c_char_p
    value = libc.getenv(name.encode())
    return None if value is None else value.decode()


class Device:
    """A fake GPU whose kernels finish after `kernel_s`, or when the test calls `finish`."""

    def __init__(self) -> None:
        self.kernel_s: float | None = None
        self._finished = threading.Semaphore(0)

    def finish(self, kernels: int = 1) -> None:
        self._finished.release(kernels)

    def run(self, aborted: threading.Event) -> bool:
        """Run one kernel, and return False if it was aborted."""
        if self.kernel_s is not None:
            return not aborted.wait(self.kernel_s)
        while not self._finished.acquire(timeout=0.001):
            if aborted.is_set():
                return False
        if aborted.is_set():  # The test meant to finish a kernel of a later communicator.
            self.finish()
        return not aborted.is_set()


device = Device()


class NcclWork(Work):
    """A collective in the device's queue."""

    def __init__(self, group: ProcessGroupNCCL, name: str, arguments: tuple[Any, ...]) -> None:
        super().__init__()
        self.group, self.name, self.arguments = group, name, arguments
        self.launched = time.monotonic()
        self.ended = threading.Event()
        self.error = ""

    def is_completed(self) -> bool:
        return bool(self.error) or self.ended.is_set()

    def synchronize(self) -> None:
        """Do nothing, because the real method does not block the CPU."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        if timeout is not None or self.group.waits_on_cpu:
            limit = self.group.timeout if timeout is None else timeout
            while not self.is_completed():
                if time.monotonic() - self.launched >= limit.total_seconds():
                    self.error = "Watchdog caught collective operation timeout"
                time.sleep(0.001)
        if self.error:
            self.group.abort()
            raise dist.DistBackendError(self.error)
        return True

    def get_future(self) -> torch.futures.Future[Any]:
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(self.arguments[0])
        return future

    def result(self) -> Any:
        return self.arguments[0]


def staged(value: Any, pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> Any:
    """Copy the tensors in an argument, and record each original with its copy."""
    if isinstance(value, torch.Tensor):
        pairs.append((value, value.clone()))
        return pairs[-1][1]
    return [staged(v, pairs) for v in value] if isinstance(value, list) else value


class ProcessGroupNCCL:
    """A replacement for the class that torch provides when it is built with NCCL."""

    class Options:
        def __init__(self) -> None:
            self._timeout = timedelta(minutes=10)
            self.config = SimpleNamespace(blocking=1)

    def __init__(self, store: Any, rank: int, size: int, options: Options) -> None:
        self._meet = lambda: dist.ProcessGroupGloo(store, rank, size, timeout=timedelta(seconds=30))
        self._gloo: Any = None
        self.timeout = options._timeout
        self.waits_on_cpu = getenv("TORCH_NCCL_BLOCKING_WAIT") == "1"
        self.has_watchdog = not self.waits_on_cpu
        self._aborted = threading.Event()
        self._stream: queue.Queue[NcclWork] = queue.Queue()
        threading.Thread(target=self._run, name="device", daemon=True).start()

    def __getattr__(self, name: str) -> Callable[..., NcclWork]:
        if name not in OPERATIONS:
            raise AttributeError(name)

        def launch(*arguments: Any) -> NcclWork:
            if self._aborted.is_set():
                raise dist.DistBackendError("NCCL communicator was aborted")
            work = NcclWork(self, name, arguments)
            self._stream.put(work)
            return work

        return launch

    def eager_connect_single_device(self, device: torch.device) -> None:
        """Begin to form the communicator."""

    def abort(self) -> None:
        self._aborted.set()

    def break_down(self, work: NcclWork, error: str) -> None:
        """Fail a collective as a network error would."""
        work.error = error
        if self.has_watchdog:
            os.abort()

    def _run(self) -> None:
        while True:
            work = self._stream.get()
            pairs: list[tuple[torch.Tensor, torch.Tensor]] = []
            if not self._aborted.is_set() and self._reduce(work, pairs):
                for tensor, copy in pairs:
                    tensor.data.copy_(copy)
            else:
                staged(list(work.arguments), pairs)
                for tensor, _ in pairs:
                    tensor.data.fill_(77)
            work.ended.set()

    def _reduce(self, work: NcclWork, pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> bool:
        if not device.run(self._aborted):
            return False
        with suppress(RuntimeError):  # gloo reports a dead peer, but NCCL does not
            if self._gloo is None:
                self._gloo = self._meet()
            inner = getattr(self._gloo, work.name)(*staged(list(work.arguments), pairs))
            while not inner.is_completed():
                if self._aborted.wait(0.001):
                    return False
            inner.wait()
            return True
        self._aborted.wait()
        return False


@contextmanager
def a_gpu() -> Iterator[None]:
    """Make torch report that a GPU is available."""
    with mock.patch.object(torch.cuda, "is_available", return_value=True):
        yield


def install(put: Callable[[Any, str, Any], None] = setattr) -> None:
    """Replace torch's NCCL with this fake."""
    put(dist, "ProcessGroupNCCL", ProcessGroupNCCL)
    put(torch_nccl, "OLDEST", "0")
    put(dist, "ProcessGroupNCCL2", None)
    put(dist, "is_nccl_available", lambda: True)
    put(torch.cuda, "set_device", lambda _: None)
    put(torch.cuda, "current_device", lambda: 0)
    put(torch.cuda, "get_device_properties", lambda _: mock.Mock(uuid=f"GPU of process {os.getpid()}"))
