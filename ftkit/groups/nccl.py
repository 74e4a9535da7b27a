"""Process groups over NCCL (CUDA tensors): a new communicator for each quorum, aborted when it is over.

Waiting for a collective makes the current stream wait, not the CPU. That it has ended well on the device is
known only to who waits with a timeout, and that is what a vote does. A thread per session aborts the
communicator when a collective fails or takes too long: torch's own watchdog would end the process. So does
this module only when the abort itself hangs.

Tested with torch's classes on an emulated device (`tests/emulator`), not yet on a GPU.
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
"""How often a session looks after its collectives."""

_LAUNCH_S = 0.5
"""How long an abort waits for a launch that is under way: torch may crash when it aborts meanwhile.

A launch takes microseconds, but may wait for peers that have died.
"""


_HANGS_S = 60.0
"""How long an abort may take, before this process ends: torch can do nothing more on this device."""

_REFUSED = (
    "NCCL refuses these replicas (invalid usage), as it does two on one GPU. Give each its own: ftkit launch "
    "--devices-per-group N. To share one, average over gloo: Manager(pg=ftkit.ProcessGroupGloo())"
)


class _Abort:
    """Ends a communicator, on a thread of its own: it may take seconds, and at worst never ends."""

    def __init__(self, backend: Any) -> None:
        self.backend = backend
        self._lock = threading.Lock()
        self.launching = threading.Lock()
        """Held while a collective is launched."""
        self.begun = False
        self.over = threading.Event()

    def begin(self) -> None:
        """Start it, once."""
        with self._lock:
            if self.begun:
                return
            self.begun = True
        TorchThread(self._run, "ftkit-nccl-abort").start()
        threading.Thread(target=self._end_process, name="ftkit-nccl-last-resort", daemon=True).start()

    def _end_process(self) -> None:
        """End this process if the abort hangs; who started it can start it again, and the others go on."""
        if self.over.wait(_HANGS_S) or process_ends():
            return
        logger.critical(
            "this process ends: NCCL has not aborted a communicator within %g s, so the GPU stays occupied. "
            "Look for errors of the GPU (dmesg, nvidia-smi) and of the network (NCCL_DEBUG=INFO)",
            _HANGS_S,
        )
        logging.shutdown()
        os._exit(1)

    def _run(self) -> None:
        launched = self.launching.acquire(timeout=_LAUNCH_S)
        try:
            self.backend.abort()
        except RuntimeError as error:
            logger.warning("NCCL reports an error while it aborts: %s", error)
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
        with suppress(GroupError):  # noted in `error`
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
        return False  # a kernel that is still on the device may write

    def is_quiet(self, timeout_s: float) -> bool:
        """Wait until nothing of an aborted session is left on the device; say whether that was reached."""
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
        """Abort when a collective has failed, or the first of those that are left does not end in time."""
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
    """A reconfigurable NCCL group on one CUDA device: `device`, or this process's current one."""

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
            raise ConfigError("this build of torch has no NCCL; use ProcessGroupGloo: `Manager(pg=...)`")
        if not torch.cuda.is_available():
            raise ConfigError("NCCL needs a CUDA device, and there is none; use ProcessGroupGloo")
        self._device = torch.device("cuda" if device is None else device)
        if self._device == torch.device("cuda"):
            self._device = torch.device("cuda", torch.cuda.current_device())
        self._last: _NcclSession | None = None
        torch_nccl.limit_waits(self.timeout_s)

    def _build(self, attempt: Attempt) -> Session:
        torch.cuda.set_device(self._device)  # this thread is new, and would take device 0
        if self._last is not None and not self._last.is_quiet(attempt.left_s()):
            raise GroupError("a collective of a quorum before is still on the device: this process must end")
        if attempt.size == 1:
            store: Any = HashStore()
        else:
            attempt.meet()
            store = self._share_store(attempt)
        backend = torch_nccl.make_backend(store, attempt.rank, attempt.size, self._device, attempt.left_s())
        abort = _Abort(backend)
        try:
            attempt.check()
            # This forms the communicator, which no abort interrupts. If a member dies meanwhile, this thread
            # stays behind until torch gives up, and the next quorum is formed beside it.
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
        """Launch without the lock that an abort needs: a launch may wait for peers."""
        with self._lock:
            session = self._usable()
        if isinstance(session, FailedWork):
            return session
        assert isinstance(session, _NcclSession), "built here"
        with session.launching:
            problem = session.problem()
            return session.launch(start, tracked=tracked) if problem is None else FailedWork(problem)

    def barrier(self) -> Work:
        """End when all ranks have come here; `wait()` stops the CPU until then."""
        work = super().barrier()
        if isinstance(work, StreamWork):
            work.in_stream_order = False
        return work

    def _share_store(self, attempt: Attempt) -> TCPStore:
        """Make the store that torch wants for as long as the communicator lives: rank 0 hosts it."""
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
