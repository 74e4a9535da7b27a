"""Define a process group that can be aborted at any moment and formed again with different members.

For each quorum, the group creates a new torch process group, which is called a session. This module controls
when a session may be used. `configure` builds a session within a deadline, or fails immediately when it is
aborted. `abort` ends the session, and returns only when nothing can write to the tensors any more. Subclasses
implement how a session is built and ended. This module knows nothing about votes or etcd.

Launching a collective never raises because of the group's state. It returns a Work whose `wait()` returns
only after a success. It raises `Aborted` after `abort()`, and `GroupError` after any other failure or if the
group was never configured. The futures from `get_future()` fail in the same way.
"""

from __future__ import annotations

import logging
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar, Protocol

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp, Work

from ftkit.errors import Aborted, ConfigError, GroupError
from ftkit.groups import sockets
from ftkit.groups.rendezvous import Attempt
from ftkit.groups.session import Session, free_sessions
from ftkit.groups.store import split_address
from ftkit.groups.torch_inside import (
    AllgatherOptions,
    Store,
    allgather_base,
    reduce_scatter_base,
)
from ftkit.groups.work import POLL_S, BatchWork, FailedWork
from transport.closing import Closing

logger = logging.getLogger(__name__)

Tensors = torch.Tensor | Sequence[torch.Tensor]

DEFAULT_TIMEOUT_S = 60.0

_PENDING = (
    "collectives of the process group %s were still pending %.0f s after the group was aborted. It cannot be "
    "connected again until they have ended, because they may still write to their tensors"
)
_DRAIN_S = 30.0
"""The seconds that `abort` waits for pending operations, which normally end within milliseconds."""


class AnyQuorum(Protocol):
    """What a group needs to know about a quorum. `ftkit.Quorum` implements this interface."""

    id: int
    members: Mapping[str, object]
    rank: int
    store: str

    @property
    def why_ended(self) -> str:
        """The reason why the quorum has ended, or "" while it is current."""

    def on_end(self, callback: Callable[[str], object]) -> None:
        """Call `callback` with the reason, on another thread, when the quorum ends or if it has ended."""


