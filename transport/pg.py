"""Transfer a whole state with send and receive on a `torch.distributed` process group instead of HTTP.

The fetching process (the joiner) asks one source over HTTP to send its state over the group. Large tensors
are sent in place, and small tensors are packed together into shared messages. As with gradients, there is no
checksum, and integrity relies on TCP. All bytes therefore come from a single source, because a different
source might hold diverged data. The bytes are accepted only if the source confirms that its memory did not
change during the transfer.

Any data that the group fails to deliver is fetched over HTTP with checksums. The group is not used for
resharding, for tensors on a device, or when the source is on the same host and its memory can be read
directly (`near.py`). Nothing is pickled.

The caller owns the process group. This module aborts the group when an operation fails or is abandoned,
because the operation could otherwise still write into memory later.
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
from itertools import count, pairwise
from typing import Final, Protocol
from urllib.parse import quote

import numpy as np
import torch
from torch.distributed import ProcessGroup, Work

from transport import wire
from transport.api import Progress
from transport.compat import WrappingTransport, deprecated
from transport.http import HTTPTransport
from transport.joiner.ask import SMALL_BODY, ask, checked_body
from transport.joiner.context import FetchContext, Over, Settings
from transport.joiner.link import Garbled, Lost
from transport.source.publication import Content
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


class Peers(Protocol):
    """The methods of a process group that this module uses."""

    def send(self, tensors: list[torch.Tensor], to: int, tag: int, /) -> Work:
        """Begin to send a tensor."""

    def recv(self, tensors: list[torch.Tensor], source: int, tag: int, /) -> Work:
        """Begin to receive a tensor, in place."""


class Group:
    """A process group and this process's rank in it. All methods are thread-safe.

    Args:
        name: a name that is the same on all members and unique to this group.
        abort: a function that fails all pending operations on the group, and returns when none of them can
            write into memory any more. Without it, aborting takes up to `timeout_s`.
        timeout_s: the time limit for one message.
    """

    def __init__(
        self,
        peers: Peers,
        name: str,
        *,
        rank: int,
        size: int,
        abort: Callable[[], None] | None = None,
        timeout_s: float = 30.0,
    ) -> None:
        if timeout_s <= 0:
            raise ValueError("timeout_s must be positive")
        self.name, self.rank, self.size = name, rank, size
        self.peers, self.timeout_s = peers, timeout_s
        self.ended = False
        """Whether the group has been aborted and must not be used any more."""
        self._abort = abort
        self._lock = threading.Lock()
        self._states = count()

    @classmethod
    def of(
        cls,
        group: ProcessGroup,
        name: str,
        *,
        abort: Callable[[], None] | None = None,
        timeout_s: float = 30.0,
    ) -> Group:
        """Wrap a torch process group that sends CPU tensors."""
        return cls(group, name, rank=group.rank(), size=group.size(), abort=abort, timeout_s=timeout_s)

    def new_tag(self) -> int:
        """Reserve a range of message tags for the transfer of one state, and return the first tag."""
        return next(self._states) % MAX_STATES * TAGS

    def cut(self, why: str = "a pending message was abandoned") -> None:
        """Stop using the group, and make all its pending operations fail."""
        with self._lock:
            ended, self.ended = self.ended, True
        if ended:
            return
        logger.warning(
            "aborting process group %s and transferring the rest of the state over HTTP; the cause was: %s",
            self.name,
            why,
        )
        if self._abort is not None:
            self._abort()

    def move(
        self,
        begin: Callable[[list[torch.Tensor], int, int], Work],
        other: int,
        tag: int,
        tensors: Iterable[torch.Tensor],
        deadline: float = float("inf"),
    ) -> Generator[torch.Tensor, None, None]:
        """Send or receive tensors, a few at a time, and yield each tensor when it is complete.

        If an operation fails or times out, the group is aborted and `Lost` is raised. The group is also
        aborted if the caller stops iterating.
        """
        under_way: deque[tuple[Work, torch.Tensor]] = deque()

        def wait() -> torch.Tensor:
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
                under_way.append((begin([tensor], other, each), tensor))
                if len(under_way) == UNDER_WAY:
                    yield wait()
            while under_way:
                yield wait()
        except BaseException as error:  # backends raise different exception types
            self.cut(str(error) or "a pending message was abandoned")
            for work, _ in under_way:  # wait until these have failed too and no longer use their memory
                with contextlib.suppress(Exception):
                    work.wait(timedelta(seconds=self.timeout_s))
            if not isinstance(error, Exception):
                raise
            raise Lost(f"a message over the process group failed: {error}") from error


class DistributedTransport(WrappingTransport, HTTPTransport):
    """An `HTTPTransport` that transfers whole states over a process group instead of HTTP when it can.

    The sending process and the receiving process must both be members of the group.
    """

    _group: Group | None = None

    def configure(
        self, group: Group | ProcessGroup | None, name: str = "", *, abort: Callable[[], None] | None = None
    ) -> None:
        """Set the process group to use for later transfers. With None, all data is sent over HTTP.

        Pass a `Group`, for example from `Group.of`. Passing a torch process group together with `name` and
        `abort` is deprecated.
        """
        if not isinstance(group, Group | None):
            deprecated("configure(process_group, name)", "pass transport.pg.Group.of(process_group, name)")
            group = Group.of(group, name, abort=abort, timeout_s=self._timeout_s)
        self._group, self.sender = group, self._send

    def _settings(self, progress: Callable[[Progress], None] | None) -> Settings:
        settings = super()._settings(progress)
        return settings if self._group is None else replace(settings, stream=partial(self._take, self._group))

    def _take(self, group: Group, context: FetchContext) -> Generator[int, None, None]:
        """Receive the whole state over the process group, and yield the size of each message.

        An HTTP request asks the source that sent the manifest to start sending. Nothing is yielded if that
        source cannot use the group. The group is also skipped for a source on this host whose memory can be
        read directly.
        """
        manifest, _, destination = context.work
        assert context.reference is not None
        link = context.new_link(context.reference)
        try:
            link.open()
            if group.ended or (self._same_host and link.is_local):
                return
            context.hold(group)
            tag = group.new_tag()
            what = context.route("sent", f"to={group.rank}&tag={tag}&group={quote(group.name, safe='')}")
            try:
                reply = ask(link, context.version, what, {"If-Match": f'"{manifest.etag}"'})
                answer = checked_body(link, reply, SMALL_BODY)
                if answer and not (answer.isdigit() and int(answer) < group.size):
                    raise Garbled("the source reported an invalid rank in the process group")
            except (Lost, Garbled, Over, wire.Stalled) as error:
                group.cut(f"the request to a source failed, but the source may still be sending: {error!r}")
                raise
            if not answer:
                return
            receive = partial(group.move, group.peers.recv, int(answer), deadline=context.deadline)
            places = (_place(destination.views(*each)) for each in messages(manifest))
            with closing(receive(tag + 1, places)) as received:
                for (start, end), tensor in zip(messages(manifest), received, strict=True):
                    _spread(tensor, destination.views(start, end))
                    yield end - start
            for _ in receive(tag, [_seal()]):
                pass
        finally:
            context.let_go(group)
            context.drop_link(link)

    def _send(self, publication: Content, name: str, to: int, tag: int) -> int | None:
        """Start a background thread that sends the whole state to rank `to` of the process group.

        Return this process's rank, so that the receiver knows whom to receive from. Return None if the group
        cannot be used for this transfer.
        """
        group = self._group
        if group is None or group.ended or name != group.name or to == group.rank:
            return None
        if not (0 <= to < group.size and 0 <= tag < MAX_STATES * TAGS and publication.memory.on_cpu):
            return None
        # Read this before calling `has`, because `withdraw` may replace it with a partial copy.
        source = publication.memory
        if not publication.has(0, publication.manifest.size):
            return None
        lasting = ExitStack()  # held until the state has been sent
        memory = lasting.enter_context(source.reading(group.cut))

        def work() -> None:
            parts = (_gather(publication.views(memory, *each)) for each in messages(publication.manifest))
            with lasting:
                try:
                    for number, tensors in ((tag + 1, parts), (tag, iter([_seal()]))):
                        for _ in group.move(group.peers.send, to, number, tensors):
                            pass
                except Lost as error:
                    logger.info("version %s was not sent to rank %d: %s", publication.version, to, error)

        try:
            self._pool.start(work, "transport-send")
        except BaseException:
            lasting.close()
            raise
        return group.rank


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
    for view in views if len(views) > 1 else ():
        # torch would split this small copy among threads, which start late on a busy host.
        np.copyto(np.frombuffer(view, np.uint8), received.numpy()[at : at + len(view)])
        at += len(view)


def _gather(views: Iterable[memoryview]) -> torch.Tensor:
    """Combine memory views into one tensor to send. The data is copied only if there are several views."""
    first, *others = views
    if not others:
        return _tensor(first)
    return torch.from_numpy(np.concatenate([np.frombuffer(view, np.uint8) for view in (first, *others)]))
