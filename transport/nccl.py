"""Send and receive point-to-point messages on an NCCL process group.

NCCL differs from gloo in four ways that matter for a state transfer:

* It sends only device memory. Host tensors, and messages that combine several tensors, are copied through a
  buffer on the device.
* It ignores tags, and runs the operations of a communicator in the order of their launches. A rank therefore
  receives one state at a time, and does not send while it receives.
* Only one thread at a time may use a communicator. One thread therefore launches and polls all messages.
* The first launch for a peer connects to that peer. If the peer is dead, the launch may block until
  torch's timeout, even after an abort. After a failure, other threads therefore do not wait for the launch.

This module has run only on an emulated device (`tests/emulator`). It knows nothing about states or HTTP.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, Final, Protocol

import torch
from torch.distributed import ProcessGroup, Work

from transport.state.staging import wait_for_device
from transport.torch_inside import as_batch, backend_of, device_types, has_communicator

IN_FLIGHT: Final = 4
"""The maximum number of launched messages, for all transfers together. Each may need one device buffer."""
POLL_S: Final = 5e-5
"""The seconds between two checks of whether the device has finished a message."""
WATCH_S: Final = 0.02
"""The interval in seconds at which a waiting thread checks whether the peer has abandoned the transfer."""
_ENDED: Final = timedelta(days=1)
"""The timeout for calling `wait` on an NCCL operation that has already finished.

