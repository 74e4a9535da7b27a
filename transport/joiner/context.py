"""Hold the state that the threads of one fetch share: the sources, the missing chunks and the result.

This module decides when to stop using a source, and whether a received chunk is accepted or fetched again. It
opens no connections itself. The condition variable `FetchContext.changed` guards all fields.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol

from transport.api import Progress
from transport.errors import ChecksumError, SourceError
from transport.joiner.ledger import Checklist, Mask
from transport.joiner.link import Link
from transport.joiner.reshard import Selection
from transport.joiner.swarm import Swarm, SwarmPeer
from transport.source.publication import Publication
from transport.state.destination import Destination
from transport.state.manifest import Manifest, checksum
from transport.state.pieces import JoinedPieces
from transport.threadpool import Task, ThreadPool

logger = logging.getLogger(__name__)

MAX_BAD: Final = 2
"""The number of chunks with a wrong checksum after which a source is dropped."""
END_WAIT_S: Final = 5.0
NOT_ASKED: Final = "not asked yet"


class Abortable(Protocol):
    """An object, such as a connection, whose blocking calls another thread can interrupt with `abort`."""

    def abort(self) -> None:
        """Interrupt the blocked thread immediately. Any thread may call this method."""


class Over(Exception):
    """The fetch has ended, successfully or not, so its threads must exit."""


@dataclass(slots=True)
class Source:
    """The status and statistics of one source during a fetch."""

    address: str
    turn: int
    ready: bool = False
    """Whether the source is ready for data requests.

    The source must first confirm that it has the requested version. Its bytes must also be arranged as the
    fetch expects.
    """
    dead: SourceError | None = None
    last: str = NOT_ASKED
    num_lost: int = 0
    num_stalls: int = 0
    total_lost: int = 0
    total_stalls: int = 0
    num_bad: int = 0
    audit_failures: int = 0
    num_busy: int = 0
    """The number of connections that are currently receiving data from the source."""
    bytes_received: int = 0
    busy_s: float = 0.0
    resume_at: float = 0.0
    peer: SwarmPeer | None = None
    """The download progress of a source that is itself still fetching the state.

    Such a source serves only the chunks that it has verified. The value is None for an ordinary source.
    """

    def received(self, nbytes: int) -> None:
        """Record that the source has sent `nbytes` more bytes."""
        self.bytes_received += nbytes
        if self.dead is None:
            self.last = "was sending"

    @property
    def report(self) -> str:
        """Describe the source's last activity and its failure counts, for use in an error message."""
        counts = {"times silent": self.total_stalls, "connections lost": self.total_lost}
        details = [f"{self.bytes_received} bytes received"] if self.bytes_received else []
        details += [f"{count} {what}" for what, count in counts.items() if count > 1 or (count and details)]
        return f"{self.last} ({', '.join(details)})" if details else self.last

    @property
    def rate(self) -> float:
        """Return the source's average transfer rate per connection in bytes per second, or 0 if unknown."""
        return self.bytes_received / self.busy_s if self.busy_s > 0 else 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchSettings:
    """The settings of a fetch."""

    make_link: Callable[..., Link]
    """A function that creates a `Link` from an address and the keyword argument `check`."""
    pool: ThreadPool
    streams: int
    stall_s: float
    deadline_s: float
    progress: Callable[[Progress], None] | None = None
    """An optional function that receives the progress on the calling thread."""
    reuse: bool = False
    """Whether to skip the tensors that the destination already holds."""
    in_use: bool = False
    """Whether training continues meanwhile. Copies to a GPU then do not wait for its kernels."""
    min_rate: float = 0.0
    """The rate in bytes per second below which a warning about a source is logged."""
    stream: Callable[[FetchContext], Generator[int, None, None]] | None = None
    """An optional alternative to downloading the state chunk by chunk over HTTP.

    The function receives the whole state at once, for example over a process group. It verifies no checksums.
    It is a generator, and yields the size in bytes of each piece that arrives.
    """
    to_device: bool = False
    """Whether the receiving function in the field `stream` can write directly to GPU memory."""
    paced: bool = False
    """Whether to download from other hosts on one connection and in short bursts; see `paced.py`."""
    verifies: bool = True
    """Whether to compare each chunk with the source's checksum, which a changing tensor would not match."""
    fault_level: int = logging.WARNING
    """The log level for a wrong checksum and for a source that is dropped."""
    slow_s: float = 0.5
    """The grace period in seconds for a slow request while other connections are idle.

    A request that is late by more than this period may be cancelled. Another source then sends the rest of
    the data.
    """


