"""Hold the data that a process offers to clients.

Usually the data is a state that the process has published. A process that is still fetching a state can also
offer the chunks that it has verified so far.

Clients read directly from the original tensors until `withdraw` is called. After that, fetches in progress
read from a copy of the chunks that they still need (the owed chunks). Checksums are computed on first
request, so publishing a large state takes no longer than publishing a small one. This module contains no HTTP
code.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from typing import Final, NamedTuple

import msgspec
import numpy as np
import torch

from transport.free_memory import available_memory
from transport.source.memory import Memory, Withdrawn, copy_of
from transport.source.visits import Mask, Visits
from transport.state.manifest import Manifest, checksum, dump
from transport.state.pieces import JoinedPieces, Piece, parse_choice, pieces_of
from transport.state.sums import device_sums

logger = logging.getLogger(__name__)

INLINE_HASHES: Final = 16 << 20
"""The largest state size in bytes for which the checksums are included in the manifest.

Computing the checksums of a state of this size takes about 1 ms.
"""
RETURN_S: Final = 1.0
"""How many seconds a disconnected client has to reconnect and continue its download.

After a state is withdrawn, a copy is kept for unfinished downloads. The copy is freed when no client has been
connected for this long.
"""
MARGIN: Final = 1 << 30
"""The number of bytes of host memory to leave free when copying a state for unfinished downloads."""
ANSWER_S: Final = 0.25
"""How many seconds the server may spend on computing checksums for one request.

The server then replies with the checksums that it has, and the client asks again for the rest.
"""
MAX_SUMMED: Final = 16 << 30
"""How many bytes of device memory one request may cover, so that its answer comes in time."""
HOST_SLOWDOWN: Final = 256
"""The factor by which host memory counts more towards `MAX_SUMMED`."""
MAX_PARTS: Final = 16
"""The maximum number of subsets of one state whose checksums the server caches.

A client requests a subset when it already has the rest of the state.
"""


class Sending(NamedTuple):
    """The sender's reply when it agrees to send its state over a process group."""

    rank: int
    """The source's rank in the group."""
    run: Callable[[Callable[[], bool] | None], None]
    """The function that sends the state.

    Call it once, after the HTTP response has been sent. Pass it a function that returns whether the client
    has disconnected, or None if there is no connection.
    """


Sender = Callable[["Content", str, int, int], Sending | None]
"""A function that starts sending a published state over a process group.

The arguments are the data to send, the group's name, the receiving rank and the first message tag. The
function returns None if the state cannot be sent.
"""


