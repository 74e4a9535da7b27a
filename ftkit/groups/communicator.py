"""Let several threads launch, query and abort one NCCL communicator safely.

NCCL allows only one thread at a time to use a communicator, so all calls to NCCL share one lock.

While one thread launches a collective, a query from another thread does not call NCCL. It just reports that
the queried collective is still running. The reason is that NCCL would answer "in progress" during a launch.
torch's `ProcessGroupNCCL` caches that answer, and would then never report an error again.

A launch can block, because NCCL connects to a peer only when a collective or a send first needs it. An abort
interrupts such a launch.

`NCCL_RUNTIME_CONNECT=0` would make NCCL connect earlier, but ftkit does not set it. That setting does not
cover sends, and NCCL reads it only once per process. If ranks have different values for it, they hang while
they create a communicator.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from torch.distributed import Work

from ftkit.groups import libnccl, torch_nccl
from ftkit.groups.exclusion import Exclusion
from ftkit.groups.threads import TorchThread, process_ends

logger = logging.getLogger(__name__)

_TURN_S = 0.1
"""How many seconds to wait for another thread's NCCL call, which normally takes microseconds."""

_LINGERS_S = 5.0
"""The seconds after which an abort no longer holds up the process, once the GPU is idle.

Without cuMem host memory, as in a default Docker container, NCCL's abort stops the kernels and then waits
until each connected rank of this host has aborted or died. A frozen or slow rank does neither.
"""

_HANGS_S = 60.0
"""The least time that the kernels get to end after an abort, in seconds. The process then exits."""

_ABORTED = "the NCCL communicator was aborted"
_LINGERS = (
    "NCCL has stopped an aborted communicator's kernels, but has not freed it, probably because a rank on "
    "this host is frozen or slow; this process continues meanwhile (docs/gpus.md#containers)"
)


class Communicator:
    """A thread-safe wrapper around one torch NCCL process group, for use after its ranks have connected."""

    def __init__(
        self, backend: Any, device: torch.device, exclusion: Exclusion, timeout_s: float = 0
    ) -> None:
        """Wrap `backend`. An abort may wait for the script's own kernels for `timeout_s`."""
        self.backend = backend
        self.device = device
        self._hangs_s = max(_HANGS_S, timeout_s)
        self._exclusion = exclusion
        self.running: set[object] = set()
        """A marker object for each NCCL operation that has begun to launch and has not yet succeeded."""
        self.handle: int | None = None
        """The address of NCCL's `ncclComm_t`, or None if ftkit cannot call NCCL directly.

        ftkit needs the address to interrupt a blocked launch and to poll for network errors.
        """
        self._gpu = device.index if device.type == "cuda" else -1
        self._calling = threading.Lock()
        self._beginning = threading.Lock()
        self.freeing = threading.Lock()
        """Held during a work's `wait` or `synchronize`, which free its tensors under a mutex of torch's.

        Freeing a tensor needs the GIL, and `synchronize` waits for that mutex without releasing the GIL. Two
        such calls at once would therefore deadlock.
        """
        self.launching_since: float | None = None
        """The monotonic time at which the current launch of an operation began, or None between launches."""
        self.abort_begun = False
        self.abort_over = threading.Event()
        """Set when an abort has ended all kernels. NCCL may still be waiting for other ranks."""

    def launch(self, start: Callable[[Any], Work]) -> Work:
        """Launch an operation by calling `start` with torch's process group.

        Raise RuntimeError if the launch fails or is aborted.
        """
        token = object()
        with self._exclusion.launch(self), self._calling:
            self.running.add(token)  # Add it before the check, so that a concurrent abort is not missed.
            if self.abort_begun:
                self.running.remove(token)
                raise RuntimeError(_ABORTED)
            self.launching_since = time.monotonic()
            try:
                return NcclWork(start(self.backend), self, token)
            finally:
                self.launching_since = None

    def has_succeeded(self, work: Work) -> bool:
        """Return whether torch's `work` has finished on the GPU, and raise RuntimeError if it has failed.

        NCCL cannot be queried while another thread launches an operation or aborts the communicator. The
        result is False during that time.
        """
        if self.abort_over.is_set():
            raise RuntimeError(_ABORTED)  # NCCL's abort has waited for the kernels.
        if self.launching_since is not None or not self._calling.acquire(timeout=_TURN_S):
            return False
        try:
            if self.abort_begun:
                return False
            with torch.cuda.device(self._gpu):  # Another thread would otherwise create a context on GPU 0.
                self._check_health()  # Check first, or `ProcessGroupNCCL` logs a C++ stack trace.
                ended = work.is_completed()
                if ended:
                    self._check_health()  # A kernel may also end because of an error.
                    self._confirm(work)
                return ended
        finally:
            self._calling.release()

    def _check_health(self) -> None:
        if self.handle is not None:
            libnccl.check_health(self.handle)

    def _confirm(self, work: Work) -> None:
        try:
            with self.freeing:
                work.wait()
        except RuntimeError:
            self.handle = None  # torch has aborted and freed the communicator.
            raise

    def begin_abort(self) -> None:
        """Start to abort the communicator. A second call does nothing.

        NCCL's abort may take seconds or hang, so it runs on a separate thread. That thread first waits until
        no other thread is calling another communicator on this GPU; see `Exclusion`.
        """
        with self._beginning:
            if self.abort_begun:
                return
            self.abort_begun = True
            self._exclusion.request_abort(self)
        TorchThread(self._abort_in_turn, "ftkit-nccl-turn").start()

    def _abort_in_turn(self) -> None:
        with self._exclusion.abort(self, is_idle=lambda: not self.running):
            TorchThread(self._abort, "ftkit-nccl-abort").start()
            if not self.abort_over.wait(min(_LINGERS_S, self._hangs_s)) and self._gpu >= 0:
                TorchThread(self._go_on_when_idle, "ftkit-nccl-idle").start()
            if not (self.abort_over.wait(self._hangs_s) or process_ends()):
                self._end_process()

    def _go_on_when_idle(self) -> None:
        """End the wait for an abort as soon as the communicator can no longer launch or run a kernel."""
        with self._calling:
            pass  # An interrupted launch has returned, and all later ones see `abort_begun`.
        with suppress(RuntimeError):
            torch.cuda.synchronize(self._gpu)
            if not self.abort_over.is_set():
                logger.warning(_LINGERS)
                self.abort_over.set()

    def _end_process(self) -> None:
        """Exit the process, so that the launcher can restart this replica."""
        logger.critical(
            "NCCL has not aborted a communicator within %g s, so the GPU is unusable and this process is "
            "exiting; check for GPU errors (dmesg, nvidia-smi) and network errors (NCCL_DEBUG=INFO)",
            self._hangs_s,
        )
        logging.shutdown()
        os._exit(1)

    def _abort(self) -> None:
        try:
            with torch.cuda.device(self._gpu):
                if self._is_launch_blocked() and self.handle is not None:
                    # The launch polls the communicator, so NCCL must not free it before the launch has ended.
                    with libnccl.group():
                        torch_nccl.abort_in_group(self.backend, self.handle)
                        with self._calling:
                            pass
                else:
                    self.backend.abort()
        except RuntimeError as error:
            logger.warning("NCCL reported an error while aborting a communicator: %s", error)
        finally:
            self.backend = None
            self.abort_over.set()

    def _is_launch_blocked(self) -> bool:
        """Return True if another thread is stuck while launching an NCCL operation.

        If that thread is in a different kind of NCCL call, this method waits until the call has returned.

        A launch whose thread gets no CPU for `_TURN_S` looks stuck too, because torch launches and polls in
        one call. The abort then overlaps with that launch, which breaks the emulator's rule "abort".
        """
        while not self._calling.acquire(timeout=_TURN_S):
            if self.launching_since is not None:
                return True
        self._calling.release()  # All later calls see `abort_begun`.
        return False


