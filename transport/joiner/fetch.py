"""Fetch one state from several sources in parallel.

The first source that responds is called the reference. It supplies the manifest and the checksums, so the
fetched state equals the reference's state bit for bit. All sources, including the reference, then send data.

Each connection has a worker thread. A worker takes ranges of consecutive chunks (extents) from the ledger,
which records the chunks that are still missing. If a worker fails, the chunks that it did not receive become
available to the other workers.

The code in this module runs on the calling thread: it chooses the destination, reports progress, enforces the
deadline and ends the fetch. No thread touches the destination's memory after `run` returns or raises.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from itertools import compress
from typing import Final

import numpy as np
import torch

from transport.errors import (
    ChecksumError,
    ProtocolError,
    SourceError,
    TokenRefused,
    TransportError,
    TransportTimeout,
    VersionMismatch,
)
from transport.joiner.ask import TROUBLE
from transport.joiner.auditor import Auditor
from transport.joiner.context import FetchContext, FetchSettings, Over, Source
from transport.joiner.ledger import Checklist
from transport.joiner.meter import SourceMeter, summary
from transport.joiner.present import Comparison
from transport.joiner.reshard import Selection
from transport.joiner.reuse import keep_intact
from transport.joiner.swarm import Swarm, SwarmPeer, neighbours
from transport.joiner.worker import Worker
from transport.source.memory import Memory
from transport.source.publication import Publication
from transport.state.destination import Destination
from transport.state.index import Index
from transport.state.manifest import HASH_BYTES, Manifest
from transport.state.pieces import JoinedPieces, Piece, pieces_of

logger = logging.getLogger(__name__)

PROGRESS_S: Final = 0.1
MIN_CHUNKS_PER_JOINER: Final = 2
"""How many chunks a state must have per downloading process for those processes to share the work.

Processes that download the same state can pass chunks to each other. For a small state, that is not worth the
overhead. Each process then downloads everything from the sources.
"""
MIN_COMPARED: Final = 256 << 10
"""The minimum state size, in bytes, at which the receiver checks which parts it already has.

A smaller state is faster to download than to compare.
"""
MIN_BLOCK: Final = 1 << 10
"""The same limit for the mean size of a state's blocks, because each one takes a checksum on both sides."""
MIN_PRESENT: Final = 0.02
"""The minimum fraction of a state that the receiver must already have for those parts to be skipped.

Below this fraction, the whole state is downloaded. Receivers that download the whole state can pass chunks to
each other. That saves more time than skipping a few tensors would.
"""
DEVICE_SPARE: Final = 256 << 20
"""The maximum GPU memory, in bytes, for temporary buffers during a fetch over NCCL.

A tensor needs such a buffer if it cannot be received in place.
"""

Memories = Sequence[torch.Tensor | None]


