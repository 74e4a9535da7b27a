"""Transfer a whole state with send and receive on a `torch.distributed` process group instead of HTTP.

The fetching process (the joiner) asks one source over HTTP to send its state over the group. Large tensors
are sent in place, and small tensors are packed together into shared messages. As with gradients, there is no
checksum, because checksums would almost double the CPU time of a transfer over gloo. Differences between
sources would therefore go unnoticed, so all bytes come from a single source. The bytes are accepted only if
the source confirms that its memory did not change during the transfer.

Any data that the group fails to deliver is fetched over HTTP with checksums. The group is not used for
resharding. Nothing is pickled.

An NCCL group sends from device to device (`nccl.py`). A gloo group sends only host memory. It is not used for
tensors on a device, or when the source is on the same host and its memory can be read directly (`near.py`).

NCCL never reports that a peer has died or aborted, and gloo only sometimes (`gloo.py`). Both sides therefore
keep the HTTP connection of the request open, and abort when it closes too early. The joiner also gives up a
source that has gone silent (`joiner/watch.py`).

The caller owns the process group. This module aborts the group when an operation fails or is abandoned,
because the operation could otherwise still write into memory later.

A job with `transport="pg"` still uses HTTP in these cases:

* The transfer over the group fails or times out.
* The job uses DiLoCo or LocalSGD, or the source has another sharding layout.
* The joiner copies tensors while the others train, because it is not in the group yet.
* The group uses gloo, and there are more joiners than sources, the state has GPU tensors, or the source is on
  the same host.

The caller of `DistributedTransport.configure` must follow these rules with an NCCL group:

* Run a collective on the group first, so that it already has its communicator. If the group also has a gloo
  backend, pass `device="cuda"` to `Group.of`.
* Do not call NCCL on the same GPU during `fetch`, or between `publish` and `withdraw`, because the transport
  uses it from another thread.
* Set `TORCH_NCCL_ASYNC_ERROR_HANDLING=0`, or torch's watchdog terminates the process after a network error.
* If a peer fails during its first message, torch's call may block until it times out. The fetch continues
  over HTTP. Do not use or destroy the group afterwards.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import chain, count, pairwise
from typing import Final, Protocol, TypeVar
from urllib.parse import quote

import numpy as np
import torch
from torch.distributed import ProcessGroup, Work

from transport import gloo, wire
from transport.api import Progress
from transport.http import HTTPTransport
from transport.joiner.ask import SMALL_BODY, ask, checked_body
from transport.joiner.context import FetchContext, FetchSettings, Over
from transport.joiner.link import Garbled, Link, Lost
from transport.joiner.watch import SourceWatch
from transport.nccl import Batched, MessageThread, PeerGroup, device_of
from transport.source.memory import Memory
from transport.source.publication import Content, Sending
from transport.state.manifest import Manifest

logger = logging.getLogger(__name__)

LARGE: Final = 1 << 20
"""The minimum size in bytes of a tensor that is sent separately, not packed with other tensors."""
SHARED: Final = 2 << 20
"""The target size in bytes of a message into which several small tensors are packed."""
MESSAGE: Final = 16 << 20
"""The maximum size in bytes of one message when a large tensor is split into several messages."""
UNDER_WAY: Final = 4
"""The maximum number of messages in flight at once.

It is large enough to keep the process group busy, and small enough to limit the memory for temporary copies.
"""
MAX_STATES: Final = 1 << 10
"""The maximum number of transfers that one rank may receive at the same time.

Each transfer needs its own range of send/receive tags. This is the number of such ranges.
"""
TAGS: Final = 1 << 20

_Message = TypeVar("_Message", torch.Tensor, list[torch.Tensor])


class Pending(Protocol):
    """A handle for an asynchronous send or receive, like torch's `Work`."""

    def wait(self, timeout: timedelta, /) -> bool:
        """Wait for the operation. Raise an error or return False if it fails or times out."""


Begin = Callable[[list[torch.Tensor], int, int], Pending]
"""A function that begins a send or a receive, given the tensors, the other rank and the tag."""


