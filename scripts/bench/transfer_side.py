"""The sender or the receiver of `bench transfer`, each of which runs in its own process.

The `transfer` module schedules the transfers and computes the results.
"""

from __future__ import annotations

import ctypes
import functools
import gc
import time
from contextlib import ExitStack
from multiprocessing.managers import BaseManager
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import xxhash

from scripts.bench.figures import exit_with_parent, memory
from scripts.bench.transfer_ways import WAYS, Way, memories

NUM_TENSORS: Final = 64


class Spent(NamedTuple):
    """The wall-clock time, CPU time and memory that an operation used."""

    seconds: float
    cpu_s: float
    extra_bytes: int | None
    """The peak memory usage minus the usage at the start, in bytes.

    The value is None if the system does not allow this measurement.
    """

    @property
    def extra_mib(self) -> float | None:
        """The same in MiB."""
        return None if self.extra_bytes is None else round(self.extra_bytes / 2**20, 1)


class Stopwatch:
    """A meter of wall-clock time, CPU time and peak memory since its construction."""

    def __init__(self) -> None:
        try:
            Path("/proc/self/clear_refs").write_text("5")
            self._before: int | None = memory("VmRSS")
        except OSError:
            self._before = None  # Resetting the peak is not permitted on this system.
        self._cpu = time.process_time()
        self._started = time.perf_counter()

    def read(self) -> Spent:
        """Return the resources used since construction."""
        seconds = time.perf_counter() - self._started
        cpu_s = time.process_time() - self._cpu
        extra = None if self._before is None else max(0, memory("VmHWM") - self._before)
        return Spent(seconds, cpu_s, extra)


@functools.cache
def way(name: str) -> Way:
    """Return the (offer, fetch) functions of the transfer method `name`.

    The result is cached, so that repeated transfers use the same transport.
    """
    return WAYS[name]()


class Holder:
    """The tensors of the benchmark's sender or receiver, with methods to serve or download them."""

    def __init__(self, size: int, *, source: bool) -> None:
        torch.set_num_threads(1)
        block = torch.rand(size // NUM_TENSORS // 4, generator=torch.Generator().manual_seed(0))
        self._state = {f"layers.{i}.weight": block + i if source else block * 0 for i in range(NUM_TENSORS)}
        self._offered = ExitStack()
        self._watch = Stopwatch()

    def digest(self) -> str:
        """Return the checksum of all tensors."""
        hasher = xxhash.xxh3_128()
        for view in memories(self._state):
            hasher.update(view)
        return hasher.hexdigest()

    def open(self, method: str, version: str) -> tuple[str, Spent]:
        """Start serving the tensors. Return the address to fetch from, and the time and memory used."""
        offer, _ = way(method)
        self._watch = Stopwatch()
        return self._offered.enter_context(offer(self._state, version)), self._watch.read()

    def close(self) -> Spent:
        """Stop serving the tensors, and return the time and memory used since `open`."""
        self._offered.close()
        return self._watch.read()

    def receive(self, method: str, version: str, address: str) -> Spent:
        """Receive the state, and return the time and memory that the transfer used."""
        _, fetch = way(method)
        for tensor in self._state.values():
            tensor.zero_()
        # A real joining replica receives only once, so it has no free memory left over from earlier
        # transfers.
        gc.collect()
        trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # Only glibc is known to have this function.
        if trim is not None:
            trim(0)
        watch = Stopwatch()
        fetch(address, self._state, version)
        return watch.read()


class Side(BaseManager):
    """The process that runs either the sender or the receiver of the benchmark.

    This is a `multiprocessing` manager. The benchmark calls methods in the process through proxy objects.
    """

    hold: Any
    """A method that creates a `Holder` of tensors in the child process, and returns a proxy for it."""

    def start(self, initializer: Any = None, initargs: Any = ()) -> None:
        """Start the process."""
        super().start(initializer or exit_with_parent, initargs)


Side.register("hold", Holder)
