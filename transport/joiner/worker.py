"""Download data from one source over one connection.

This module decides what the connection does next. It turns every problem with the source into a status
message, a pause, or the removal of that source from the fetch. The state that workers share is in
`context.py`.
"""

from __future__ import annotations

import os
import time
from typing import Final

import numpy as np

from transport import wire
from transport.errors import MalformedState, ProtocolError, SourceError, TokenRefused, VersionMismatch
from transport.joiner.ask import SMALL_BODY, NotPublished, OtherLayout, SourceBusy, ask, checked_body
from transport.joiner.context import NOT_ASKED, FetchContext, Source
from transport.joiner.ledger import Extent
from transport.joiner.link import Garbled, Link, Lost
from transport.joiner.paced import PacedReceiver
from transport.joiner.receive import Overdue, Receiver
from transport.joiner.swarm import SwarmPeer
from transport.state.manifest import MAX_MANIFEST, Manifest, parse

POLL_S: Final = 2.0
"""How many seconds a source may keep a request waiting while it has nothing to send.

This is long polling: the source answers as soon as it has data, or after this time at the latest.
"""
PAUSE_S: Final = 0.05
MAX_PAUSE_S: Final = 1.0
BUSY_S: Final = 0.25
HEDGE_S: Final = 0.1
"""The number of seconds to wait for a source's manifest before also asking the next source."""
MAX_LOST: Final = 3
"""The number of connection failures in a row after which a source is dropped.

The count is reset whenever the source delivers a complete chunk.
"""
WATCH_S: Final = 0.01
"""The pause in seconds between two requests for a peer's download progress, if there is one peer.

Processes that download the same state ask each other which chunks they have. The pause is multiplied by the
number of peers. A peer delays its answer until it has new chunks.
"""
VERSION_GRACE_S: Final = 0.5
"""How many seconds a source may offer the wrong version before it is dropped.

The time counts from the start of the fetch. Such a source is retried at first, because it may be about to
publish the right version.
"""