class Fetch:
    """One fetch of a state. Call `run` once; any other thread may call `abort`."""

    def __init__(
        self,
        sources: Sequence[str],
        version: str,
        into: object,
        settings: FetchSettings,
        *,
        joiners: Sequence[str] = (),
        own: str = "",
        serve: Callable[[Publication], None] | None = None,
    ) -> None:
        if not sources:
            raise ValueError("a fetch needs at least one source")
        if (
            settings.stream is not None
            and own in joiners
            and (settings.to_device or len(joiners) <= len(sources))
        ):
            # The joiners spread evenly over the sources. If there are too few sources, joiners that receive
            # into host memory serve each other instead.
            turn = joiners.index(own) % len(sources)
            sources = [*sources[turn:], *sources[:turn]]
            joiners = ()
        self._into = into
        self._progress = settings.progress
        self._context = FetchContext(sources, version, settings)
        self._meter = SourceMeter(self._context)
        self._report_at = 0.0
        self._joiners = joiners
        self._own = own
        self._serve = serve

    def run(self) -> object:
        """Fetch the state and return it."""
        settings = self._context.settings
        spare = DEVICE_SPARE if settings.to_device else 0
        try:
            self._contact()
            index = Index(self._into)  # A source may still be encoding its state.
            manifest = self._await_manifest()
            destination = Destination(manifest, self._into, spare, index, in_use=settings.in_use)
            self.receive(destination)
        finally:
            self.end()
        return destination.result()

    def receive(self, destination: Destination, selection: Selection | None = None) -> None:
        """Download the state into `destination`. With `selection`, download only those tensor slices."""
        self._context.manifest = destination.manifest
        self._context.selection = selection
        if not (self._context.settings.reuse and self._receive_missing(destination)):
            self._receive(destination)

    def _receive_missing(self, destination: Destination) -> bool:
        """Download only the parts of the state that the destination does not have yet.

        Return False, without downloading, if that would save too little. The caller then downloads
        everything.
        """
        manifest = destination.manifest
        if manifest.size < max(MIN_COMPARED, MIN_BLOCK * len(manifest.blocks)):
            return False
        pieces = pieces_of(manifest)
        present = self._compare(pieces, destination.memories(new=False))
        if sum(piece.nbytes for piece in compress(pieces, present)) < MIN_PRESENT * manifest.size:
            return False
        part = JoinedPieces(manifest, pieces, [not flag for flag in present])
        self._receive_part(part, pieces, present, destination.memories(new=True))
        destination.accept_all()
        return True

    def _compare(self, pieces: list[Piece], memories: Memories) -> list[bool]:
        def check() -> None:
            with self._context.changed:
                self._raise_if_hopeless()
            self._look()

        return Comparison(self._context, pieces, memories, check).run()

    def _receive_part(
        self,
        part: JoinedPieces,
        pieces: list[Piece],
        present: list[bool],
        memories: Memories,
        *,
        in_use: bool = False,
    ) -> None:
        places = []
        for piece in part.pieces:
            memory = memories[piece.block]
            assert memory is not None, "only pieces that have a place are chosen"
            places.append(memory[piece.low : piece.high])
        context = self._context
        manifest = part.manifest
        if context.selection is None:
            context.part = part
        else:
            context.selection = context.selection.narrow(part)
            manifest = context.selection.manifest
        context.bytes_skipped = sum(piece.nbytes for piece in compress(pieces, present))
        self._receive(Destination.of_blocks(manifest, places, in_use=in_use))

    def open(self) -> Manifest:
        """Contact the sources, and wait until one of them has the requested version.

        Return that source's manifest, which describes the tensors of the state.
        """
        self._contact()
        return self._await_manifest()

    def _contact(self) -> None:
        for source in self._context.sources:
            self._context.start_thread(Worker(self._context, source, first=True).run)

    def _await_manifest(self) -> Manifest:
        context = self._context
        with context.changed:
            while context.manifest is None:
                self._raise_if_hopeless()
                context.changed.wait(max(0.0, context.deadline - time.monotonic()))
        context.found = time.monotonic()
        return context.manifest

    def _receive(self, destination: Destination) -> None:
        context = self._context
        manifest = destination.manifest
        selection = self._context.selection
        context.manifest = manifest
        context.destination = destination
        if selection is None:
            self._meet_joiners(manifest, destination)
        with context.changed:
            first = 0 if context.swarm is None else context.swarm.first
            verifies = context.settings.verifies
            context.ledger = _new_ledger(manifest, first, verifies=verifies)
            if selection is not None:
                context.ledger.max_run = 1  # One chunk has as many parts as one request can list.
        if not self._receive_whole():
            if manifest.hashes is None and verifies:
                context.start_thread(Auditor(context).run)
            if context.bytes_done:
                arrived = context.bytes_done
                context.bytes_done = 0
                context.bytes_over_group = 0
                try:
                    keep_intact(context, arrived)
                except Over:
                    with context.changed:
                        self._raise_if_hopeless()
            with context.changed:
                context.begun = True
                context.changed.notify_all()
            for peer in context.peers:
                context.start_thread(Worker(context, peer, first=True).run)
            self._wait_complete()
        context.end()
        self._report(whole=True)

    def _receive_whole(self) -> bool:
        """Try to receive the whole state at once, for example over a process group.

        The sender is the source that sent the manifest. Return True if everything arrived. After False, the
        caller downloads the missing data over HTTP.
        """
        context = self._context
        stream = self._context.settings.stream
        manifest, _, destination = context.work
        if stream is None or not manifest.size or context.selection is not None or context.swarm is not None:
            return False
        source = context.reference
        assert source is not None
        source.num_busy = 1
        begun = time.monotonic()
        try:
            with closing(stream(context)) as received:
                for nbytes in received:
                    with context.changed:
                        source.received(nbytes)
                        context.bytes_done += nbytes
                        context.bytes_over_group += nbytes
                        self._raise_if_hopeless()
                    self._look()
        except (Over, *TROUBLE) as error:
            with context.changed:
                self._raise_if_hopeless()
            logger.info(
                "the transfer of state version %s over the process group failed, "
                "so the rest is fetched over HTTP: %s",
                self.version,
                error,
            )
            return False
        finally:
            source.num_busy = 0
            source.busy_s += time.monotonic() - begun
        if context.bytes_done < manifest.size:
            return False
        destination.accept_all()
        return True

    def end(self) -> None:
        """Stop the download threads and wait for their writes to end. Always call this, even on errors."""
        self._context.end()
        if self._context.destination is not None:
            self._context.destination.close()

    def _meet_joiners(self, manifest: Manifest, destination: Destination) -> None:
        """Prepare to cooperate with other processes that are downloading the same state.

        Each process gets some of the chunks from the sources, and the rest from the other processes.
        Nothing is set up if the state is small or is received into device memory.
        """
        context = self._context
        serve = self._serve
        swarm, turn = neighbours(self._joiners, self._own)
        if serve is None or manifest.num_chunks < MIN_CHUNKS_PER_JOINER * len(swarm) or len(swarm) == 1:
            return
        if not destination.in_place(0, manifest.size):
            return  # The destination has no host memory from which to serve the other joiners.
        now = time.monotonic()
        context.swarm = Swarm(manifest.num_chunks, len(swarm), turn, now)
        nothing = np.zeros(manifest.num_chunks, np.bool_)
        known = {source.address for source in context.sources}
        context.peers = [
            Source(address, i, peer=SwarmPeer(i, nothing, now))
            for i, address in enumerate(swarm)
            if i != turn and address not in known
        ]
        memory = Memory(lambda start, end: iter(destination.views(start, end)))
        context.publication = Publication(manifest, memory, whole=False)
        serve(context.publication)

    @property
    def version(self) -> str:
        """Return the version that is being fetched."""
        return self._context.version

    @property
    def sources(self) -> Sequence[Source]:
        """Return the status of each source."""
        return self._context.sources

    def abort(self, error: BaseException) -> None:
        """Abort the fetch from another thread, so that `run` raises `error` immediately."""
        self._context.fail(error)

    def _wait_complete(self) -> None:
        context = self._context
        _, ledger, _ = context.work
        while True:
            with context.changed:
                if context.failure is None and ledger.complete:
                    return
                self._raise_if_hopeless()
                now = time.monotonic()
                wait = context.deadline - now
                if self._progress is not None:
                    wait = min(wait, self._report_at - now)
                if context.settings.min_rate:
                    wait = min(wait, self._meter.next_look - now)
                if context.peers:
                    # A stalled joiner causes no notification, so poll.
                    wait = min(wait, context.settings.stall_s)
                if wait > 0:
                    context.changed.wait(wait)
            self._look()

    def _look(self) -> None:
        """Warn about slow sources, and report progress if a report is due."""
        floor = self._context.settings.min_rate
        with self._context.changed:
            slow = self._meter.look(time.monotonic(), floor)
        for address, rate in slow:
            logger.warning(
                "source %s is slow: it sends %.1f MB/s of version %s, less than the expected %.1f MB/s",
                address,
                rate / 1e6,
                self.version,
                floor / 1e6,
            )
        if time.monotonic() >= self._report_at:
            self._report()
            self._report_at = time.monotonic() + PROGRESS_S

    def _raise_if_hopeless(self) -> None:
        context = self._context
        if context.failure is not None:
            raise context.failure
        if time.monotonic() >= context.deadline:
            raise TransportTimeout(
                f"{_what(self.version)} could not be fetched within {context.settings.deadline_s:g} s: "
                + _describe((*context.sources, *context.peers))
            )
        if all(source.dead is not None for source in context.sources) and not self._peers_suffice():
            raise _no_source_left(self.version, context.sources, context.peers)

    def _peers_suffice(self) -> bool:
        """Return whether the download can go on although all original sources have failed.

        Other processes that download the same state may have the missing chunks, or may still receive them.
        All checksums must be known already, because only an original source can send them.
        """
        context = self._context
        if context.ledger is None or context.ledger.next_unknown(1) is not None:
            return False  # Only a source can supply the missing checksums.
        there = context.ledger.verified.copy()
        late = time.monotonic() - context.settings.stall_s
        for source in context.peers:
            if source.dead is None and source.peer is not None:
                if source.peer.progress_at > late:
                    return True  # This joiner is making progress and may receive more chunks.
                there |= source.peer.have
        return bool(there.all())

    def _report(self, *, whole: bool = False) -> None:
        """Report progress to the caller's callback, and log a summary when the fetch is complete."""
        should_log = whole and self._context.settings.verifies and logger.isEnabledFor(logging.DEBUG)
        if self._progress is None and not should_log:
            return
        with self._context.changed:
            report = self._meter.report(time.monotonic(), whole=whole)
        if should_log:
            logger.debug("%s", summary(report))
        if self._progress is not None:
            self._progress(report)


