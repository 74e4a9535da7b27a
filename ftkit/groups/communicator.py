"""Let several threads launch, query and abort one NCCL communicator safely.

NCCL allows only one thread at a time to use a communicator, so every call that can reach NCCL takes one lock.
A query does not wait for a launch. It reports that the collective is still running. torch's older class would
otherwise remember NCCL's answer "in progress", and would never report an error again.

A launch can block, because NCCL connects to a peer when an algorithm or a send first needs that peer. An
abort interrupts such a launch. `NCCL_RUNTIME_CONNECT=0` is no alternative: it does not cover sends, NCCL
reads it once per process, and ranks with different values wait for each other during the initialization.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from typing import Any

import torch
from torch.distributed import Work

from ftkit.groups import libnccl, torch_nccl
from ftkit.groups.exclusion import Exclusion
from ftkit.groups.threads import TorchThread, process_ends

logger = logging.getLogger(__name__)

_TURN_S = 0.1
"""The seconds that a query or an abort waits for another thread's call, which normally takes microseconds."""

_HANGS_S = 60.0
"""The seconds that NCCL may take to abort a communicator.

If the abort takes longer, the GPU is considered unusable and the process exits.
"""

_ABORTED = "the NCCL communicator was aborted"


class Communicator:
    """One torch NCCL process group, whose initialization has ended or has failed."""

    def __init__(self, backend: Any, device: torch.device, exclusion: Exclusion) -> None:
        self.backend = backend
        self._exclusion = exclusion
        self.running: set[object] = set()
        """A token for each operation that is being launched, or is not known to have succeeded."""
        self.handle: int | None = None
        """NCCL's own handle. Without it, launches cannot be interrupted, and network errors may go unseen."""
        self._gpu = device.index if device.type == "cuda" else -1
        self._calling = threading.Lock()
        self._beginning = threading.Lock()
        self.launching_since: float | None = None
        """When the launch that is under way began (monotonic clock), or None if there is no such launch."""
        self.abort_begun = False
        self.abort_over = threading.Event()

    def launch(self, start: Callable[[Any], Work]) -> Work:
        """Call `start` with torch's process group. Raise RuntimeError if the launch fails or is aborted."""
        token = object()
        with self._exclusion.launch(self), self._calling:
            self.running.add(token)  # An abort either sees the token or is seen by the next line.
            if self.abort_begun:
                self.running.remove(token)
                raise RuntimeError(_ABORTED)
            self.launching_since = time.monotonic()
            try:
                return NcclWork(start(self.backend), self, token)
            finally:
                self.launching_since = None

    def has_succeeded(self, work: Work) -> bool:
        """Return True if torch's `work` has ended on the device, and raise RuntimeError if it has failed.

        Return False while a launch or an abort is under way.
        """
        if self.abort_over.is_set():
            raise RuntimeError(_ABORTED)  # NCCL's abort has waited for the kernels.
        if self.launching_since is not None or not self._calling.acquire(timeout=_TURN_S):
            return False
        try:
            if self.abort_begun:
                return False
            with torch.cuda.device(self._gpu):  # Another thread would otherwise create a context on GPU 0.
                self._check_health()  # The older class would log the error with a C++ stack trace.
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
            work.wait()
        except RuntimeError:
            self.handle = None  # torch has aborted and freed the communicator.
            raise

    def begin_abort(self) -> None:
        """Start the abort, unless it has already been started.

        NCCL's abort may take seconds or hang, so it runs on a separate thread. That thread first waits until
        no other communicator of the GPU is being called; see `Exclusion`.
        """
        with self._beginning:
            if self.abort_begun:
                return
            self.abort_begun = True
            self._exclusion.request_abort(self)
        TorchThread(self._abort_in_turn, "ftkit-nccl-abort").start()

    def _abort_in_turn(self) -> None:
        with self._exclusion.abort(self, is_idle=lambda: not self.running):
            threading.Thread(target=self._end_process, name="ftkit-nccl-last-resort", daemon=True).start()
            self._abort()

    def _end_process(self) -> None:
        """Exit the process if the abort hangs, so that the launcher can restart this replica."""
        if self.abort_over.wait(_HANGS_S) or process_ends():
            return
        logger.critical(
            "NCCL has not aborted a communicator within %g s, so the GPU is unusable and this process is "
            "exiting; check for GPU errors (dmesg, nvidia-smi) and network errors (NCCL_DEBUG=INFO)",
            _HANGS_S,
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
        """Wait for the call that is under way, and return True if it is a launch that does not return."""
        while not self._calling.acquire(timeout=_TURN_S):
            if self.launching_since is not None:
                return True
        self._calling.release()  # All later calls see `abort_begun`.
        return False


class NcclWork(Work):
    """torch's Work for an NCCL operation, with queries that any thread may make at any moment."""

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
            self._error, self._has_ended = str(error), True
        return self._has_ended

    def wait(self, timeout: object = None) -> bool:
        """Raise RuntimeError if the operation has failed. Call this only after the operation has ended."""
        assert self._has_ended, "`StreamWork` waits by polling"
        if self._error is not None:
            raise RuntimeError(self._error)
        return True

    def synchronize(self) -> None:
        """Make the current stream, not the CPU, wait for the operation."""
        self._inner.synchronize()

    def get_future(self) -> torch.futures.Future[Any]:
        """Return torch's future."""
        return self._inner.get_future()

    def result(self) -> list[torch.Tensor]:
        """Return the output tensors."""
        return self._inner.result()
