"""Find out which parts of a state the receiver already has, so that it downloads only the rest.

The tensors are compared in pieces, in two passes:

1. The receiver compares a few bytes of every large piece with the sender's bytes. This quick test is called a
   probe. It rules out nearly all trained tensors without hashing them.
2. The receiver and the sender hash the remaining pieces at the same time, each on several threads.

Pieces on a GPU are compared there instead, in one pass. If the sender cannot do that, the two passes follow.

A piece is left out of the download only if the checksums of its whole content are equal.
"""

from __future__ import annotations

import logging
import os
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import accumulate, pairwise
from typing import Final

import torch

from transport.joiner.ask import TROUBLE, ask, checked_body
from transport.joiner.context import FetchContext, Source
from transport.joiner.link import Garbled
from transport.source import rows
from transport.state.manifest import HASH_BYTES, checksum
from transport.state.pieces import MAX_PIECES, Piece, dump_choice
from transport.state.staging import on_device, read_memory
from transport.state.sums import device_sums

logger = logging.getLogger(__name__)

POLL_S: Final = 0.1
SMALL: Final = 128 << 10
"""The size in bytes up to which a piece of a tensor is compared by its checksum alone.

Larger pieces first get a quick comparison of a few bytes. For a small piece, that comparison would take as
long as computing the checksum.
"""
BYTES_PER_THREAD: Final = 16 << 20
"""The number of bytes to hash for which another thread is worth its start and its connection."""
PUBLISH_S: Final = 1.0
"""How many seconds to wait for a peer to make the state available, before asking the next peer."""