class NcclWork(Work):
    """A wrapper around torch's Work for an NCCL operation, which any thread can query safely."""

    def __init__(self, inner: Work, communicator: Communicator, token: object) -> None:
        super().__init__()
        self._token = token
        self._inner = inner
        self._communicator = communicator
        self._backend = communicator.backend  # torch's work points to the backend but does not keep it alive.
        self._has_ended = False
        self._error: str | None = None

    def is_completed(self) -> bool:
        """Return True if the operation has succeeded on the device or has failed."""
        try:
            if not self._has_ended and self._communicator.has_succeeded(self._inner):
                self._has_ended = True
                self._communicator.running.discard(self._token)
        except RuntimeError as error:
            self._error = str(error)
            self._has_ended = True
        return self._has_ended

    def wait(self, timeout: object = None) -> bool:
        """Raise RuntimeError if the operation has failed. Call this only after the operation has ended."""
        assert self._has_ended, "`StreamWork` waits by polling"
        if self._error is not None:
            raise RuntimeError(self._error)
        return True

    def synchronize(self) -> None:
        """Make the current stream, not the CPU, wait for the operation."""
        with self._communicator.freeing:
            self._inner.synchronize()

    def result(self) -> list[torch.Tensor]:
        """Return the output tensors."""
        return self._inner.result()


class NcclBatch(Work):
    """torch's Work for a batch of sends and receives. In torch 2.11, its `result` crashes the process."""

    def __init__(self, inner: Work) -> None:
        super().__init__()
        self._inner = inner

    def is_completed(self) -> bool:
        """Return whether the batch has ended on the device."""
        return self._inner.is_completed()

    def wait(self, timeout: object = None) -> bool:
        """Make the current stream wait for the batch, and raise RuntimeError if it has failed."""
        return self._inner.wait()

    def synchronize(self) -> None:
        """Make the current stream wait for the batch."""
        self._inner.synchronize()

    def result(self) -> list[torch.Tensor]:
        """Return no tensors, because the caller has those that it has passed."""
        return []
