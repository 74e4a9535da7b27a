"""A whole state by send and receive on a `torch.distributed` process group, in place of HTTP answers.

The joiner asks one source over HTTP to send its state there. Large tensors go from place to place, small ones
are copied, to share a message. No checksum is made of these bytes: like gradients, which travel over the same
kind of group, they are trusted to TCP. So they come from one source alone, since others may hold other bits;
and only memory that the source kept as it was until the last byte counts.

What the group does not deliver comes over HTTP, verified; so does what is only a part of a state, what lies
on a device, and what a source on this machine can hand over (`near.py`). Nothing is pickled.

The group is the caller's. An operation on it that failed, or for which nobody waits any more, could still
write into memory: then the group is aborted.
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
from transport.source.publication import Publication
from transport.state.manifest import Manifest

logger = logging.getLogger(__name__)

LARGE: Final = 1 << 20
"""Bytes from which on a tensor has messages of its own."""
SHARED: Final = 2 << 20
"""Bytes of the smaller ones that go together."""
MESSAGE: Final = 16 << 20
"""Of a large tensor, at most."""
UNDER_WAY: Final = 4
"""Messages at a time: the next must be there when one ends, and copies take memory."""
MAX_STATES: Final = 1 << 10
"""That one member may receive at once; each has tags of its own."""
TAGS: Final = 1 << 20


class Peers(Protocol):
    """What is used of a process group."""

    def send(self, tensors: list[torch.Tensor], to: int, tag: int, /) -> Work:
        """Begin to send a tensor."""

    def recv(self, tensors: list[torch.Tensor], source: int, tag: int, /) -> Work:
        """Begin to receive a tensor, in place."""


class Group:
    """A process group, and this process's place in it. All methods may be called from any thread.

    Args:
        name: equal at all its members, and new for each new group.
        abort: makes all that is under way on the group fail, and returns when nothing can write into
            memory any more. Without it that takes up to `timeout_s`.
        timeout_s: the longest wait for one message.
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
        """It is used no more."""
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
        """Use a process group of torch; its tensors are on the CPU."""
        return cls(group, name, rank=group.rank(), size=group.size(), abort=abort, timeout_s=timeout_s)

    def new_tag(self) -> int:
        """Return the first tag for the messages of a state."""
        return next(self._states) % MAX_STATES * TAGS

    def cut(self, why: str = "nobody waits for a message any more") -> None:
        """Use the group no more, and let all that is under way on it fail."""
        with self._lock:
            ended, self.ended = self.ended, True
        if ended:
            return
        logger.warning("process group %s is given up, the rest goes over HTTP: %s", self.name, why)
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
        """Send tensors to another member, or receive them, a few at a time; yield each once that is done.

        If one fails or takes too long, or the caller wants no more, the group ends; `Lost` says why.
        """
        under_way: deque[tuple[Work, torch.Tensor]] = deque()

        def wait() -> torch.Tensor:
            work, tensor = under_way[0]
            left = max(0.001, deadline - time.monotonic())
            if not work.wait(timedelta(seconds=min(self.timeout_s, left))):
                raise TimeoutError("it was not done in time")
            if self.ended:
                raise ConnectionError("the group is used no more")
            under_way.popleft()
            return tensor

        try:
            for each, tensor in zip(count(tag), tensors, strict=False):
                under_way.append((begin([tensor], other, each), tensor))
                if len(under_way) == UNDER_WAY:
                    yield wait()
            while under_way:
                yield wait()
        except BaseException as error:  # of whatever kind the group's are
            self.cut(str(error) or "nobody waits for a message any more")
            for work, _ in under_way:  # it fails, too, and then uses no memory any more
                with contextlib.suppress(Exception):
                    work.wait(timedelta(seconds=self.timeout_s))
            if not isinstance(error, Exception):
                raise
            raise Lost(f"a message over the process group failed: {error}") from error


class DistributedTransport(WrappingTransport, HTTPTransport):
    """An `HTTPTransport` that receives whole states over a process group, if the source is in it, too."""

    _group: Group | None = None

    def configure(
        self, group: Group | ProcessGroup | None, name: str = "", *, abort: Callable[[], None] | None = None
    ) -> None:
        """Use this group from now on; with None, all bytes are sent over HTTP.

        Passing a torch process group with `name` and `abort` is deprecated in favor of `Group.of`.
        """
        if not isinstance(group, Group | None):
            deprecated("configure(process_group, name)", "pass transport.pg.Group.of(process_group, name)")
            group = Group.of(group, name, abort=abort, timeout_s=self._timeout_s)
        self._group, self.sender = group, self._send

    def _settings(self, progress: Callable[[Progress], None] | None) -> Settings:
        settings = super()._settings(progress)
        return settings if self._group is None else replace(settings, stream=partial(self._take, self._group))

    def _take(self, group: Group, context: FetchContext) -> Generator[int, None, None]:
        """Receive the whole state from the reference; yield the bytes of each message that has come.

        That is nothing if the source does not send it there, or is better asked for its memory.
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
            what = f"sent?to={group.rank}&tag={tag}&group={quote(group.name, safe='')}"
            try:
                reply = ask(link, context.version, what, {"If-Match": f'"{manifest.etag}"'})
                answer = checked_body(link, reply, SMALL_BODY)
                if answer and not (answer.isdigit() and int(answer) < group.size):
                    raise Garbled("it does not say which member of the process group it is")
            except (Lost, Garbled, Over, wire.Stalled) as error:
                group.cut(f"a source may be sending what nobody waits for: {error!r}")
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

    def _send(self, publication: Publication, name: str, to: int, tag: int) -> int | None:
        """Begin to send a whole state to a member of the group; return our rank, None if that cannot be."""
        group = self._group
        if group is None or group.ended or name != group.name or to == group.rank:
            return None
        if not (0 <= to < group.size and 0 <= tag < MAX_STATES * TAGS and publication.memory.on_cpu):
            return None
        # Before it is asked what it has: it may be exchanged for a copy of what others are owed.
        source = publication.memory
        if not publication.has(0, publication.manifest.size):
            return None
        lasting = ExitStack()  # until it is sent
        memory = lasting.enter_context(source.reading(group.cut))

        def work() -> None:
            parts = (_gather(memory.views(*each)) for each in messages(publication.manifest))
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
    """Yield from which byte of the state to which each message goes; both sides find the same."""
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
    """Return the last message: it is sent if the memory was as published until all else had been sent."""
    return torch.zeros(1, dtype=torch.uint8, device="cpu")


def _tensor(view: memoryview) -> torch.Tensor:
    return torch.frombuffer(view, dtype=torch.uint8)


def _place(views: Sequence[memoryview]) -> torch.Tensor:
    """Return where to receive a message: its place if that is in one piece."""
    if len(views) == 1:
        return _tensor(views[0])
    return torch.empty(sum(map(len, views)), dtype=torch.uint8, device="cpu")


def _spread(received: torch.Tensor, views: Sequence[memoryview]) -> None:
    """Copy a message that several tensors share to their places."""
    at = 0
    for view in views if len(views) > 1 else ():
        # Not by torch: it would divide so little among threads, which come late on a busy machine.
        np.copyto(np.frombuffer(view, np.uint8), received.numpy()[at : at + len(view)])
        at += len(view)


def _gather(views: Iterable[memoryview]) -> torch.Tensor:
    """Return a message: the memory itself if it is in one piece, else a copy."""
    first, *others = views
    if not others:
        return _tensor(first)
    return torch.from_numpy(np.concatenate([np.frombuffer(view, np.uint8) for view in (first, *others)]))