class Worker:
    """The thread that downloads data over one connection to one source.

    The first worker of each source also checks that the source has the requested version.
    """

    def __init__(self, context: FetchContext, source: Source, *, first: bool) -> None:
        self.context = context
        self.source = source
        self.first = first
        self._receiver = (PacedReceiver if context.settings.paced else Receiver)(context, source)

    def run(self) -> None:
        """Download data until the fetch ends or the source is dropped."""
        with self.context.changed:
            self.context.num_workers += 1
        link: Link | None = None
        try:
            if self.first and self.source.peer is None:
                self._wait_turn()
            while self._alive():
                link = link or self.context.new_link(self.source, self._receiver.check)
                self._once(link)
        finally:
            if link is not None:
                self.context.drop_link(link)
            with self.context.changed:
                self.context.num_workers -= 1

    def _alive(self) -> bool:
        self.context.check()
        return self.source.dead is None

    def _once(self, link: Link) -> None:
        """Make the next request to the source, and handle any error."""
        context = self.context
        source = self.source
        try:
            self._pause()
            if self.first and source.peer is not None:
                self._watch(link, source.peer)
            elif not source.ready:
                self._introduce(link)
            elif (extent := self._next_extent()) is not None:
                self._receiver.extent(link, extent)
            return
        except NotPublished:
            if source.ready:
                context.kill(
                    source, SourceError("the source has withdrawn its state before the fetch finished")
                )
            context.note(source, "has published nothing yet", PAUSE_S)
            return
        except Overdue:
            context.note(source, "was too slow to send the requested data", MAX_PAUSE_S)
        except wire.PeerStalled:
            source.total_stalls += 1
            source.num_stalls += self._is_new_failure()
            context.note(
                source, f"was silent for {context.settings.stall_s:g} s", self._pause_s(source.num_stalls)
            )
        except SourceBusy:
            context.note(source, "is busy")
            context.pause(BUSY_S)  # The connections that the source has admitted continue.
        except Lost as error:
            source.total_lost += 1
            source.num_lost += self._is_new_failure()
            if error.refused or source.num_lost >= MAX_LOST:
                context.kill(source, SourceError(str(error)))
            context.note(source, str(error), self._pause_s(source.num_lost))
        except Garbled as error:
            source.num_bad += 1
            if source.num_bad > MAX_LOST:
                context.kill(source, ProtocolError(str(error)))
            context.note(source, str(error), PAUSE_S)
        except VersionMismatch as error:
            if context.adopt(error.latest):
                return
            late = time.monotonic() > context.started + VERSION_GRACE_S
            if source.ready or late or isinstance(error, OtherLayout):
                context.kill(source, error)
            context.note(source, str(error), PAUSE_S)
        except (TokenRefused, ProtocolError) as error:
            context.kill(source, error)
        link.close()

    def _is_new_failure(self) -> bool:
        """Return whether a connection failure counts as a new failure of the source.

        One outage can break several connections at once, but should count only once. After the first failure,
        the source gets no requests for a while. Further failures during that time are not counted.
        """
        return time.monotonic() >= self.source.resume_at

    @staticmethod
    def _pause_s(times: int) -> float:
        return min(MAX_PAUSE_S, PAUSE_S * float(1 << min(times, 10)))

    def _pause(self) -> None:
        with self.context.changed:
            while (left := self.source.resume_at - time.monotonic()) > 0:
                self.context.wait(left)
        self.context.check()

    def _wait_turn(self) -> None:
        """Wait briefly before the first request to this source.

        Sources are contacted in list order, with a short delay between them. If the earlier sources deliver
        the whole state during the delay, this source is never contacted.
        """
        until = self.context.started + HEDGE_S * self.source.turn
        with self.context.changed:
            while not (self.context.hurry or self._is_needed()) and (left := until - time.monotonic()) > 0:
                self.context.wait(left)

    def _is_needed(self) -> bool:
        """Return whether the state has enough chunks to occupy this source and all sources before it."""
        ledger = self.context.ledger
        return ledger is not None and self.source.turn < ledger.num_chunks

    # Handshake

    def _introduce(self, link: Link) -> None:
        """Make the first request to a source, to check that it has the requested version.

        The request also downloads the manifest, which describes the state, if no other thread has it yet.
        """
        context = self.context
        source = self.source
        # Stay within the deadline, because a response is more informative than a timeout.
        wait_s = max(0.0, min(POLL_S, (self.context.deadline - time.monotonic()) / 2))
        query = f"wait={wait_s:.3f}"
        if source.last == NOT_ASKED:  # A retry must not hide the outcome of the previous request.
            source.last = "was asked for the manifest"
        if context.manifest is None:
            hashes = "auto" if context.settings.verifies else "0"
            reply = ask(link, context.version, f"manifest?hashes={hashes}&{query}", wait_s=wait_s)
            manifest = self._parse(checked_body(link, reply, MAX_MANIFEST))
            with context.changed:
                if context.manifest is None:
                    context.etag = manifest.etag
                    context.manifest = manifest
                    context.reference = source
                    context.changed.notify_all()
            if manifest.etag != context.etag:
                raise OtherLayout(
                    "this source's tensors differ in name, shape or layout from those of the other sources"
                )
        else:
            etag = {"If-Match": f'"{context.etag}"'}
            ask(link, context.version, f"data?{query}", etag, method="HEAD", wait_s=wait_s)
        with context.changed:
            # If a transfer over a process group fails, this source may be asked for checksums before data.
            source.ready = True
            context.changed.notify_all()
            while not context.begun:
                context.wait()
            source.last = "is ready"
        self._add_streams(link)

    def _parse(self, raw: bytes) -> Manifest:
        try:
            manifest = parse(raw)
        except MalformedState as error:
            raise ProtocolError(str(error)) from error
        if manifest.version != self.context.version:
            raise ProtocolError(
                f"the source sent the manifest of version {manifest.version[:200]!r}, which was not requested"
            )
        return manifest

    def _add_streams(self, link: Link) -> None:
        """Open more connections to this source if there are enough chunks for them."""
        context = self.context
        assert context.manifest is not None
        num_sources = len(context.sources)
        wanted = min(context.settings.streams, context.manifest.num_chunks)
        if link.is_local:
            # More streams than cores would compete for the CPU caches.
            wanted = min(wanted, len(os.sched_getaffinity(0)))
        elif context.settings.paced:
            wanted = 1
        wanted = -(-wanted // num_sources)
        for _ in range(wanted - 1):
            self.context.start_thread(Worker(self.context, self.source, first=False).run)

    def _watch(self, link: Link, peer: SwarmPeer) -> None:
        """Ask another process that is downloading the same state which chunks it has so far.

        This thread only keeps that information current. It starts a second thread to download the chunks.
        """
        context = self.context
        source = self.source
        manifest, _, _ = context.work
        known = int(peer.have.sum()) if source.ready else -1
        wait_s = max(0.0, min(POLL_S, context.deadline - time.monotonic()))
        query = f"have?known={known}&wait={wait_s:.3f}"
        reply = ask(link, context.version, query, wait_s=wait_s)
        raw = checked_body(link, reply, SMALL_BODY)
        if reply.headers.get("etag") != f'"{manifest.etag}"':
            raise OtherLayout(
                "this peer is downloading tensors that differ in name, shape or layout from the source's"
            )
        if len(raw) != -(-manifest.num_chunks // 8):
            raise Garbled("the peer's list of the chunks that it has downloaded has the wrong length")
        have = np.unpackbits(np.frombuffer(raw, np.uint8), count=manifest.num_chunks).astype(np.bool_)
        with context.changed:
            peer.update(have, time.monotonic())
            new = not source.ready
            source.ready = True
            context.changed.notify_all()
        if new:
            context.start_thread(Worker(context, source, first=False).run)
        context.pause(float("inf") if have.all() else WATCH_S * len(context.peers))

    # Data

    def _next_extent(self) -> Extent | None:
        """Wait for the next range of chunks to fetch and return it; return None if the source is dropped."""
        context = self.context
        source = self.source
        with context.changed:
            _, ledger, _ = context.work
            while source.dead is None:
                context.check()
                allowed = context.allowed(source, time.monotonic())
                extent = ledger.take(source.address, context.usable(), context.num_workers, allowed)
                if extent is not None:
                    return extent
                context.num_idle += 1
                try:
                    context.wait(context.settings.slow_s / 2)
                finally:
                    context.num_idle -= 1
        return None