class FetchContext:
    """The shared state of one fetch. Any thread may call its methods."""

    def __init__(self, sources: Sequence[str], version: str, settings: FetchSettings) -> None:
        self.version = version
        self.settings = settings
        self.started = time.monotonic()
        self.deadline = self.started + settings.deadline_s
        self.found = self.started
        """The time at which the first source answered with a description of the state.

        Before that time, the fetch was only waiting for a source.
        """
        self.changed = threading.Condition()
        self.sources = [Source(address, turn) for turn, address in enumerate(dict.fromkeys(sources))]
        self.peers: list[Source] = []
        """The other processes that are fetching the same version.

        Each of them serves the chunks that it already has.
        """
        self.swarm: Swarm | None = None
        self.publication: Publication | None = None
        """The part of the state that this process offers to others while it is still downloading.

        Each chunk is added once its checksum is verified. Other processes that need the same version can then
        get the chunk from here.
        """
        self.manifest: Manifest | None = None
        """The description of the data to download.

        It normally describes the whole state. If the attribute `part` or `selection` is set, it describes
        only that subset.
        """
        self.etag = ""
        """A hash of how the state's bytes are arranged. All sources must report the same hash."""
        self.part: JoinedPieces | None = None
        """The parts of the state that must be downloaded, if the local tensors already hold the rest."""
        self.reference: Source | None = None
        """The source that described the state to this process, by sending the manifest.

        This source is also the first choice for the checksums.
        """
        self.destination: Destination | None = None
        self.selection: Selection | None = None
        """The tensor slices to download, when this rank needs only part of the state.

        This is used for resharding. None means that the whole state is downloaded.
        """
        self.ledger: Checklist | None = None
        self.hurry = False
        """True once any source has had a problem.

        Sources are normally contacted one after another with a short delay. When this flag is set, the
        remaining sources are contacted immediately.
        """
        self.begun = False
        """Whether the download threads may start to request data.

        They wait until the destination tensors are prepared.
        """
        self.num_workers = 0
        self.num_idle = 0
        """The number of download threads that currently have no chunk to request."""
        self.bytes_done = 0
        """The number of bytes that are verified and in the destination, whether received or reused."""
        self.bytes_kept = 0
        """How many of the `bytes_done` bytes the destination already held before the fetch."""
        self.bytes_skipped = 0
        """The number of bytes that are not requested at all, because the destination already holds them."""
        self.bytes_over_group = 0
        """How many of the `bytes_done` bytes came over a process group; 0 if that transfer failed."""
        self.failure: BaseException | None = None
        self.over = False
        self._idle_links: dict[str, Link] = {}
        """The idle connections that are kept open for reuse, keyed by the source's address."""
        self._held: set[Abortable] = set()
        self._tasks: list[Task] = []

    @property
    def work(self) -> tuple[Manifest, Checklist, Destination]:
        """Return the three objects that a download thread needs.

        The manifest describes the state. The ledger records which chunks are still missing. The destination
        is the memory to write to. All three must already exist.
        """
        assert self.manifest is not None
        assert self.ledger is not None
        assert self.destination is not None
        return self.manifest, self.ledger, self.destination

    def route(self, name: str, query: str = "") -> str:
        """Return the URL path and query for a request to a source.

        If only part of the state is being downloaded, the query names that part.
        """
        if self.part is not None:
            query = f"{query}&part={self.part.choice}".lstrip("&")
        return f"{name}?{query}" if query else name

    def adopt(self, version: str) -> bool:
        """Choose the version to download, if the caller of the fetch did not name one.

        The first version that a source reports is used. Return True if this call made the choice.
        """
        with self.changed:
            open_to_all = not self.version
            self.version = self.version or version
        return open_to_all and bool(version)

    def usable(self) -> set[str]:
        """Return the addresses of the sources that are ready for data requests and have not been dropped."""
        with self.changed:
            return {source.address for source in self.sources if source.ready and source.dead is None}

    def allowed(self, source: Source, now: float) -> Mask | None:
        """Return which chunks this process may request from `source`, as one boolean per chunk.

        Processes that download the same state divide the chunks among themselves. The result is None if there
        is no such division, and then any chunk may be requested. The caller must hold the lock `changed`.
        """
        if self.swarm is None:
            return None
        if source.peer is not None:
            return source.peer.have
        _, ledger, _ = self.work
        for peer in self.peers:
            if peer.peer is not None:
                peer.peer.good = peer.dead is None and not peer.num_stalls and not peer.num_lost
                peer.peer.chunk_s = ledger.chunk / peer.rate if peer.rate else 0.0
        rate = max(each.rate for each in self.sources)
        wanted = self.swarm.wanted(
            [peer.peer for peer in self.peers if peer.peer is not None],
            ledger.open,
            now,
            ledger.chunk / rate if rate else 0.0,
        )
        return wanted | ledger.avoided

    def start_thread(self, target: Callable[[], None]) -> None:
        """Run `target` on a thread that belongs to this fetch. Do nothing if the fetch has already ended.

        An error in `target` is not a source's fault, so the thread that has called the fetch raises it.
        """

        def run() -> None:
            try:
                target()
            except Over:
                pass
            except Exception as error:
                self.fail(error)

        with self.changed:
            if not self.over:
                self._tasks.append(self.settings.pool.start(run, "transport-fetch"))

    def check(self) -> None:
        """Raise `Over` if the threads of this fetch must exit."""
        if self.failure is not None or self.over or time.monotonic() >= self.deadline:
            raise Over

    def wait(self, limit_s: float = float("inf")) -> None:
        """Wait until another thread reports a change, for at most `limit_s` seconds or until the deadline.

        Raise `Over` if the fetch has ended. The caller must hold the lock `changed`.
        """
        self.check()
        left = min(limit_s, self.deadline - time.monotonic())
        if left > 0:
            self.changed.wait(left)
        self.check()

    def pause(self, seconds: float) -> None:
        """Sleep for the given number of seconds, or until the fetch ends."""
        until = time.monotonic() + seconds
        with self.changed:
            while (left := until - time.monotonic()) > 0:
                self.wait(left)

    def fail(self, error: BaseException) -> None:
        """Make the fetch fail with `error`. Do nothing if the fetch has already ended."""
        with self.changed:
            if self.failure is None and not self.over:
                self.failure = error
        self._interrupt()

    def end(self) -> None:
        """Stop all threads, and wait until none of them can write to the destination."""
        self.over = True
        self._interrupt()
        for task in self._tasks:
            # An interrupted link receives nothing, even if its thread is still resolving a host name.
            if not task.wait(END_WAIT_S):
                logger.warning("a thread that was fetching version %s has not exited yet", self.version)
        while self._idle_links:
            self.drop_link(self._idle_links.popitem()[1])

    def _interrupt(self) -> None:
        with self.changed:
            held = list(self._held)
            self.changed.notify_all()
        for each in held:
            each.abort()

    def hold(self, each: Abortable) -> None:
        """Register an object on which a thread may block, such as a connection.

        When the fetch ends, it calls the object's `abort` method to wake that thread.
        """
        with self.changed:
            self.check()
            self._held.add(each)

    def let_go(self, each: Abortable) -> None:
        """Unregister an object that was passed to `hold`."""
        with self.changed:
            self._held.discard(each)

    def new_link(self, source: Source, check: Callable[[], None] | None = None) -> Link:
        """Return a new connection to a source. The connection is interrupted when the fetch ends."""
        link = self.settings.make_link(source.address, check=check or self.check)
        self.hold(link)
        return link

    def take_link(self, source: Source) -> Link:
        """Return a connection to a source, reusing an idle connection if there is one."""
        return self._idle_links.pop(source.address, None) or self.new_link(source)

    def keep_link(self, source: Source, link: Link) -> None:
        """Keep a connection from `take_link` open, so that the next request to the source can reuse it."""
        if self._idle_links.setdefault(source.address, link) is not link:
            self.drop_link(link)

    def drop_link(self, link: Link) -> None:
        """Close a connection that `new_link` returned, and stop tracking it."""
        self.let_go(link)
        link.close()

    def note(self, source: Source, what: str, pause_s: float = 0.0) -> None:
        """Record a problem with a source, such as "has published nothing yet".

        The text appears in the error message if the fetch fails. The source gets no requests for `pause_s`
        seconds.
        """
        with self.changed:
            if source.dead is None:
                source.last = what
            if pause_s:
                source.resume_at = time.monotonic() + pause_s
            self.hurry = True
            self.changed.notify_all()

    def kill(self, source: Source, error: SourceError) -> None:
        """Drop a source from this fetch because of an error."""
        with self.changed:
            if source.dead is None:
                source.dead, source.last = error, str(error)
                if not self.over:
                    what = self.version or "a state"
                    text = "source %s was dropped from the fetch of %s: %s"
                    logger.log(self.settings.fault_level, text, source.address, what, error)
            self.hurry = True
            self.changed.notify_all()

    def check_chunk(self, chunk: int, source: Source) -> None:
        """Compute the checksum of a chunk that has just arrived, and compare it with the expected one.

        The expected checksums are downloaded separately and may arrive later. In that case, the comparison
        happens when they arrive.
        """
        _, ledger, destination = self.work
        digest = checksum(destination.views(*ledger.bounds(chunk))) if self.settings.verifies else b""
        with self.changed:
            source.num_lost = source.num_stalls = 0
            right = ledger.hashed(chunk, source.address, digest)
        if right is not None:
            self.settle(chunk, right)

    def accept(self, chunk: int, *, kept: bool = False) -> None:
        """Store a verified chunk in the destination tensors. With `kept`, they already held a correct copy.

        If other processes are downloading the same state, offer the chunk to them too.
        """
        _, ledger, destination = self.work
        start, end = ledger.bounds(chunk)
        destination.accept(start, end, written=kept)
        if self.publication is not None:
            self.publication.add(chunk)
        with self.changed:
            ledger.verify(chunk)
            self.bytes_done += end - start
            if kept:
                self.bytes_kept += end - start
            elif ledger.complete or self.settings.progress is not None:
                self.changed.notify_all()

    def settle(self, chunk: int, right: bool) -> None:
        """Act on the result of a chunk's checksum comparison.

        If `right` is true, the chunk is stored. Otherwise the chunk will be downloaded again. A source that
        keeps sending wrong chunks is dropped.
        """
        if right:
            self.accept(chunk)
            return
        _, ledger, _ = self.work
        start, end = ledger.bounds(chunk)
        with self.changed:
            address = ledger.reject(chunk)
            source = next(s for s in (*self.sources, *self.peers) if s.address == address)
            source.num_bad += 1
        what = f"bytes {start} to {end}"
        text = "%s of version %s from %s have a wrong checksum"
        logger.log(self.settings.fault_level, text, what, self.version, address)
        self.note(source, f"sent {what} with a wrong checksum")
        if source.num_bad >= MAX_BAD:
            self.kill(source, ChecksumError(f"the source sent {source.num_bad} chunks with a wrong checksum"))