The call only checks for errors. The timeout must still be long, because torch counts it from the launch of
the operation.
"""


class PeerGroup(Protocol):
    """The methods of a process group that a state transfer uses."""

    def send(self, tensors: list[torch.Tensor], to: int, tag: int, /) -> Work:
        """Begin to send a tensor."""

    def recv(self, tensors: list[torch.Tensor], source: int, tag: int, /) -> Work:
        """Begin to receive a tensor, in place."""


class Batched:
    """Wraps a torch NCCL backend so that `send` and `recv` use the group's existing communicator.

    For a plain `send` or `recv`, torch's `ProcessGroupNCCL` creates another communicator for the two ranks,
    and that creation cannot be aborted. Batched operations avoid this, so each message is sent as a batch of
    one.
    """

    def __init__(self, backend: Any, abort: Callable[[], None]) -> None:
        self._backend = backend
        self._abort = abort
        self._lock = threading.Lock()
        self._connected: set[tuple[str, int]] = set()
        self._is_connecting = self._is_aborted = False

    @classmethod
    def of(cls, group: ProcessGroup, device: torch.device, abort: Callable[[], None] | None) -> Batched:
        """Wrap the NCCL backend that `group` uses for tensors on `device`.

        If the function `abort` is given, it is called instead of the backend's `abort` method.

        Raises:
            ValueError: the backend is not NCCL, or has no communicator yet.
        """
        backend = backend_of(group, device)
        if not _is_nccl(backend):
            raise ValueError(f"the process group does not use NCCL for {device}; omit `device`")
        if not has_communicator(backend):
            raise ValueError(
                "the NCCL process group has no communicator yet, and two ranks cannot create it alone; "
                "run a collective on all ranks first, or pass `device_id` to `init_process_group`"
            )
        return cls(backend, abort or backend.abort)

    def send(self, tensors: list[torch.Tensor], to: int, tag: int, /) -> Work:
        """Begin to send a tensor."""
        return self._launch("send", tensors, to, tag)

    def recv(self, tensors: list[torch.Tensor], source: int, tag: int, /) -> Work:
        """Begin to receive a tensor, in place."""
        return self._launch("recv", tensors, source, tag)

    def abort(self) -> None:
        """Abort the communicator as soon as no send or receive is being launched.

        An abort during a launch would free memory that the launch still uses. The first launch for a peer may
        block for a long time while it connects. This method then returns at once, and the abort runs when
        that launch ends. The first message from a peer may thus arrive after this method has returned, so
        receive it into a buffer that nothing else uses.
        """
        with self._lock:
            self._is_aborted = True
            if not self._is_connecting:
                self._abort()

    def _launch(self, method: str, tensors: list[torch.Tensor], peer: int, tag: int) -> Work:
        launch = partial(getattr(self._backend, method), tensors, peer, tag)
        with self._lock:
            if self._is_aborted:
                raise ConnectionError("the process group was aborted")
            if (method, peer) in self._connected:
                return as_batch(self._backend, launch)
            self._connected.add((method, peer))
            self._is_connecting = True
        try:
            return as_batch(self._backend, launch)
        finally:
            with self._lock:
                self._is_connecting = False
                if self._is_aborted:
                    self._abort()


def device_of(group: ProcessGroup) -> torch.device | None:
    """Return the GPU of a process group that can send only CUDA tensors, and None for any other group."""
    only_cuda = device_types(group) == {"cuda"} if isinstance(group, ProcessGroup) else _is_nccl(group)
    return (group.bound_device_id or torch.device("cuda")) if only_cuda else None


def _is_nccl(backend: object) -> bool:
    name = getattr(backend, "name", None)
    return callable(name) and "nccl" in name().lower()


@dataclass(eq=False, slots=True)
class NcclMessage:
    """One NCCL send or receive that has been submitted to the `MessageThread` thread."""

    launcher: MessageThread
    receives: bool
    is_peer_gone: Callable[[], bool]
    pieces: list[torch.Tensor]
    """The memory of the message, as flat uint8 tensors on any devices."""
    peer: int
    tag: int
    done: threading.Event = field(default_factory=threading.Event)

    def wait(self, timeout: timedelta, /) -> bool:
        """Wait until the message is complete, and return False on timeout.

        Raises:
            ConnectionError: the process group has failed, or the peer has given up the transfer.
        """
        until = time.monotonic() + timeout.total_seconds()
        while not self.done.wait(WATCH_S if self.launcher.error is None else 0.0):
            if self.launcher.error is not None:
                raise ConnectionError(self.launcher.error)
            if self.is_peer_gone():
                raise ConnectionError(f"rank {self.peer} has exited or has abandoned the state transfer")
            if time.monotonic() > until:
                return False
        return True


class MessageThread:
    """The thread that launches and polls all messages of one NCCL process group. All methods are thread-safe.

    The thread runs only during transfers. It works on the device's default stream, so the caller must first
    wait for any kernel on another stream that uses a message's memory.
    """

    def __init__(self, peers: PeerGroup, device: torch.device) -> None:
        if device == torch.device("cuda"):
            device = torch.device("cuda", torch.cuda.current_device())
        self._peers = peers
        self.device = device
        self.error: str | None = None
        """Why the process group can no longer send or receive, or None while it works."""
        self._changed = threading.Condition()
        self._writing = threading.Lock()
        self._queue: deque[NcclMessage] = deque()
        self._num_transfers = 0
        self._receives = self._runs = False

    def begin_transfer(self, *, receives: bool) -> bool:
        """Reserve the process group for a transfer until `end_transfer`. Return False if it is unavailable.

        Several transfers may send at once, but a receiving transfer needs exclusive use of the group.
        Otherwise, two ranks that fetch from each other would both queue a send behind a receive, and
        deadlock.
        """
        with self._changed:
            if self.error is not None or (self._num_transfers and (receives or self._receives)):
                return False
            if not self._runs:
                threading.Thread(target=self._run, name="transport-nccl", daemon=True).start()
            self._num_transfers += 1
            self._receives = receives
            self._runs = True
            self._changed.notify_all()
            return True

    def end_transfer(self) -> None:
        """Release the process group. If no other transfer is running, wait until GPU buffers are freed."""
        with self._changed:
            self._num_transfers -= 1
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._runs or self._num_transfers or self.error is not None)

    def submit(
        self, is_peer_gone: Callable[[], bool], pieces: list[torch.Tensor], peer: int, tag: int
    ) -> NcclMessage:
        """Queue a message of the current transfer. The message is the concatenation of `pieces`."""
        with self._changed:
            message = NcclMessage(self, self._receives, is_peer_gone, pieces, peer, tag)
            self._queue.append(message)
            self._changed.notify_all()
        return message

    def stop(self, why: str, abort: Callable[[], None]) -> None:
        """Make all pending messages fail, call `abort`, and wait until nothing writes to their tensors."""
        self._fail(why)
        abort()
        with self._writing:
            pass

    def _fail(self, why: str) -> None:
        with self._changed:
            self.error = self.error or why
            self._queue.clear()
            self._changed.notify_all()

    def _run(self) -> None:
        launched: deque[tuple[NcclMessage, Work, torch.Tensor | None]] = deque()
        buffers: list[torch.Tensor] = []
        try:
            if self.device.type == "cuda":
                torch.cuda.set_device(self.device)
            while True:
                with self._changed:
                    if self.error is not None or not self._num_transfers:
                        buffers.clear()
                        self._runs = False
                        self._changed.notify_all()
                        return
                    message = self._queue.popleft() if self._queue and len(launched) < IN_FLIGHT else None
                if message is not None:
                    launched.append((message, *self._launch(message, buffers)))
                elif launched and launched[0][1].is_completed():
                    self._finish(*launched.popleft(), buffers)
                else:
                    self._pause(len(launched))
        except Exception as error:  # backends raise different exception types
            self._fail(str(error) or repr(error))

    def _pause(self, num_launched: int) -> None:
        with self._changed:
            if self.error is None and self._num_transfers and (not self._queue or num_launched == IN_FLIGHT):
                self._changed.wait(POLL_S if num_launched else None)

    def _launch(self, message: NcclMessage, buffers: list[torch.Tensor]) -> tuple[Work, torch.Tensor | None]:
        """Start one send or receive. Return its `Work` handle and its temporary GPU buffer, or None."""
        tensor, *others = message.pieces
        buffer = None
        if others or tensor.device != self.device:
            sizes = [piece.numel() for piece in message.pieces]
            buffer = buffers.pop() if buffers else None
            if buffer is None or buffer.numel() < sum(sizes):
                buffer = torch.empty(sum(sizes), dtype=torch.uint8, device=self.device)
            tensor = buffer[: sum(sizes)]
            if not message.receives:
                for place, piece in zip(torch.split(tensor, sizes), message.pieces, strict=True):
                    place.copy_(piece)
        if self.error is not None:
            raise ConnectionError(self.error)
        begin = self._peers.recv if message.receives else self._peers.send
        return begin([tensor], message.peer, message.tag), buffer

    def _finish(
        self, message: NcclMessage, work: Work, buffer: torch.Tensor | None, buffers: list[torch.Tensor]
    ) -> None:
        """Mark a message as done after its NCCL operation has finished.

        If the message used a temporary `buffer`, received data is first copied out of it. The buffer is then
        added to `buffers` for reuse.
        """
        work.wait(_ENDED)  # raises if the operation has failed
        with self._writing:
            if self.error is not None:  # An aborted operation looks like a successful one.
                return
            if buffer is not None and message.receives:
                sizes = [piece.numel() for piece in message.pieces]
                for place, piece in zip(
                    torch.split(buffer[: sum(sizes)], sizes), message.pieces, strict=True
                ):
                    piece.copy_(place)
                for device in {piece.device for piece in message.pieces}:
                    wait_for_device(device)
        if buffer is not None:
            buffers.append(buffer)
        message.done.set()
