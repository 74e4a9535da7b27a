"""Provide process groups over NCCL (CUDA tensors), with a new communicator for each quorum.

Waiting for a collective blocks the current stream, not the CPU. Only a wait with a timeout confirms that the
collective succeeded on the device, so the commit vote waits with a timeout.

torch's own watchdog terminates the process when a collective fails or times out. Here, a thread per
communicator aborts the communicator instead, and the process is terminated only if the abort hangs.

The module is tested with torch's classes on an emulated device (`tests/emulator`), and not yet on a GPU.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist
from torch._C._distributed_c10d import HashStore, TCPStore
from torch.distributed import Work

from ftkit.errors import ConfigError, GroupError
from ftkit.groups import torch_nccl
from ftkit.groups.base import ProcessGroup
from ftkit.groups.rendezvous import Attempt
from ftkit.groups.session import Session
from ftkit.groups.store import join_address, split_address
from ftkit.groups.threads import TorchThread, process_ends
from ftkit.groups.work import FailedWork, StreamWork

logger = logging.getLogger(__name__)

_LOOK_S = 0.1
"""The seconds between two checks of a session's pending collectives."""

_LAUNCH_S = 0.5
"""The maximum seconds that an abort waits while another thread is launching a collective.

torch may crash if an abort overlaps a launch. A launch normally takes microseconds, but may block on peers
that have died.
"""


_HANGS_S = 60.0
"""The seconds that NCCL may take to abort a communicator.

If the abort takes longer, the GPU is considered unusable and the process exits.
"""

_REFUSED = (
    "NCCL refuses these replicas (invalid usage), which happens when two replicas share a GPU. Give each "
    "replica its own GPU with ftkit launch --devices-per-group N. To share a GPU, average over gloo: "
    "Manager(pg=ftkit.ProcessGroupGloo())"
)


class _Abort:
    """A helper that aborts one NCCL communicator.

    NCCL's abort may take seconds or hang, so it runs on a separate thread.
    """

    def __init__(self, backend: Any) -> None:
        self.backend = backend
        self._lock = threading.Lock()
        self.launching = threading.Lock()
        """The lock that is held while a collective is being launched."""
        self.begun = False
        self.over = threading.Event()

    def begin(self) -> None:
        """Start the abort, unless it has already been started."""
        with self._lock:
            if self.begun:
                return
            self.begun = True
        TorchThread(self._run, "ftkit-nccl-abort").start()
        threading.Thread(target=self._end_process, name="ftkit-nccl-last-resort", daemon=True).start()

    def _end_process(self) -> None:
        """Exit the process if the abort hangs, so that the launcher can restart this replica."""
        if self.over.wait(_HANGS_S) or process_ends():
            return
        logger.critical(
            "NCCL has not aborted a communicator within %g s, so the GPU is unusable and this process is "
            "exiting; check for GPU errors (dmesg, nvidia-smi) and network errors (NCCL_DEBUG=INFO)",
            _HANGS_S,
        )
        logging.shutdown()
        os._exit(1)

    def _run(self) -> None:
        launched = self.launching.acquire(timeout=_LAUNCH_S)
        try:
            self.backend.abort()
        except RuntimeError as error:
            logger.warning("NCCL reported an error while aborting a communicator: %s", error)
        finally:
            if launched:
                self.launching.release()
            self.backend = None
            self.over.set()


class _NcclSession(Session):
    def __init__(self, abort: _Abort, store: Any, attempt: Attempt, timeout_s: float) -> None:
        super().__init__(abort.backend, attempt.rank, attempt.size)
        self._store = store
        self._timeout_s = timeout_s
        self._abort = abort
        self.launching = abort.launching
        TorchThread(self._watch, "ftkit-nccl-clock").start()

    def wrap(self, inner: Work, *, tracked: bool) -> Work:
        work = StreamWork(inner, self)
        self.pending.append(work)
        return work

    def prune(self) -> None:
        with suppress(GroupError):  # The failure is recorded in `error`.
            for work in tuple(self.pending):
                if not cast("StreamWork", work).has_ended():
                    return

    @property
    def is_aborting(self) -> bool:
        return self._abort.begun and not self._abort.over.is_set()

    def sever(self) -> bool:
        self._abort.begin()
        return self._abort.over.wait(0.01)

    def at_rest(self) -> bool:
        return False  # A kernel that is still on the device may write.

    def is_quiet(self, timeout_s: float) -> bool:
        """Wait until the collectives of an aborted communicator have stopped running on the GPU.

        Return False on timeout. A new communicator is created only after this has succeeded.
        """
        if not self._abort.begun:
            return True
        return self._abort.over.wait(timeout_s) and all(w.is_completed() for w in tuple(self.pending))

    def free(self) -> None:
        self.sever()
        super().free()
        self._store = None

    def hidden_fds(self) -> list[int]:
        return []

    def _watch(self) -> None:
        """Abort the communicator when a collective fails or the oldest pending collective times out."""
        first: Work | None = None
        since = 0.0
        while not (process_ends() or self._abort.over.wait(min(_LOOK_S, self._timeout_s / 20))):
            self.prune()
            pending = tuple(self.pending)
            if not pending or pending[0] is not first:
                first, since = (pending[0] if pending else None), time.monotonic()
            elif time.monotonic() - since > self._timeout_s:
                self.failed(f"it did not end within {self._timeout_s:g} s")
            if self.error is not None and self.aborted is None:
                logger.warning("%s", self.error)
                self.sever()
                return


