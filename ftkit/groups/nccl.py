"""Provide process groups over NCCL (CUDA tensors), with a new communicator for each quorum.

As with gloo, waiting for a collective blocks the CPU, and confirms that the collective has succeeded.

torch's own watchdog terminates the process when a collective fails or times out. Here, a thread per
communicator aborts the communicator instead, and the process is terminated only if the abort hangs.

`ncclCommSplit`, `ncclCommShrink` and `ncclCommGrow` would not shorten the pause for a new communicator. They
set up their transports with the same code, and they require that no collective runs on the parent.

The module is tested with torch's classes on an emulated device (`tests/emulator`), and not yet on a GPU.
"""

from __future__ import annotations

import logging
import socket
import time
import weakref
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from functools import cached_property, partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed import Work

from ftkit.errors import ConfigError, GroupError
from ftkit.groups import torch_nccl
from ftkit.groups.base import ProcessGroup
from ftkit.groups.communicator import Communicator, NcclBatch
from ftkit.groups.exclusion import Exclusion
from ftkit.groups.headroom import Headroom
from ftkit.groups.rendezvous import Attempt
from ftkit.groups.session import Session
from ftkit.groups.store import join_address, split_address
from ftkit.groups.threads import TorchThread, process_ends
from ftkit.groups.torch_inside import HashStore, TCPStore
from ftkit.groups.work import Completions, FailedWork, StreamWork
from transport.torch_inside import as_batch

logger = logging.getLogger(__name__)

_LOOK_S = 0.1
"""The seconds between two checks of the pending collectives for errors and timeouts."""

_INIT_S = 120.0
"""The minimum timeout for NCCL's initialization, in seconds from the moment when all ranks have met.

The first initialization in a process can take a minute, and NCCL retries a connection for a minute too. If a
replica dies, ftkit abandons the initialization without waiting for this timeout.
"""

_INITIALIZING = (
    "all {size} ranks met, but NCCL did not finish its initialization; NCCL_DEBUG=INFO shows where it stops, "
    "and a larger `timeout` gives it more time"
)

_REFUSED = (
    "NCCL could not connect the replicas (invalid usage). This happens when two replicas share a GPU. Give "
    "each replica its own GPU with ftkit launch --devices-per-group N. To share a GPU, average over gloo: "
    "Manager(pg=ftkit.ProcessGroupGloo())"
)

_CUDA_ERROR = "unhandled cuda error"
"""NCCL reports a failed allocation with these words."""


class _NcclSession(Session):
    def __init__(self, communicator: Communicator, store: Any, attempt: Attempt, timeout_s: float) -> None:
        super().__init__(communicator.backend, attempt.rank, attempt.size)
        self._store = store
        self._timeout_s = timeout_s
        self._communicator = communicator
        self._completions = Completions(communicator.device)
        self.kinds: set[Hashable] = set()
        """The kinds of operations that have been launched, for which NCCL allocates nothing more."""
        TorchThread(self._watch, "ftkit-nccl-clock").start()

    def launch(self, start: Callable[[Any], Work], *, tracked: bool) -> Work:
        return super().launch(lambda _: self._communicator.launch(start), tracked=tracked)

    def failed(self, message: str) -> GroupError:
        # Report the first cause, because NCCL calls an interrupted launch an "internal error".
        return self.problem() or super().failed(message)

    def wrap(self, inner: Work, *, tracked: bool) -> Work:
        work = StreamWork(inner, self, self._completions)
        self.pending.append(work)
        return work

    def prune(self) -> None:
        with suppress(GroupError):  # The failure is recorded in `error`.
            for work in tuple(self.pending):
                if not cast("StreamWork", work).has_ended():
                    return

    def sever(self) -> bool:
        communicator = self._communicator
        if not communicator.abort_begun:
            all(work.is_completed() for work in tuple(self.pending))  # This updates `running`.
            communicator.begin_abort()
        # An idle communicator writes to no tensor, so the caller need not wait for its abort.
        return not communicator.running or communicator.abort_over.wait(0.01)

    def at_rest(self) -> bool:
        return not self._communicator.running or self._communicator.abort_over.is_set()

    def free(self) -> None:
        self.sever()
        super().free()
        self._store = None

    def _oldest(self) -> weakref.ref[Work] | None:
        """Return the oldest pending collective, without keeping its tensors alive beyond their step.

        Python returns the same reference object for as long as the caller holds it.
        """
        pending = tuple(self.pending)
        return weakref.ref(pending[0]) if pending else None

    def _watch(self) -> None:
        """Abort the communicator when a collective fails, or when a collective or its launch times out."""
        first: weakref.ref[Work] | None = None
        since = 0.0
        while not (process_ends() or self._communicator.abort_over.wait(min(_LOOK_S, self._timeout_s / 20))):
            self.prune()
            oldest = self._oldest()
            launching_since = self._communicator.launching_since
            if oldest is None or oldest is not first:
                first = oldest
                since = time.monotonic()
            if launching_since is not None:  # Earlier collectives cannot be queried during a launch.
                if time.monotonic() - launching_since > self._timeout_s:
                    self.failed(f"a peer did not connect within {self._timeout_s:g} s")
            elif time.monotonic() - since > self._timeout_s:
                self.failed(f"it did not end within {self._timeout_s:g} s")
            if self.error is not None and self.aborted is None:
                logger.warning("%s", self.error)
                self.sever()
                return


