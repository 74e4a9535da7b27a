"""Find the pieces of a state that the joiner's tensors already hold, so that only the others are fetched.

The joiner first compares a few bytes of every large piece with a source. That rules out nearly all trained
tensors without hashing them. Both sides then hash the remaining pieces at the same time. A piece counts as
present only if the checksums of its whole content are equal.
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
from transport.joiner.context import FetchContext, Over, Source
from transport.joiner.link import Garbled
from transport.source import rows
from transport.state.manifest import HASH_BYTES, checksum
from transport.state.pieces import MAX_PIECES, Known, Piece, dump_choice
from transport.state.staging import read_memory

logger = logging.getLogger(__name__)

POLL_S: Final = 0.1
SMALL: Final = 128 << 10
"""The size in bytes up to which a piece is hashed without a probe, which would take as long."""
PUBLISH_S: Final = 1.0
"""How many seconds a source may take to publish the state before the next source is asked."""


class Comparison:
    """A comparison of local memory with the state that a fetch has found. It runs before any data is sent."""

    def __init__(
        self,
        context: FetchContext,
        pieces: Sequence[Piece],
        memories: Sequence[torch.Tensor | None],
        known: Known | None,
        check: Callable[[], None],
    ) -> None:
        """Prepare the comparison.

        `memories` has the local memory of each block as a flat uint8 tensor, or None if the block does not
        exist here. `check` is called regularly, and raises if the fetch must end.
        """
        assert context.manifest is not None
        self._context, self._pieces, self._memories, self._check = context, pieces, memories, check
        self._chunk = context.manifest.chunk
        self._known = cache(lambda block: known and known(self._memory(block), self._chunk))

    def run(self) -> list[bool]:
        """Return for each piece whether the local memory already has the source's content."""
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
        """Compare the chosen pieces. A piece whose checksum no source has sent counts as different."""
        context, numbers = self._context, [number for number, flag in enumerate(chosen) if flag]
        if not numbers:
            return chosen
        answers: list[list[bytes]] = []

        def collect() -> None:
            try:
                theirs = self._ask_sources(probes, dump_choice(chosen), numbers)
            except Over:
                return
            except Exception as error:
                context.fail(error)
                return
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
        """Get the checksums from the source that sent the manifest, or from the others if it fails."""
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
        """Yield the checksums in batches. A source answers with as many as it can compute in a moment."""
        context = self._context
        link, headers = context.new_link(source), {"If-Match": f'"{context.etag}"'}
        try:
            while rest:
                query = f"{self._query(probes, choice, rest)}&wait={PUBLISH_S}"
                reply = ask(link, context.version, query, headers, wait_s=PUBLISH_S)
                raw = checked_body(link, reply, HASH_BYTES * len(rest))
                if not raw or len(raw) % HASH_BYTES:
                    raise Garbled("the source sent an incomplete checksum")
                yield [raw[at : at + HASH_BYTES] for at in range(0, len(raw), HASH_BYTES)]
                rest = rest[len(raw) // HASH_BYTES :]
        finally:
            context.drop_link(link)

    def _query(self, probes: bool, choice: str, rest: list[int]) -> str:
        """Return the request for the next checksums. When resharding, it names slices instead of pieces."""
        selection = self._context.selection
        if selection is None:
            return f"{'probes' if probes else 'pieces'}?of={choice}&first={rest[0]}"
        pieces = [self._pieces[n].probe() if probes else self._pieces[n] for n in rest[: rows.MAX_ITEMS]]
        fitting = bisect_right(list(accumulate(piece.nbytes for piece in pieces)), rows.MAX_BYTES)
        return f"rows?digest=each&at={rows.dump(list(map(selection.rows_of, pieces[:fitting])))}"
