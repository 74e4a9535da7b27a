"""Find out which parts of a state the receiver already has, so that it downloads only the rest.

The tensors are compared in pieces, in two passes:

1. The receiver compares a few bytes of every large piece with the sender's bytes. This quick test is called a
   probe. It rules out nearly all trained tensors without hashing them.
2. The receiver and the sender hash the remaining pieces at the same time.

A piece is left out of the download only if the checksums of its whole content are equal.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import accumulate, compress
from typing import Final

import torch

from transport.joiner.ask import TROUBLE, ask, checked_body
from transport.joiner.context import FetchContext, Source
from transport.joiner.link import Garbled
from transport.source import rows
from transport.state.manifest import HASH_BYTES, checksum
from transport.state.pieces import MAX_PIECES, Known, Piece, dump_choice
from transport.state.staging import read_memory

logger = logging.getLogger(__name__)

POLL_S: Final = 0.1
SMALL: Final = 128 << 10
"""The size in bytes up to which a piece of a tensor is compared by its checksum alone.

Larger pieces first get a quick comparison of a few bytes. For a small piece, that comparison would take as
long as computing the checksum.
"""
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
        known: Known | None,
        check: Callable[[], None],
    ) -> None:
        """Prepare the comparison.

        `memories` has one entry for each block of the state. A block is usually one tensor. The entry is the
        local memory as a flat uint8 tensor, or None if this process has no such block.

        `check` is called regularly. It raises an error if the download must end.
        """
        assert context.manifest is not None
        self._context, self._pieces, self._memories, self._check = context, pieces, memories, check
        self._chunk = context.manifest.chunk
        self._known = cache(lambda block: known and known(self._memory(block), self._chunk))

    def run(self) -> list[bool]:
        """Return one boolean per piece of the state: True if the local tensors already hold that piece."""
        pieces = self._pieces
        if len(pieces) > MAX_PIECES:
            return [False] * len(pieces)
        chosen = [self._memories[piece.block] is not None and piece.nbytes > HASH_BYTES for piece in pieces]
        # A probe saves nothing for a piece whose checksum is cheap or already known.
        probed = [
            c and p.nbytes > SMALL and not self._known(p.block) for p, c in zip(pieces, chosen, strict=True)
        ]
        alike = self._equal(probed, probes=True)
        likely = [a if p else c for a, p, c in zip(alike, probed, chosen, strict=True)]
        return self._equal(likely, probes=False)

    def _memory(self, block: int) -> torch.Tensor:
        memory = self._memories[block]
        assert memory is not None, "only blocks that exist are compared"
        return memory

    def _hash(self, piece: Piece) -> bytes:
        return checksum(read_memory(self._memory(piece.block), piece.low, piece.high))

    def _checksum(self, piece: Piece) -> bytes:
        known = self._known(piece.block)
        if known:
            return known[piece.low // self._chunk]
        if piece.nbytes > SMALL:
            self._check()
        return self._hash(piece)

    def _equal(self, chosen: list[bool], *, probes: bool) -> list[bool]:
        """Return for each piece whether its local checksum equals the sender's checksum.

        Only the pieces that are marked in `chosen` are compared. With `probes`, the checksums cover only a
        few bytes of each piece. The result is False for a piece that was not chosen, and for a piece whose
        checksum did not arrive.
        """
        context, numbers = self._context, [number for number, flag in enumerate(chosen) if flag]
        if not numbers:
            return chosen
        answers: list[list[bytes]] = []

        def collect() -> None:
            theirs = self._ask_sources(probes, dump_choice(chosen), numbers)
            with context.changed:
                answers.append(theirs)
                context.changed.notify_all()

        context.start_thread(collect)
        pieces = compress(self._pieces, chosen)
        ours = [self._hash(piece.probe()) if probes else self._checksum(piece) for piece in pieces]
        while not answers:
            self._check()
            with context.changed:
                context.changed.wait_for(lambda: answers or context.failure, POLL_S)
        equal = [False] * len(chosen)
        for number, mine, other in zip(numbers, ours, answers[0], strict=False):
            equal[number] = mine == other
        return equal

    def _ask_sources(self, probes: bool, choice: str, numbers: list[int]) -> list[bytes]:
        """Download the checksums of the chosen pieces.

        The peer that sent the manifest, the state's table of contents, is asked first. If that peer fails,
        the other peers are asked for the remaining checksums.
        """
        context = self._context
        found: list[bytes] = []
        for source in sorted(context.sources, key=lambda source: source is not context.reference):
            try:
                if source.dead is None:
                    for batch in self._ask(source, probes, choice, numbers[len(found) :]):
                        found += batch
                    break
            except TROUBLE as error:
                logger.info("source %s did not send checksums: %r", source.address, error)
        return found

    def _ask(self, source: Source, probes: bool, choice: str, rest: list[int]) -> Iterator[list[bytes]]:
        """Request the checksums of the pieces in `rest` from one peer, and yield them in batches.

        Each reply has only as many checksums as the peer can compute quickly. The request is repeated until
        all have arrived.
        """
        context = self._context
        link, headers = context.take_link(source), {"If-Match": f'"{context.etag}"'}
        try:
            while rest:
                query = f"{self._query(probes, choice, rest)}&wait={PUBLISH_S}"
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

    def _query(self, probes: bool, choice: str, rest: list[int]) -> str:
        """Return the path and query of the HTTP request for the next checksums.

        The request normally identifies pieces by their numbers. If the sender shards its tensors differently,
        the request identifies slices of tensors instead.
        """
        selection = self._context.selection
        if selection is None:
            return f"{'probes' if probes else 'pieces'}?of={choice}&first={rest[0]}"
        pieces = [self._pieces[n].probe() if probes else self._pieces[n] for n in rest[: rows.MAX_ITEMS]]
        fitting = bisect_right(list(accumulate(piece.nbytes for piece in pieces)), rows.MAX_BYTES)
        return f"rows?digest=each&at={rows.dump(list(map(selection.rows_of, pieces[:fitting])))}"