class Comparison:
    """Compares the local tensors with the state that is about to be downloaded.

    The comparison runs before any tensor data is sent. Pieces that are already equal need not be downloaded.
    """

    def __init__(
        self,
        context: FetchContext,
        pieces: Sequence[Piece],
        memories: Sequence[torch.Tensor | None],
        check: Callable[[], None],
    ) -> None:
        """Prepare the comparison.

        `memories` has one entry for each block of the state. A block is usually one tensor. The entry is the
        local memory as a flat uint8 tensor, or None if this process has no such block.

        `check` is called regularly. It raises an error if the download must end.
        """
        self._context = context
        self._pieces = pieces
        self._memories = memories
        self._check = check

    def run(self) -> list[bool]:
        """Return one boolean per piece of the state: True if the local tensors already hold that piece."""
        pieces = self._pieces
        if len(pieces) > MAX_PIECES:
            return [False] * len(pieces)
        chosen = [
            n for n, p in enumerate(pieces) if self._memories[p.block] is not None and p.nbytes > HASH_BYTES
        ]
        equal: dict[int, bool] = {}
        if self._context.settings.reuse and self._context.selection is None:
            equal |= self._equal("sums", [n for n in chosen if on_device(self._memory(pieces[n].block))])
        chosen = [n for n in chosen if n not in equal]
        # A probe saves nothing for a piece whose checksum is cheap.
        probed = {n for n in chosen if pieces[n].nbytes > SMALL}
        alike = self._equal("probes", sorted(probed))
        equal |= self._equal("pieces", [n for n in chosen if n not in probed or alike.get(n)])
        return [equal.get(number, False) for number in range(len(pieces))]

    def _memory(self, block: int) -> torch.Tensor:
        memory = self._memories[block]
        assert memory is not None, "only blocks that exist are compared"
        return memory

    def _ours(self, kind: str, numbers: list[int]) -> list[bytes]:
        """Return the local checksums of the numbered pieces."""
        pieces = [self._pieces[number] for number in numbers]
        found = []
        if kind == "sums":
            with suppress(torch.OutOfMemoryError):
                return device_sums([self._memory(block)[low:high] for block, low, high in pieces])
            return []
        for piece in pieces:
            self._context.check()
            block, low, high = piece.probe() if kind == "probes" else piece
            found.append(checksum(read_memory(self._memory(block), low, high)))
        return found

    def _equal(self, kind: str, numbers: list[int]) -> dict[int, bool]:
        """Return for each numbered piece whether its local checksum equals the sender's checksum.

        `kind` is the name of the route that serves the checksums. A piece is missing from the result if one
        of its checksums could not be obtained.
        """
        context = self._context
        ends = list(accumulate(self._pieces[number].nbytes for number in numbers))
        if not numbers:
            return {}
        most = min(context.settings.streams, len(os.sched_getaffinity(0))) if kind == "pieces" else 1
        count = max(1, min(most, ends[-1] // BYTES_PER_THREAD))
        bounds = [0, *(bisect_right(ends, ends[-1] * (n + 1) // count) for n in range(count))]
        batches = [numbers[low:high] for low, high in pairwise(bounds)]
        done: list[list[int]] = []
        ours: dict[int, bytes] = {}
        theirs: dict[int, bytes] = {}

        def collect(
            into: dict[int, bytes], compute: Callable[[str, list[int]], list[bytes]], batch: list[int]
        ) -> None:
            found = compute(kind, batch)
            with context.changed:
                into.update(zip(batch, found, strict=False))
                done.append(batch)
                context.changed.notify_all()

        for batch in batches:
            context.start_thread(partial(collect, theirs, self._ask_sources, batch))
            context.start_thread(partial(collect, ours, self._ours, batch))
        while len(done) < 2 * count:
            self._check()
            with context.changed:
                context.changed.wait_for(lambda: len(done) == 2 * count or context.failure, POLL_S)
        return {number: ours[number] == theirs[number] for number in ours.keys() & theirs.keys()}

    def _ask_sources(self, kind: str, numbers: list[int]) -> list[bytes]:
        """Download the checksums of the chosen pieces.

        The peer that sent the manifest, the state's table of contents, is asked first. If that peer fails,
        the other peers are asked for the remaining checksums.
        """
        context = self._context
        found: list[bytes] = []
        wanted = set(numbers)
        choice = dump_choice([number in wanted for number in range(len(self._pieces))])
        for source in sorted(context.sources, key=lambda source: source is not context.reference):
            try:
                if source.dead is None:
                    for batch in self._ask(source, kind, choice, numbers[len(found) :]):
                        found += batch
                    break
            except TROUBLE as error:
                logger.info("source %s did not send checksums: %r", source.address, error)
        return found

    def _ask(self, source: Source, kind: str, choice: str, rest: list[int]) -> Iterator[list[bytes]]:
        """Request the checksums of the pieces in `rest` from one peer, and yield them in batches.

        Each reply has only as many checksums as the peer can compute quickly. The request is repeated until
        all have arrived.
        """
        context = self._context
        link = context.take_link(source)
        headers = {"If-Match": f'"{context.etag}"'}
        try:
            while rest:
                query = f"{self._query(kind, choice, rest)}&wait={PUBLISH_S}"
                reply = ask(link, context.version, query, headers, wait_s=PUBLISH_S)
                raw = checked_body(link, reply, HASH_BYTES * len(rest))
                if not raw or len(raw) % HASH_BYTES:
                    raise Garbled("the source sent an incomplete checksum")
                yield [raw[at : at + HASH_BYTES] for at in range(0, len(raw), HASH_BYTES)]
                rest = rest[len(raw) // HASH_BYTES :]
        except BaseException:
            context.drop_link(link)
            raise
        context.keep_link(source, link)

    def _query(self, kind: str, choice: str, rest: list[int]) -> str:
        """Return the path and query of the HTTP request for the next checksums.

        The request normally identifies pieces by their numbers. If the sender shards its tensors differently,
        the request identifies slices of tensors instead.
        """
        selection = self._context.selection
        if selection is None:
            return f"{kind}?of={choice}&first={rest[0]}"
        pieces = [
            self._pieces[n].probe() if kind == "probes" else self._pieces[n] for n in rest[: rows.MAX_ITEMS]
        ]
        fitting = bisect_right(list(accumulate(piece.nbytes for piece in pieces)), rows.MAX_BYTES)
        return f"rows?digest=each&at={rows.dump(list(map(selection.rows_of, pieces[:fitting])))}"