class Group:
    """A process group and this process's rank in it. All methods are thread-safe.

    Args:
        name: a name that is the same on all members and unique to this group.
        abort: a function that fails all pending operations on the group, and returns when none of them can
            write into memory any more. torch's gloo group needs none. With any other group that has none,
            aborting takes up to `timeout_s`.
        timeout_s: the time limit for one message.
        device: the GPU of an NCCL group, or None for a group that sends host memory. An NCCL group needs
            `abort`, because an operation with a dead peer would otherwise never end.
    """

    def __init__(
        self,
        peers: PeerGroup,
        name: str,
        *,
        rank: int,
        size: int,
        abort: Callable[[], None] | None = None,
        timeout_s: float = 30.0,
        device: torch.device | str | None = None,
    ) -> None:
        if timeout_s <= 0:
            raise ValueError("timeout_s must be positive")
        if device is not None and abort is None:
            raise ValueError("a Group with a `device` uses NCCL and needs an `abort` function; pass `abort`")
        self.launcher = None if device is None else MessageThread(peers, torch.device(device))
        """The thread that sends and receives on an NCCL group, or None for a group that sends host memory."""
        self.name = name
        self.rank = rank
        self.size = size
        self.peers = peers
        self.timeout_s = timeout_s
        self.ended = False
        """Whether the group has been aborted and must not be used any more."""
        self._abort = abort
        self._lock = threading.RLock()
        self._states = count()

    @classmethod
    def of(
        cls,
        group: ProcessGroup,
        name: str,
        *,
        abort: Callable[[], None] | None = None,
        timeout_s: float = 30.0,
        device: torch.device | str | None = None,
    ) -> Group:
        """Wrap a torch process group that uses gloo or NCCL.

        A group with both backends uses gloo, unless you pass its GPU as `device`. For NCCL, `abort` defaults
        to the backend's own `abort`.

        Raises:
            ValueError: the NCCL group has no communicator yet, or `device` does not belong to an NCCL group.
        """
        peers: PeerGroup = group
        device = device_of(group) if device is None else torch.device(device)
        if device is not None:
            peers = Batched.of(group, device, abort)
            abort = peers.abort
        rank = group.rank()
        size = group.size()
        return cls(peers, name, rank=rank, size=size, abort=abort, timeout_s=timeout_s, device=device)

    @property
    def label(self) -> str:
        """The group's name and backend, as sent in an HTTP request. Both sides must have the same label."""
        return self.name if self.launcher is None else f"{self.name} (nccl)"

    def new_tag(self) -> int:
        """Reserve a range of message tags for the transfer of one state, and return the first tag."""
        return next(self._states) % MAX_STATES * TAGS

    def abort(self, why: str = "a pending message was abandoned") -> None:
        """Stop using the group, and make all its pending operations fail.

        If another thread is already aborting the group, wait until it has finished.
        """
        with self._lock:
            ended = self.ended
            self.ended = True
            if ended:
                return
            logger.warning("aborting process group %s during a state transfer: %s", self.name, why)
            abort = self._abort or (lambda: None)
            if self.launcher is None:
                abort()
            else:
                self.launcher.stop(why, abort)

    def sending(self, is_peer_gone: Callable[[], bool]) -> Begin:
        """Return the function with which `move` begins a send."""
        return self._begin(self.peers.send, is_peer_gone)

    def receiving(self, is_peer_gone: Callable[[], bool]) -> Begin:
        """Return the function with which `move` begins a receive."""
        return self._begin(self.peers.recv, is_peer_gone)

    def _begin(self, on_host: Callable[..., Work], is_peer_gone: Callable[[], bool]) -> Begin:
        if self.launcher is not None:
            return partial(self.launcher.submit, is_peer_gone)
        return partial(gloo.GlooMessage, on_host, lambda: self.ended, is_peer_gone)

    def move(
        self,
        begin: Begin,
        other: int,
        tag: int,
        tensors: Iterable[_Message],
        deadline: float = float("inf"),
    ) -> Generator[_Message, None, None]:
        """Send or receive tensors, a few at a time, and yield each tensor when it is complete.

        If an operation fails or times out, the group is aborted and `Lost` is raised. The group is also
        aborted if the caller stops iterating. A list of tensors is passed to `begin` as one message.
        """
        under_way: deque[tuple[Pending, _Message]] = deque()

        def wait() -> _Message:
            work, tensor = under_way[0]
            left = max(0.001, deadline - time.monotonic())
            if not work.wait(timedelta(seconds=min(self.timeout_s, left))):
                raise TimeoutError("the message timed out")
            if self.ended:
                raise ConnectionError("the process group was aborted")
            under_way.popleft()
            return tensor

        try:
            for each, tensor in zip(count(tag), tensors, strict=False):
                pieces = tensor if isinstance(tensor, list) else [tensor]
                under_way.append((begin(pieces, other, each), tensor))
                if len(under_way) == UNDER_WAY:
                    yield wait()
            while under_way:
                yield wait()
        except BaseException as error:  # backends raise different exception types
            self.abort(str(error) or "a pending message was abandoned")
            for work, _ in under_way:  # wait until these have failed too and no longer use their memory
                with contextlib.suppress(Exception):
                    work.wait(timedelta(seconds=self.timeout_s))
            if not isinstance(error, Exception):
                raise
            raise Lost(f"a message over the process group failed: {error}") from error