class Publication:
    """One version of a state that this process offers for download.

    Usually the whole state is available. A process that is still downloading the state itself can also offer
    it. Clients then get only the chunks that were passed to `add`.
    """

    def __init__(
        self,
        manifest: Manifest,
        memory: Memory,
        *,
        whole: bool = True,
        sender: Sender | None = None,
        is_live: bool = False,
    ) -> None:
        """Prepare to serve `memory`. `is_live` means that it may change while it is served."""
        self.manifest = manifest
        self.version = manifest.version
        self.memory = memory
        self.sender = sender
        self._is_live = is_live
        self.whole = whole
        """True if this is a complete state with a manifest.

        False if this process is still fetching the state, and serves only the chunks that it has so far.
        """
        self.retired = False
        """True if new fetches are refused. Fetches that have already started can continue."""
        self.visits = Visits(manifest.num_chunks, manifest.chunk)
        self._have: Mask = np.full(manifest.num_chunks, whole)
        self._changed = threading.Condition()
        self._hashes: list[bytes | None] = [None] * manifest.num_chunks
        self._manifests: dict[bool, bytes] = {}
        self._piece_hashes: dict[Piece, bytes] = {}
        self._parts: dict[str, tuple[JoinedPieces, list[bytes | None]]] = {}
        """The subsets of the state that clients have requested, each with the checksums of its chunks."""

    @cached_property
    def pieces(self) -> list[Piece]:
        """The byte ranges into which the state is divided, so that a client can skip those it already has."""
        return pieces_of(self.manifest)

    def part(self, choice: str) -> ServedPart:
        """Return the subset of the state that a client has requested with the encoded bitmap `choice`.

        Raise `ValueError` if `choice` is malformed.
        """
        with self._changed:
            if choice not in self._parts:
                if len(self._parts) == MAX_PARTS:
                    self._parts.clear()
                part = JoinedPieces(self.manifest, self.pieces, parse_choice(choice, len(self.pieces)))
                self._parts[choice] = part, [None] * part.manifest.num_chunks
            return ServedPart(self, *self._parts[choice])

    def piece_sums(self, pieces: Iterable[Piece], memory: Memory) -> bytes:
        """Return the `device_sums` of as many of the pieces as one request may cover, concatenated."""
        tensors = []
        work = 0
        for block, low, high in pieces:
            offset = self.manifest.blocks[block].offset
            if self._is_live or memory.leaving or not self.has(offset + low, offset + high):
                raise Withdrawn
            tensors += memory.tensors(offset + low, offset + high)
            work += (high - low) * (HOST_SLOWDOWN if tensors[-1].is_cpu else 1)
            if work >= MAX_SUMMED:
                break
        return b"".join(device_sums(tensors))

    def piece_hashes(self, pieces: Iterable[Piece], memory: Memory, *, probes: bool) -> bytes:
        """Hash the requested pieces of the state, and return their checksums, concatenated.

        Hashing stops after `ANSWER_S` seconds, so the result may cover only the first pieces. With `probes`,
        only a few bytes of each piece are hashed, as a quick test for differences.
        """
        result = []
        until = time.monotonic() + ANSWER_S
        for piece in pieces:
            result.append(self._piece_hash(piece.probe() if probes else piece, memory))
            if time.monotonic() > until:
                break
        return b"".join(result)

    def _piece_hash(self, piece: Piece, memory: Memory) -> bytes:
        if self._is_live or piece not in self._piece_hashes:
            offset = self.manifest.blocks[piece.block].offset
            if memory.leaving or not self.has(offset + piece.low, offset + piece.high):
                raise Withdrawn
            self._piece_hashes[piece] = checksum(memory.views(offset + piece.low, offset + piece.high))
        return self._piece_hashes[piece]

    def views(self, memory: Memory, start: int, end: int) -> Iterator[memoryview]:
        """Yield bytes `start` to `end` of the state. Call this only inside `memory.reading()`."""
        return memory.views(start, end)

    def tensors(self, memory: Memory, start: int, end: int) -> list[torch.Tensor]:
        """Return the same bytes as `views`, as flat uint8 tensors that stay on their devices."""
        return memory.tensors(start, end)

    def bounds(self, chunk: int) -> tuple[int, int]:
        """Return the byte range of a chunk."""
        return chunk * self.manifest.chunk, min(self.manifest.size, (chunk + 1) * self.manifest.chunk)

    def add(self, chunk: int) -> None:
        """Make one more chunk available to clients."""
        with self._changed:
            self._have[chunk] = True
            self._changed.notify_all()

    def has(self, start: int, end: int) -> bool:
        """Return True if all chunks in a byte range are available."""
        return bool(self._have[start // self.manifest.chunk : -(-end // self.manifest.chunk)].all())

    def have(self, known: int, wait_s: float) -> bytes:
        """Tell a client which chunks this process can serve, as a bitmap.

        `known` is the number of available chunks that the client saw last time. The method first waits up to
        `wait_s` seconds until more chunks are available. In the bitmap, the first chunk is the highest bit of
        the first byte.
        """
        with self._changed:
            self._changed.wait_for(lambda: self.retired or self._have.sum() > known, wait_s)
            if self.retired:
                raise Withdrawn
            return np.packbits(self._have).tobytes()

    def retire(self) -> None:
        """Refuse new downloads of this state. Downloads that have already started can continue."""
        with self._changed:
            self.retired = True
            self._changed.notify_all()

    def withdraw(self, grace_s: float, *, keep: bool) -> bool:
        """Stop serving from the original tensors, and wait until no client reads them.

        Downloads may still be running. If `keep` is true and there is enough memory, the data that they still
        need is copied, and they continue from the copy. Otherwise the downloads get `grace_s` seconds to
        finish before they are disconnected. Return whether they continue from a copy.
        """
        live = self.memory
        kept = False
        if keep and (owed := self.visits.owed()).any():
            try:
                kept = live.copy is not None or self._keep(owed)
            except (OSError, MemoryError) as error:
                logger.warning(
                    "cannot keep a copy of state version %s, "
                    "so peers that are still downloading it may be disconnected: %s",
                    self.version,
                    error,
                )
        if not kept or self.memory is not live:
            live.close(grace_s, answers=not kept)
        return kept

    def _keep(self, owed: Mask) -> bool:
        """Copy the data that unfinished downloads still need, and serve them from the copy.

        The original tensors can then be modified again. `owed` marks the chunks to copy. Return False if
        there is not enough memory.
        """
        free = available_memory() - MARGIN
        need = int(owed.sum()) * self.manifest.chunk
        if need > free:
            logger.warning(
                "there is not enough memory to keep a copy of state version %s, "
                "so peers that are still downloading it may be disconnected: "
                "the copy needs %d MiB, but only %d MiB are free",
                self.version,
                need >> 20,
                max(0, free) >> 20,
            )
            return False
        begun = time.monotonic()
        live = self.memory
        places = map(self.bounds, np.flatnonzero(owed).tolist())
        copy = copy_of(self.manifest.size, ((start, live.views(start, end)) for start, end in places))
        for chunk in np.flatnonzero(~owed).tolist():
            # A client may have received the chunk but not yet its checksum.
            self.hashes(chunk, chunk + 1, live)
        self._have = owed
        self.memory = copy
        logger.info(
            "copied %d MiB of state version %s so that peers can finish downloading it; the copy took %.3f s",
            need >> 20,
            self.version,
            time.monotonic() - begun,
        )
        return True

    def manifest_json(self, memory: Memory, *, hashes: bool | None) -> bytes:
        """Return the manifest, which describes the state, as JSON.

        `hashes` says whether to include the chunks' checksums. With None, they are included only if the state
        is small.
        """
        manifest = self.manifest
        with_hashes = manifest.size <= INLINE_HASHES if hashes is None else hashes
        raw = self._manifests.get(with_hashes)
        if raw is None:
            if with_hashes:
                table = self.hashes(0, manifest.num_chunks, memory).hex()
                manifest = msgspec.structs.replace(manifest, hashes=table)
            raw = self._manifests[with_hashes] = dump(manifest)
        return raw

    def hashes(self, first: int, last: int, memory: Memory) -> bytes:
        """Return the concatenated checksums of the chunks from `first` up to but not including `last`."""
        return _hashes(self, self._hashes, range(first, last), memory)


class ServedPart:
    """The part of a published state that one client lacks, served as if it were a complete state.

    The methods correspond to those of `Publication`. The data is read from the full state's memory, so
    withdrawing the state also withdraws this part.
    """

    def __init__(self, publication: Publication, part: JoinedPieces, hashes: list[bytes | None]) -> None:
        self._publication = publication
        self._part = part
        self._hashes = hashes
        self.manifest = part.manifest
        self.version = publication.version
        self.sender = publication.sender

    @property
    def memory(self) -> Memory:
        """The memory of the whole state."""
        return self._publication.memory

    def has(self, start: int, end: int) -> bool:
        """Return True if the bytes from `start` to `end` are ready to be served."""
        return self._publication.has(0, self._publication.manifest.size)

    def views(self, memory: Memory, start: int, end: int) -> Iterator[memoryview]:
        """Yield bytes `start` to `end` of the part."""
        for span in self._part.spans(start, end):
            yield from memory.views(*span)

    def tensors(self, memory: Memory, start: int, end: int) -> list[torch.Tensor]:
        """Return the same bytes as `views`, as flat uint8 tensors that stay on their devices."""
        return [tensor for span in self._part.spans(start, end) for tensor in memory.tensors(*span)]

    def hashes(self, first: int, last: int, memory: Memory) -> bytes:
        """Return the concatenated checksums of the part's chunks from `first` up to `last`."""
        return _hashes(self, self._hashes, range(first, last), memory)


Content = Publication | ServedPart


def _hashes(content: Content, remembered: list[bytes | None], chunks: range, memory: Memory) -> bytes:
    result = []
    size = content.manifest.chunk
    for chunk in chunks:
        digest = remembered[chunk]
        if digest is None:
            if memory.leaving:
                raise Withdrawn
            views = content.views(memory, chunk * size, min(content.manifest.size, (chunk + 1) * size))
            digest = remembered[chunk] = checksum(views)
        result.append(digest)
    return b"".join(result)


class Publications:
    """The registry of the state versions that this process serves.

    Request handlers use the registry to find a version or to wait for one.
    """

    def __init__(self, answer: Callable[[str], bytes]) -> None:
        self._changed = threading.Condition()
        self._here: list[Publication] = []
        self._closed = False
        self.offer: Publication | None = None
        """The tensors that peers may copy while this process keeps using them; see `offer.py`."""
        self.answer = answer
        """The function that answers a peer's question about the offer."""

    def put(self, publication: Publication) -> None:
        """Make a publication available to clients."""
        with self._changed:
            self._here.append(publication)
            self._changed.notify_all()

    def wait(
        self, version: str, timeout_s: float = 0.0, *, fetch: str = "", partial: bool = False
    ) -> Publication | None:
        """Find the published state with which to answer a request for `version`.

        If only a different version is published, the result is that version, so that the caller can report
        the mismatch. If nothing is published within `timeout_s` seconds, the result is None.
        """

        offer = self.offer
        if offer is not None and version == offer.version:
            return offer

        def find() -> Publication | None:
            there = [p for p in self._here if not p.retired or p.visits.knows(fetch)]
            same = (p for p in there if p.version == version and (p.whole or partial))
            return next(same, next((p for p in there if p.whole and not p.retired), None))

        with self._changed:
            self._changed.wait_for(lambda: self._closed or find() is not None, timeout_s)
            return find()

    def retire(self, *, whole: bool) -> list[Publication]:
        """Stop accepting new downloads, and return the `Publication` objects that this affects.

        This always applies to states that this process has downloaded and is sharing with other downloaders.
        If `whole` is true, it also applies to the states that this process has published itself.
        """
        with self._changed:
            retired = [p for p in self._here if not p.retired and (whole or not p.whole)]
            for publication in retired:
                publication.retire()
        return retired

    def remove(self, publication: Publication) -> None:
        """Stop serving a published state, and disconnect the clients that are still downloading it."""
        with self._changed:
            self._here.remove(publication)
        publication.memory.close(0.0)
        publication.visits.abort()

    def linger(self, publication: Publication, linger_s: float) -> None:
        """Keep serving a withdrawn state for a while, so that running downloads can finish.

        A background thread removes `publication` when its clients have disconnected, or after `linger_s`
        seconds at the latest.
        """

        def remove_when_idle() -> None:
            deadline = time.monotonic() + linger_s
            with self._changed:
                while (left := deadline - time.monotonic()) > 0 and not self._closed:
                    if publication.visits.empty_s > RETURN_S:
                        break
                    self._changed.wait(min(left, RETURN_S / 4))
            self.remove(publication)

        threading.Thread(target=remove_when_idle, name="transport-linger", daemon=True).start()

    def close(self) -> None:
        """Wake all waiting requests, and stop serving the chunks that were kept for unfinished fetches."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