def _new_ledger(manifest: Manifest, first: int, *, verifies: bool) -> Checklist:
    ledger = Checklist(manifest.size, manifest.chunk, first=first)
    if manifest.hashes is not None or not verifies:
        table = bytes.fromhex(manifest.hashes or "") if verifies else b""
        for number in range(manifest.num_chunks):
            ledger.expect(number, table[HASH_BYTES * number : HASH_BYTES * (number + 1)])
    return ledger


def _what(version: str) -> str:
    return f"version {version!r}" if version else "a state"


def _describe(sources: Sequence[Source]) -> str:
    return "; ".join(f"{source.address}: {source.report}" for source in sources)


def _no_source_left(version: str, sources: Sequence[Source], peers: Sequence[Source]) -> TransportError:
    """Build the error that reports that every source has failed.

    The message lists what went wrong with each source. If all failed in the same way, the error has the
    matching class, such as `TokenRefused`.
    """
    kind: type[SourceError] = SourceError
    for special in (VersionMismatch, TokenRefused, ChecksumError, ProtocolError):
        if all(isinstance(source.dead, special) for source in sources):
            kind = special
    return kind(
        f"no source can serve {_what(version)}: {_describe((*sources, *peers))}",
        {source.address: source.report for source in (*sources, *peers)},
    )