class DistributedTransport(HTTPTransport):
    """An `HTTPTransport` that transfers whole states over a process group instead of HTTP when it can.

    The sending process and the receiving process must both be members of the group.
    """

    _group: Group | None = None

    def configure(self, group: Group | None) -> None:
        """Set the group, such as one from `Group.of`, for later transfers. With None, all data uses HTTP."""
        self._group = group
        self.sender = self._send

    def _settings(
        self, deadline_s: float, progress: Callable[[Progress], None] | None, reuse: bool
    ) -> FetchSettings:
        settings = super()._settings(deadline_s, progress, reuse)
        group = self._group
        if group is None:
            return settings
        return replace(settings, stream=partial(self._take, group), to_device=group.launcher is not None)

    def _take(self, group: Group, context: FetchContext) -> Generator[int, None, None]:
        """Receive the whole state over the process group, and yield the size of each message.

        This process first asks one source over HTTP to start sending. Nothing is yielded if the source or
        this process cannot use the group.
        """
        manifest, _, destination = context.work
        launcher = group.launcher
        if group.ended or (launcher is None and not destination.in_place(0, manifest.size)):
            return
        assert context.reference is not None
        with ExitStack() as stack:
            link = context.new_link(context.reference)
            stack.callback(context.drop_link, link)
            link.open()
            if launcher is not None:
                if not launcher.begin_transfer(receives=True):
                    return
                stack.callback(launcher.end_transfer)
            elif self._same_host and link.is_local:
                return  # Reading the source's memory directly is faster than gloo.
            context.hold(group)
            stack.callback(context.let_go, group)
            tag = group.new_tag()
            source = _request(group, context, link, tag)
            if source is None:
                return
            watch = SourceWatch(context, context.reference, link)
            receive = _receive_on_host if launcher is None else _receive_on_device
            with closing(receive(group, context, group.receiving(watch.is_gone), source, tag)) as received:
                for nbytes in received:
                    yield nbytes
                    watch.restart()

    def _send(self, content: Content, label: str, to: int, tag: int) -> Sending | None:
        """Prepare to send the whole state to rank `to` of the process group.

        Return None if the group cannot be used for this transfer.
        """
        group = self._group
        if group is None or group.ended or label != group.label or to == group.rank:
            return None
        if not (0 <= to < group.size and 0 <= tag < MAX_STATES * TAGS):
            return None
        # Read this before calling `has`, because `withdraw` may replace it with a partial copy.
        memory = content.memory
        launcher = group.launcher
        if not content.has(0, content.manifest.size) or (launcher is None and not memory.on_cpu):
            return None
        lasting = ExitStack()  # held until the state has been sent
        lasting.enter_context(memory.reading(group.abort))

        def send(is_gone: Callable[[], bool] | None) -> None:
            with lasting:
                try:
                    _send_state(group, content, memory, to, tag, is_gone)
                except Lost as error:
                    logger.info("version %s was not sent to rank %d: %s", content.version, to, error)

        if launcher is not None:
            with ExitStack() as unless_begun:
                unless_begun.callback(lasting.close)
                if not launcher.begin_transfer(receives=False):
                    return None
                unless_begun.pop_all()
            lasting.callback(launcher.end_transfer)
        return Sending(group.rank, send)


def _request(group: Group, context: FetchContext, link: Link, tag: int) -> int | None:
    """Ask a source to send its state over the process group. Return its rank, or None if it declines."""
    manifest, _, _ = context.work
    what = context.route("sent", f"to={group.rank}&tag={tag}&group={quote(group.label, safe='')}")
    try:
        reply = ask(link, context.version, what, {"If-Match": f'"{manifest.etag}"'})
        answer = checked_body(link, reply, SMALL_BODY)
        if answer and not (answer.isdigit() and int(answer) < group.size):
            raise Garbled("the source reported an invalid rank in the process group")
    except (Lost, Garbled, Over, wire.PeerStalled) as error:
        group.abort(f"the request to a source failed, but the source may still be sending: {error!r}")
        raise
    return int(answer) if answer else None