class ProcessGroup(Closing, ABC):
    """A process group whose members can change.

    One collective may take up to `timeout_s` seconds. The same limit can be passed as `timeout` instead,
    which is the name that torch and torchft use. `timeout` is a `timedelta` or a number of seconds.

    Only one thread at a time may configure the group and launch collectives. Any thread may call `abort`,
    `errored` and `close` at any moment. Each call of `configure` needs a new `prefix`, such as a quorum's ID.
    """

    takes_host_tensors: ClassVar[bool] = True
    """Whether collectives work on tensors in host memory."""

    def __init__(self, timeout: timedelta | float | None = None, *, timeout_s: float | None = None) -> None:
        if timeout is not None and timeout_s is not None:
            raise ConfigError("`timeout` and `timeout_s` are the same setting; pass one of them, not both")
        if isinstance(timeout, timedelta):
            timeout = timeout.total_seconds()
        given = timeout_s if timeout is None else timeout
        self.timeout_s = DEFAULT_TIMEOUT_S if given is None else float(given)
        if not self.timeout_s > 0:
            raise ConfigError(f"the timeout of a process group must be positive, not {self.timeout_s:g} s")
        self._lock = threading.Lock()
        self._configuring = threading.Lock()
        self._quorum: AnyQuorum | None = None
        """The quorum whose end aborts the group, if `configure_from` has configured the group last."""
        self._quorum_lock = threading.Lock()
        """Keeps the end of one quorum from aborting the group of the next one."""
        self._session: Session | None = None
        self._attempt: Attempt | None = None
        self._leftovers: list[Session] = []
        self._absent: Callable[[], GroupError] = partial(
            GroupError, "the process group is not configured; call configure() first"
        )
        """Creates the error to raise while there is no underlying torch process group.

        For example, `configure` has not been called yet, or the group was aborted.
        """
        self._closed = False
        sockets.hidden.add(self)

    @abstractmethod
    def _build(self, attempt: Attempt) -> Session:
        """Connect to the peers and create a new torch process group. Return it wrapped in a `Session`.

        `configure` runs this method on a background thread, so that it can stop waiting at any time.
        """

    def _build_ahead(self, attempt: Attempt) -> Session:
        """Like `_build`, but called by `prepare` while the current torch process group is still in use."""
        return self._build(attempt)

    def _attempt_at(self, build: Callable[[Attempt], Session], *place: Any) -> Attempt:
        """Create an attempt to form the group. Unlike `build`, this runs on the caller's thread."""
        return Attempt(build, *place)

    def configure(
        self, store: str | Store, prefix: str, rank: int, size: int, *, timeout_s: float | None = None
    ) -> None:
        """Connect `size` ranks into a new group, which replaces the previous one.

        The ranks find each other through `store`, which is a store of torch or the address (host:port) of a
        `TCPStore`. They must all pass the same `prefix`. torch's stores keep the keys of every prefix.

        On failure, raise a GroupError within `timeout_s`, by default the group's timeout. The error names the
        rank that failed. If `abort()` is called meanwhile, raise Aborted immediately.

        The previous group's connections normally stay open until the new group has formed. A slower peer may
        still need them to finish the collective in which the members agreed to reconfigure. If the previous
        group has a pending or failed operation, its connections are closed immediately.
        """
        self._configure(store, prefix, rank, size, timeout_s, None)

    def configure_from(self, quorum: AnyQuorum, prefix: str = "", *, timeout_s: float | None = None) -> None:
        """Connect the members of a quorum from `Membership`, and abort the group when that quorum ends.

        All members must call this method. It raises the same errors as `configure`. If a process configures
        several groups from one quorum, each needs its own `prefix`.
        """
        if why := quorum.why_ended:
            raise Aborted(why)
        size = len(quorum.members)
        self._configure(quorum.store, f"{quorum.id}/{prefix}", quorum.rank, size, timeout_s, quorum)

    def _abort_for(self, quorum: AnyQuorum, why: str) -> None:
        with self._quorum_lock:
            if self._quorum is quorum:
                self.abort(why)

    def _configure(
        self,
        store: str | Store,
        prefix: str,
        rank: int,
        size: int,
        timeout_s: float | None,
        quorum: AnyQuorum | None,
    ) -> None:
        if not 0 <= rank < size:
            raise ConfigError(f"rank {rank} is out of range for a group of size {size}")
        if not isinstance(store, Store):
            split_address(str(store))
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        with self._configuring:
            self._make_way()
            leftovers = self._leftovers
            self._leftovers = []
            attempt = self._attempt_at(self._build, store, prefix, rank, size, timeout_s, leftovers)
            with self._quorum_lock, self._lock:
                if self._closed:
                    raise GroupError("the process group is closed")
                self._attempt = attempt
                self._quorum = quorum
            try:
                attempt.thread.start()
                if quorum is not None:
                    quorum.on_end(partial(self._abort_for, quorum))
                attempt.result()
            finally:
                if not attempt.decided.is_set():
                    attempt.give_up("the wait for the rendezvous was interrupted")
                with self._lock:
                    self._attempt = None
                    session = attempt.take()
                    if session is not None and attempt.given_up is None:
                        self._session = session
                        session = None
                if session is not None:
                    free_sessions([session])
                    del session
            if attempt.given_up is not None:
                raise Aborted(attempt.given_up)

    def prepare(self, store: str, prefix: str, rank: int, size: int, *, timeout_s: float) -> Attempt:
        """Connect the ranks of the next group in the background, while the current group stays usable.

        The arguments are the same as for `configure`. Pass the returned attempt to `adopt` to switch to the
        new group, or call its `discard` method.
        """
        attempt = self._attempt_at(self._build_ahead, store, prefix, rank, size, timeout_s, [])
        attempt.thread.start()
        return attempt

    def has_room_for_next(self) -> bool:
        """Return whether the device has the memory to connect the next group beside the current one."""
        return True

    def adopt(self, attempt: Attempt) -> None:
        """Replace the current group with the group that a successful `prepare` has connected.

        The previous group is freed in the background. Raise Aborted if `attempt` was discarded.
        """
        with self._configuring:
            self._make_way()
            with self._lock:
                leftovers = self._leftovers
                self._leftovers = []
                self._session = None if self._closed else attempt.take()
                is_adopted = self._session is not None
            free_sessions(leftovers)
        if not is_adopted:
            raise Aborted(attempt.given_up or "the process group is closed")

    def abort(self, why: str = "") -> None:
        """Make all pending collectives and a running `configure` fail immediately.

        This method is thread safe and idempotent, and returns once the pending operations have ended.
        `configure` may be called again afterwards.
        """
        reason = why or "the process group was aborted"
        with self._lock:
            attempt = self._attempt
            if attempt is not None and attempt.given_up is None:
                attempt.given_up = reason
        if attempt is not None:
            attempt.give_up(reason)
        self._end_session(reason)

    def _make_way(self) -> None:
        """End the current session. No other may follow while its collectives can write to their tensors."""
        self._end_session("the process group is being reconfigured", gently=True)
        if self._session is not None:
            raise GroupError(_PENDING % (self, _DRAIN_S))

    def _end_session(self, reason: str, *, gently: bool = False) -> None:
        with self._lock:
            session = self._session
            if session is None:
                return
            if gently:
                session.prune()
                gently = session.error is None and session.aborted is None and not session.pending
            session.aborted = session.aborted or reason
            self._absent = partial(Aborted, reason)
        # If two threads abort at once, both wait for the operations to end, and one retires the session.
        drained = gently or session.drain(_DRAIN_S)
        if not drained:
            logger.error(_PENDING, self, _DRAIN_S)
        with self._lock:
            if self._session is session and (drained or self._closed):
                if drained:
                    session.hush()
                self._session = None
                self._leftovers.append(session)

    def script_waits(self) -> AbstractContextManager[None]:
        """Mark a `with` block in which the training script does not use its own NCCL communicators.

        NCCL forbids an abort during another NCCL call. After the first use of this method, an NCCL group
        therefore delays each abort until the script is inside such a block.
        """
        return nullcontext()

    def wait_for_device(self) -> None:
        """Wait until the group's device has finished all work that this process has launched on it."""
        return  # Collectives on host tensors use no device.

    def close(self) -> None:
        """Abort the group, free its resources and refuse any later `configure`. This is idempotent."""
        with self._lock:
            self._closed = True
        self.abort("the process group is closed")
        with self._lock:
            leftovers = self._leftovers
            self._leftovers = []
        # An abandoned operation blocks the freeing until its timeout, so do not wait for it here.
        freeing = free_sessions(leftovers)
        freeing.join(1.0)

    def __repr__(self) -> str:
        session = self._session
        place = "not configured" if session is None else f"rank {session.rank} of {session.size}"
        return f"<{type(self).__name__} {place}>"

    @property
    def configured(self) -> bool:
        """Return True if the group is configured and has not been aborted."""
        session = self._session
        return session is not None and session.aborted is None

    @property
    def rank(self) -> int:
        """Return this process's rank in the current group; raise GroupError if it is not configured."""
        return self.session().rank

    @property
    def size(self) -> int:
        """Return the number of ranks in the current group; raise GroupError if it is not configured."""
        return self.session().size

    def errored(self) -> Exception | None:
        """Return the error that has made the current group unusable, or None if the group is healthy."""
        found = self._usable()
        return found if isinstance(found, GroupError) else None

    def settle(self) -> Exception | None:
        """Wait until all collectives that were launched have ended, and then return `errored()`."""
        while (session := self._session) and session.pending and not self.errored():
            time.sleep(POLL_S)
        return self.errored()

    def session(self) -> Session:
        """Return the `Session` that wraps the current torch process group.

        Raise GroupError if the group is not configured.
        """
        session = self._session
        if session is None or session.aborted is not None:
            raise self._absent()
        return session

    def hidden_fds(self) -> list[int]:
        """Return the file descriptors that a forked child process must not keep open."""
        return []  # The session and the attempt report their own descriptors.

    def forget_in_child(self) -> None:
        """Reset the process group to its unconfigured state. This is called in a forked child process.

        The connections belong to the parent process. The child must call `configure` to get its own.
        """
        self._lock = threading.Lock()
        self._configuring = threading.Lock()
        self._quorum_lock = threading.Lock()
        self._session = None
        self._attempt = None
        self._leftovers = []
        self._absent = partial(
            GroupError, "the process group belongs to the parent process; call configure() in this process"
        )

    def _usable(self) -> Session | GroupError:
        """Return the `Session` on which to launch a collective. A caller that launches must hold the lock.

        If the group is aborted, broken or not configured, return the error instead.
        """
        session = self._session
        if session is None:
            return self._absent()
        if session.aborted is None:
            session.prune()
        return session.problem() or session

    def _launch(self, start: Callable[[Any], Work], kind: Hashable, *, tracked: bool = True) -> Work:
        """Launch an operation. Operations of one `kind` use the same connections and buffers."""
        with self._lock:
            found = self._usable()
            if isinstance(found, GroupError):
                return FailedWork(found)
            return found.launch(start, tracked=tracked)

    def call_backend(self, collective: str, /, *args: Any, **named: Any) -> Work:
        """Launch the collective of this name with the arguments of torch's own process groups."""
        kind = collective, 0 if self.takes_host_tensors else _magnitude(args)  # Only NCCL minds the size.
        return self._launch(lambda backend: getattr(backend, collective)(*args, **named), kind)

    def allreduce(
        self, tensors: Tensors, op: ReduceOp.RedOpType = ReduceOp.SUM, *, timeout_s: float | None = None
    ) -> Work:
        """Reduce each tensor across all ranks in place; `timeout_s` overrides the group's timeout."""
        options = dist.AllreduceOptions()
        if timeout_s is not None:
            options.timeout = timedelta(seconds=timeout_s)
        options.reduceOp = op  # type: ignore[assignment, unused-ignore]
        return self.call_backend("allreduce", _many(tensors), options)

    def allgather(self, outputs: Sequence[Any], inputs: Tensors) -> Work:
        """Gather the inputs of all ranks into `outputs`.

        For a single input tensor, `outputs` is a list with one tensor per rank. For several input tensors,
        `outputs` holds one such list per input.
        """
        lists = [list(outputs)] if outputs and isinstance(outputs[0], torch.Tensor) else list(outputs)
        return self.call_backend("allgather", lists, _many(inputs), AllgatherOptions())

    def allgather_into_tensor(self, output: torch.Tensor, input: torch.Tensor) -> Work:
        """Gather each rank's input into one tensor, in rank order."""
        kind = "allgather_base", _magnitude(input)
        return self._launch(lambda backend: allgather_base(backend, output, input), kind)

    def broadcast(self, tensors: Tensors, root: int = 0) -> Work:
        """Copy the tensors of rank `root` to all ranks."""
        options = dist.BroadcastOptions()
        options.rootRank = root
        options.rootTensor = 0
        return self.call_backend("broadcast", _many(tensors), options)

    def reduce_scatter(
        self, output: torch.Tensor, inputs: Sequence[torch.Tensor], op: ReduceOp.RedOpType = ReduceOp.SUM
    ) -> Work:
        """Reduce `inputs` (one tensor per rank) across all ranks; rank r gets result r in `output`."""
        options = dist.ReduceScatterOptions()
        options.reduceOp = op  # type: ignore[assignment, unused-ignore]
        return self.call_backend("reduce_scatter", [output], [list(inputs)], options)

    def reduce_scatter_tensor(
        self, output: torch.Tensor, input: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM
    ) -> Work:
        """Reduce `input` across all ranks, split the result evenly, and give rank r chunk r in `output`."""
        options = dist.ReduceScatterOptions()
        options.reduceOp = op  # type: ignore[assignment, unused-ignore]
        kind = "reduce_scatter_base", _magnitude(input)
        return self._launch(lambda backend: reduce_scatter_base(backend, output, input, options), kind)

    def alltoall_single(
        self, output: torch.Tensor, input: torch.Tensor, received: Sequence[int], sent: Sequence[int]
    ) -> Work:
        """Exchange rows of a tensor between all ranks.

        `input` is split in rank order, and rank r is sent `sent[r]` rows. `output` is filled in rank order,
        with `received[r]` rows from rank r.
        """
        sizes = (list(received), list(sent))
        options = dist.AllToAllOptions()
        return self.call_backend("alltoall_base", output, input, *sizes, options)

    def barrier(self) -> Work:
        """Start a barrier, which completes when all ranks have reached it."""
        return self.call_backend("barrier", dist.BarrierOptions())

    def send(self, tensors: Tensors, dst: int, tag: int = 0) -> Work:
        """Send a tensor to rank `dst`."""
        self._check_peer(dst)
        many = _many(tensors)
        return self._launch(lambda backend: backend.send(many, dst, tag), ("send", dst), tracked=False)

    def recv(self, tensors: Tensors, src: int, tag: int = 0) -> Work:
        """Receive a tensor from rank `src`, in place."""
        self._check_peer(src)
        many = _many(tensors)
        return self._launch(lambda backend: backend.recv(many, src, tag), ("recv", src), tracked=False)

    def exchange(self, *, send: Mapping[int, torch.Tensor], recv: Mapping[int, torch.Tensor]) -> Work:
        """Send and receive tensors at once, as one operation. Each mapping has the peers' ranks as its keys.

        NCCL runs a single `send` or `recv` only after the previous one has ended. Ranks that send to each
        other, or in a ring, would therefore deadlock without this method.
        """
        if not (send or recv):
            raise ConfigError("an exchange needs at least one tensor to send or receive")
        for rank in (*send, *recv):
            self._check_peer(rank)

        def start(backend: Any) -> list[Work]:
            receives = [backend.recv([tensor], rank, 0) for rank, tensor in recv.items()]
            return receives + [backend.send([tensor], rank, 0) for rank, tensor in send.items()]

        return self._launch(partial(self._batch, start), ("exchange", (*send,), (*recv,)), tracked=False)

    def _batch(self, start: Callable[[Any], list[Work]], backend: Any) -> Work:
        """Launch the sends and receives of `start` as one operation."""
        return BatchWork(start(backend))

    def _check_peer(self, rank: int) -> None:
        """Raise ConfigError unless `rank` is another rank. gloo crashes the process on a send to itself."""
        session = self._session
        if self.configured and session and (rank == session.rank or not 0 <= rank < session.size):
            raise ConfigError(
                f"rank {session.rank} of {session.size} cannot exchange a tensor with rank {rank}; "
                "name another rank of the group"
            )


def _magnitude(value: object) -> int:
    """Return the bit length of the largest tensor's size in `value`. NCCL selects its algorithm by size."""
    if isinstance(value, list | tuple):
        return max(map(_magnitude, value), default=0)
    return (value.numel() * value.itemsize).bit_length() if isinstance(value, torch.Tensor) else 0


def _many(tensors: Tensors) -> list[torch.Tensor]:
    return [tensors] if isinstance(tensors, torch.Tensor) else list(tensors)