class ProcessGroupNCCL(ProcessGroup):
    """A reconfigurable NCCL process group on `device`, or by default on the current CUDA device.

    If the current device is still device 0, the group chooses its device later: when it is first configured,
    or when its `device` is read. The script may therefore call `torch.cuda.set_device` after this
    constructor.

    The `timeout_s` of `configure` limits only the wait for the other ranks to arrive. NCCL then gets two
    minutes to create its communicator. If the timeout passed to this constructor is longer, NCCL gets that
    time instead.

    Raises:
        ConfigError: torch has no NCCL or no GPU, or is older than 2.10.
    """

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
        if self._device == torch.device("cuda") and (index := torch.cuda.current_device()):
            self._device = torch.device("cuda", index)
        self._exclusion = Exclusion()
        self._init_s = max(self.timeout_s, _INIT_S)
        torch_nccl.prepare(self._init_s)
        why = torch_nccl.why_no_handle()
        if why is not None and self._device.type == "cuda":
            logger.warning(
                "%s; training can therefore hang for minutes after a peer dies or the network fails", why
            )

    @property
    def device(self) -> torch.device:
        """Return the GPU on which this group's collectives run."""
        if self._device == torch.device("cuda"):
            self._device = torch.device("cuda", torch.cuda.current_device())
        return self._device

    @cached_property
    def _headroom(self) -> Headroom:
        return Headroom(self.device)

    def _attempt_at(self, build: Callable[[Attempt], Session], *place: Any) -> Attempt:
        _ = self._headroom  # This chooses the GPU, which only the caller's thread knows.
        return super()._attempt_at(build, *place)

    def has_room_for_next(self) -> bool:
        """Return whether the GPU has the memory for a second communicator beside the script's peak."""
        return self._headroom.fits_another()

    def _build_ahead(self, attempt: Attempt) -> Session:
        return self._build(attempt, is_ahead=True)

    def _build(self, attempt: Attempt, *, is_ahead: bool = False) -> Session:
        """Create the communicator, and test it with an all-reduce.

        `is_ahead` means that training continues on the previous communicator. The test is then skipped,
        because it could deadlock: the ranks might launch the kernels of the two communicators in different
        orders.
        """
        torch.cuda.set_device(self._device)  # A new thread would otherwise use device 0.
        self._wait_for_aborts(attempt)
        if attempt.size > 1:
            attempt.meet()
        attempt.extend(self._init_s)
        if self._device.type == "cuda":
            self._exclusion.wait_for_other_groups()
        if not self.has_room_for_next():  # All ranks have arrived, so none needs the old communicator.
            attempt.sever_leftovers()
            self._wait_for_aborts(attempt)
        attempt.phase = _INITIALIZING.format(size=attempt.size)
        store = self._share_store(attempt) if attempt.size > 1 else HashStore()
        backend = torch_nccl.make_backend(store, attempt.rank, attempt.size, self._device, attempt.left_s())
        communicator = Communicator(backend, self._device, self._exclusion, self.timeout_s)
        try:
            trains = is_ahead and (current := self._session) is not None and current.size > 1
            with self._headroom.kept(lambda: attempt.given_up is None, by_launches=trains):
                if is_ahead:
                    self._exclusion.reserve_for_init()
                attempt.check()
                # The initialization cannot be aborted. If a member dies meanwhile, this thread blocks until
                # torch times out, and the next quorum forms in parallel.
                torch_nccl.initialize(backend, self._device)
            communicator.handle = torch_nccl.formed(backend)
            attempt.shut_down_parts = communicator.begin_abort
            session = _NcclSession(communicator, store, attempt, self.timeout_s)
            attempt.check()
            if not is_ahead:
                zero = [torch.zeros(1, device=self._device)]
                self._headroom.make()  # The script may have filled the cache again.
                first = communicator.launch(lambda _: backend.allreduce(zero, dist.AllreduceOptions()))
                session.wrap(first, tracked=True).wait(timedelta(seconds=attempt.left_s()))
                attempt.check()
                attempt.sever_leftovers()  # A later abort could overlap the next initialization (H8).
        except BaseException as error:
            communicator.begin_abort()
            if "invalid usage" in str(error):
                raise GroupError(_REFUSED) from error
            if _CUDA_ERROR in str(error):
                self._headroom.note_failure()
            raise
        return session

    def _wait_for_aborts(self, attempt: Attempt) -> None:
        if not self._exclusion.wait_for_aborts(attempt.left_s()):
            raise GroupError(
                "cannot create a new NCCL process group, because an aborted collective of an earlier "
                "quorum is still on the device; restart this process"
            )

    def _launch(self, start: Callable[[Any], Work], kind: Hashable, *, tracked: bool = True) -> Work:
        """Launch a collective.

        An NCCL launch may block. Unlike the base class, this method therefore releases the group's lock
        first, so that another thread can still call `abort`.
        """
        with self._lock:
            found = self._usable()
        if isinstance(found, GroupError):
            return FailedWork(found)
        session = cast("_NcclSession", found)
        if not session.pending:  # In training, this is the first launch of a step.
            self._headroom.look()
        if kind not in session.kinds:
            session.kinds.add(kind)
            if self._headroom.is_short() and not self.settle():
                self._headroom.make()
        work = session.launch(start, tracked=tracked)
        if _CUDA_ERROR in (session.error or ""):
            self._headroom.note_failure()
        return work

    def script_waits(self) -> AbstractContextManager[None]:
        """Mark a `with` block in which the training script does not use its own NCCL communicators."""
        return self._exclusion.script_waits()

    def close(self) -> None:
        """Abort the group, free its resources and refuse any later `configure`. This is idempotent."""
        with self.script_waits():
            super().close()

    def wait_for_device(self) -> None:
        """Wait until the GPU has finished all work that this process has launched on it."""
        if self._device.type == "cuda":
            torch.cuda.synchronize(self.device)

    def _batch(self, start: Callable[[Any], list[Work]], backend: Any) -> Work:
        return NcclBatch(as_batch(backend, partial(start, backend)))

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