def _send_state(
    group: Group, content: Content, memory: Memory, to: int, tag: int, is_gone: Callable[[], bool] | None
) -> None:
    """Send a state. `is_gone` returns whether the receiver has closed its HTTP connection."""
    spans = messages(content.manifest)
    parts: Iterable[list[torch.Tensor]]
    if group.launcher is None:
        parts = ([_gather(content.views(memory, *each))] for each in spans)
        seal = _seal()
    else:
        parts = chain([[_opening()]], (content.tensors(memory, *each) for each in spans))
        seal = _device_seal(tag)
    for _ in group.move(group.sending(is_gone or (lambda: False)), to, tag + 1, parts):
        pass
    # The receiver closes the connection as soon as it has the seal, so that is no longer a sign of failure.
    for _ in group.move(group.sending(lambda: False), to, tag, [seal]):
        pass
    # A send completes before its receive. The receiver would abort if `withdraw` closed the connection now.
    until = time.monotonic() + group.timeout_s
    while not (is_gone is None or is_gone() or group.ended or time.monotonic() > until):
        time.sleep(0.001)


def _receive_on_host(
    group: Group, context: FetchContext, begin: Begin, source: int, tag: int
) -> Generator[int, None, None]:
    manifest, _, destination = context.work
    places = (_place(destination.views(*each)) for each in messages(manifest))
    with closing(group.move(begin, source, tag + 1, places, context.deadline)) as received:
        for (start, end), tensor in zip(messages(manifest), received, strict=True):
            _spread(tensor, destination.views(start, end))
            yield end - start
    for _ in group.move(begin, source, tag, [_seal()], context.deadline):
        pass


def _receive_on_device(
    group: Group, context: FetchContext, begin: Begin, source: int, tag: int
) -> Generator[int, None, None]:
    manifest, _, destination = context.work
    places = chain([[_opening()]], (destination.tensors(*each) for each in messages(manifest)))
    with closing(group.move(begin, source, tag + 1, places, context.deadline)) as received:
        next(received)
        for pieces in received:
            yield sum(piece.numel() for piece in pieces)
    expected = _device_seal(tag)
    (seal,) = group.move(begin, source, tag, [torch.zeros_like(expected)], context.deadline)
    if not torch.equal(seal, expected):
        group.abort("the source did not confirm that its tensors stayed unchanged during the transfer")
        raise Lost("the source did not confirm the data that it sent over the process group")


def messages(manifest: Manifest) -> Iterator[tuple[int, int]]:
    """Split the state's bytes into messages, and yield the byte range of each message.

    Large tensors are split, and small tensors are packed together. The sender and the receiver both call this
    function, so their sends and receives match.
    """
    start = 0
    for block in manifest.blocks:
        end = block.offset + block.nbytes
        if block.nbytes >= LARGE:
            if start < block.offset:
                yield start, block.offset
            yield from pairwise([*range(block.offset, end, MESSAGE), end])
            start = end
        elif end - start >= SHARED:
            yield start, end
            start = end
    if start < manifest.size:
        yield start, manifest.size


def _seal() -> torch.Tensor:
    """Return the one-byte message that ends a transfer.

    The source sends it after all data. Its arrival tells the receiver that the source's tensors did not
    change during the transfer.
    """
    return torch.zeros(1, dtype=torch.uint8, device="cpu")


def _opening() -> torch.Tensor:
    """Return the one-byte dummy message that begins a transfer over NCCL.

    The first message between two ranks sets up their connection, and may arrive even after an abort (see
    `Batched.abort`). If that message carried real data, it could overwrite a tensor that is in use again.
    """
    return torch.zeros(1, dtype=torch.uint8, device="cpu")


def _device_seal(tag: int) -> torch.Tensor:
    """Return the message that ends an NCCL transfer and confirms that the source's tensors did not change.

    The receiver checks the content, because an aborted NCCL receive completes without its data.
    """
    return torch.tensor(list(f"end of {tag:010d}".encode()), dtype=torch.uint8, device="cpu")


def _tensor(view: memoryview) -> torch.Tensor:
    return torch.frombuffer(view, dtype=torch.uint8)


def _place(views: Sequence[memoryview]) -> torch.Tensor:
    """Return the tensor to receive a message into.

    If the destination `views` are one contiguous range, the tensor shares their memory. Otherwise it is a
    temporary buffer.
    """
    if len(views) == 1:
        return _tensor(views[0])
    return torch.empty(sum(map(len, views)), dtype=torch.uint8, device="cpu")


def _spread(received: torch.Tensor, views: Sequence[memoryview]) -> None:
    """Copy a received message that packs several tensors into the memory of those tensors."""
    at = 0
    if len(views) > 1:
        for view in views:
            # torch would split this small copy among threads, which start late on a busy host.
            np.copyto(np.frombuffer(view, np.uint8), received.numpy()[at : at + len(view)])
            at += len(view)


def _gather(views: Iterable[memoryview]) -> torch.Tensor:
    """Combine memory views into one tensor to send. The data is copied only if there are several views."""
    first, *others = views
    if not others:
        return _tensor(first)
    return torch.from_numpy(np.concatenate([np.frombuffer(view, np.uint8) for view in (first, *others)]))
