"""Call the emulated NCCL without torch, so that the emulator's own tests control each call.

A test runs its case in a separate emulated run. One process plays both ranks there, each on its own device.
"""

from __future__ import annotations

import ctypes
import os
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from ctypes import byref, c_float, c_int, c_size_t, c_uint, c_void_p
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
SUCCESS, INTERNAL_ERROR, INVALID_ARGUMENT, INVALID_USAGE, REMOTE_ERROR, IN_PROGRESS = 0, 3, 4, 5, 6, 7
SMALL, LARGE = 1, 2**15
"""Numbers of floats for which the emulator selects different algorithms."""

_FLOAT, _SUM = 7, 0
library = ctypes.CDLL(None)
_buffers: list[object] = []  # A kernel may still use a buffer after its case has returned.


def emulate(*command: str | Path, gpus: int = 2, **settings: str) -> subprocess.CompletedProcess[str]:
    """Run Python with these arguments in an emulated run of its own, with only these NCCL settings."""
    env = {
        name: value for name, value in os.environ.items() if not re.match("(EMULATED_)?NCCL_|INIT_MS", name)
    }
    whole = [sys.executable, HERE / "run.py", "--gpus", str(gpus), sys.executable, *command]
    with subprocess.Popen(
        whole,
        env=env | settings,
        cwd=HERE.parents[1],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
        text=True,
    ) as process:
        try:
            out, errors = process.communicate(timeout=110)
        finally:
            with suppress(ProcessLookupError):  # A failed case may leave ranks that wait for a peer.
                os.killpg(process.pid, signal.SIGKILL)
    return subprocess.CompletedProcess(whole, process.returncode, out, errors)


def broken_rules(case: Callable[..., None], *arguments: object, gpus: int = 2, **settings: str) -> set[str]:
    """Run a case, check that it reaches its end, and return the rules for which run.py failed."""
    call = f"from {case.__module__} import {case.__name__} as case; case(*{arguments!r})"
    run = emulate("-c", f"{call}; print('ended', flush=True); import os; os._exit(0)", gpus=gpus, **settings)
    assert "ended" in run.stdout, run.stderr
    rules = set(re.findall(r"The rule '(.+?)'", run.stderr.partition("FAILED")[2]))
    assert run.returncode == bool(rules), f"exit code {run.returncode}: {run.stderr}"
    return rules


class _Id(ctypes.Structure):
    _fields_ = (("name", ctypes.c_char * 128),)


class _Config(ctypes.Structure):
    _fields_ = (("size", c_size_t), ("magic", c_uint), ("version", c_uint), ("blocking", c_int))


def new_id() -> _Id:
    library.ncclGetUniqueId(byref(unique := _Id()))
    return unique


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.002)


def stays(condition: Callable[[], object]) -> bool:
    """Return whether a condition still holds after much more time than an emulated call needs."""
    time.sleep(0.3)
    return bool(condition())


def on_a_thread(work: Callable[[], Any]) -> Future[Any]:
    result: Future[Any] = Future()
    threading.Thread(target=lambda: result.set_result(work()), daemon=True).start()
    return result


@contextmanager
def group() -> Iterator[None]:
    library.ncclGroupStart()
    yield
    assert library.ncclGroupEnd() in (SUCCESS, IN_PROGRESS)


class Rank:
    """One of the two ranks of a communicator, with a stream and a buffer that starts with `rank + 1`."""

    def __init__(self, unique: _Id, rank: int, *, blocking: bool = False) -> None:
        self.rank, self.handle, self._stream = rank, c_void_p(), c_void_p()
        self.buffer = (c_float * 2**18)(rank + 1)
        _buffers.append(self.buffer)
        library.cudaSetDevice(rank)
        library.cudaStreamCreateWithPriority(byref(self._stream), 0, 0)
        config = _Config(blocking=blocking)
        self.first_result = library.ncclCommInitRankConfig(byref(self.handle), 2, unique, rank, byref(config))

    def state(self) -> int:
        library.ncclCommGetAsyncError(self.handle, byref(state := c_int()))
        return state.value

    def settle(self) -> int:
        """Wait until the call in progress has ended, and return its result."""
        until(lambda: self.state() != IN_PROGRESS)
        return self.state()

    def is_idle(self) -> bool:
        return library.cudaStreamQuery(self._stream) == SUCCESS

    def allreduce(self, count: int = SMALL) -> int:
        data = self.buffer
        return library.ncclAllReduce(data, data, c_size_t(count), _FLOAT, _SUM, self.handle, self._stream)

    def send(self, count: int = SMALL) -> int:
        return library.ncclSend(
            self.buffer, c_size_t(count), _FLOAT, 1 - self.rank, self.handle, self._stream
        )

    def receive(self, count: int = SMALL) -> int:
        return library.ncclRecv(
            self.buffer, c_size_t(count), _FLOAT, 1 - self.rank, self.handle, self._stream
        )

    def abort(self) -> int:
        return library.ncclCommAbort(self.handle)


def finish(*ranks: Rank) -> None:
    """Wait until the calls and kernels of these ranks have succeeded."""
    assert [rank.settle() for rank in ranks] == [SUCCESS] * len(ranks)
    until(lambda: all(rank.is_idle() for rank in ranks))


def blocking_communicator() -> tuple[Rank, Rank]:
    """Return both ranks of a communicator that has connected for SMALL. Only rank 0 is blocking."""
    unique = new_id()
    first, b = on_a_thread(lambda: Rank(unique, 0, blocking=True)), Rank(unique, 1)
    finish(a := first.result(), b)
    b.allreduce()
    a.allreduce()
    finish(a, b)
    return a, b


def communicator(*, warm: bool = True) -> tuple[Rank, Rank]:
    """Return both ranks of a non-blocking communicator. A warm one has connected for SMALL, and holds 3."""
    unique = new_id()
    a, b = Rank(unique, 0), Rank(unique, 1)
    finish(a, b)
    if warm:
        a.allreduce()
        b.allreduce()
        finish(a, b)
    return a, b