class ProcessGroupNCCL(ProcessGroup):
    """A reconfigurable NCCL process group on `device`, or by default on the current CUDA device."""

    takes_host_tensors = False

    def __init__(
        self,
        timeout: timedelta | float | None = None,
        *,
        timeout_s: float | None = None,
        device: torch.device | str | None = None,
    ) -> None:
        super().__init__(timeout, timeout_s=timeout_s)
        if not dist.is_nccl_available():
            raise ConfigError("this build of torch has no NCCL; use ProcessGroupGloo in `Manager(pg=...)`")
        if not torch.cuda.is_available():
            raise ConfigError("NCCL needs a CUDA device, and there is none; use ProcessGroupGloo")
        self._device = torch.device("cuda" if device is None else device)
        if self._device == torch.device("cuda"):
            self._device = torch.device("cuda", torch.cuda.current_device())
        self._last: _NcclSession | None = None
        torch_nccl.limit_waits(self.timeout_s)

    def _build(self, attempt: Attempt) -> Session:
        torch.cuda.set_device(self._device)  # A new thread would otherwise use device 0.
        if self._last is not None and not self._last.is_quiet(attempt.left_s()):
            raise GroupError("a collective of an earlier quorum is still on the device; restart this process")
        if attempt.size == 1:
            store: Any = HashStore()
        else:
            attempt.meet()
            store = self._share_store(attempt)
        backend = torch_nccl.make_backend(store, attempt.rank, attempt.size, self._device, attempt.left_s())
        abort = _Abort(backend)
        try:
            attempt.check()
            # This call forms the communicator and cannot be aborted. If a member dies meanwhile, this thread
            # blocks until torch times out, and the next quorum forms in parallel.
            first = backend.allreduce([torch.zeros(1, device=self._device)], dist.AllreduceOptions())
            torch_nccl.formed(backend)
            attempt.cut_parts = abort.begin
            session = _NcclSession(abort, store, attempt, self.timeout_s)
            session.wrap(first, tracked=True).wait(timedelta(seconds=attempt.left_s()))
            attempt.check()
        except BaseException as error:
            abort.begin()
            if "invalid usage" in str(error):
                raise GroupError(_REFUSED) from error
            raise
        self._last = session
        return session

    def _launch(self, start: Callable[[Any], Work], *, tracked: bool = True) -> Work:
        """Launch a collective.

        An NCCL launch may block. Unlike the base class, this method therefore releases the group's lock
        first, so that another thread can still call `abort`.
        """
        with self._lock:
            session = self._usable()
        if isinstance(session, FailedWork):
            return session
        assert isinstance(session, _NcclSession), "this class builds only NCCL sessions"
        with session.launching:
            problem = session.problem()
            return session.launch(start, tracked=tracked) if problem is None else FailedWork(problem)

    def wait_for_device(self) -> None:
        """Wait until the GPU has finished all work that this process has launched on it."""
        if self._device.type == "cuda":
            torch.cuda.synchronize(self._device)

    def barrier(self) -> Work:
        """Start a barrier whose `wait()` blocks the CPU until all ranks have reached it."""
        work = super().barrier()
        if isinstance(work, StreamWork):
            work.in_stream_order = False
        return work

    def _share_store(self, attempt: Attempt) -> TCPStore:
        """Return a TCPStore that connects the ranks of the new group.

        torch needs such a store for as long as the NCCL communicator exists. Rank 0 hosts the store, and the
        other ranks connect to it.
        """
        link = attempt.link
        timeout = timedelta(seconds=attempt.left_s())
        if attempt.rank > 0:
            host, port = split_address(link.get("nccl").decode())
            return TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout)
        family = socket.AF_INET6 if ":" in link.local_host else socket.AF_INET
        listener = socket.create_server((link.local_host, 0), family=family)
        port = int(listener.getsockname()[1])
        store = TCPStore(
            link.local_host,
            port,
            is_master=True,
            wait_for_workers=False,
            timeout=timeout,
            master_listen_fd=listener.detach(),
            **torch_nccl.STORE_TAKES_LISTENER,
        )
        link.set("nccl", join_address(link.local_host, port).encode())
        return store
