"""Split a state's tensors into pieces that can be compared and sent separately.

A state is normally sent in chunks of a fixed size, and one chunk may contain several tensors. Chunks are
therefore a poor way to find unchanged data. One small trained tensor changes the checksum of its whole chunk,
even if the other tensors in the chunk are frozen.

A piece always lies within one block of memory, which is usually one tensor. A block that fits into a chunk is
a single piece. A larger block is split into pieces of at most the chunk size.

`JoinedPieces` is a selection of pieces. It is sent as if it were a complete state. This module uses no
sockets.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterator, Sequence
from itertools import compress
from typing import Final, NamedTuple

import msgspec
import numpy as np
import xxhash

from transport.state.manifest import Manifest, blocks_of, find

MAX_PIECES: Final = 1 << 16
"""The maximum number of pieces for which the receiver checks whether it already has the data.

A larger state is sent in full. The limit keeps requests small, because they contain one bit per piece.
"""
PROBE: Final = 64
"""How many bytes of a piece are compared before the whole piece is hashed.

If these bytes already differ between sender and receiver, hashing is unnecessary.
"""


class Piece(NamedTuple):
    """A byte range, from `low` to `high`, within one block of a state.

    A block is usually the memory of one tensor. `block` is its index in the manifest.
    """

    block: int
    low: int
    high: int

    @property
    def nbytes(self) -> int:
        """Return the size in bytes."""
        return self.high - self.low

    def probe(self) -> Piece:
        """Return a small range from the middle of this piece, for a quick first comparison."""
        low = self.low + max(0, self.nbytes - PROBE) // 2
        return Piece(self.block, low, min(self.high, low + PROBE))


def pieces_of(manifest: Manifest) -> list[Piece]:
    """Split a state into pieces, and return them in the order in which their bytes are sent."""
    return [
        Piece(number, low, min(block.nbytes, low + manifest.chunk))
        for number, block in enumerate(manifest.blocks)
        for low in range(0, block.nbytes, manifest.chunk)
    ]


def dump_choice(chosen: Sequence[bool]) -> str:
    """Encode which pieces are selected as text for a URL. The text has one bit per piece, in base64."""
    return base64.urlsafe_b64encode(np.packbits(np.array(chosen, np.bool_)).tobytes()).decode()


def parse_choice(text: str, count: int) -> list[bool]:
    """Decode the text from `dump_choice` into `count` booleans; raise `ValueError` if it is invalid."""
    try:
        raw = base64.b64decode(text, b"-_", validate=True)
    except binascii.Error as error:
        raise ValueError("the bitmap that selects pieces of the state is not valid base64") from error
    if len(raw) != -(-count // 8):
        raise ValueError(f"the bitmap must have one bit for each of the state's {count} pieces")
    chosen: list[bool] = np.unpackbits(np.frombuffer(raw, np.uint8), count=count).astype(np.bool_).tolist()
    return chosen


class JoinedPieces:
    """The selected pieces of a state, joined into one sequence of bytes.

    The sender and the receiver each build `JoinedPieces` from the same selection. They therefore agree on the
    position of every piece.
    """

    def __init__(self, whole: Manifest, pieces: Sequence[Piece], chosen: Sequence[bool]) -> None:
        self.choice = dump_choice(chosen)
        self.pieces = list(compress(pieces, chosen))
        self._starts = [whole.blocks[piece.block].offset + piece.low for piece in self.pieces]
        sizes = [piece.nbytes for piece in self.pieces]
        self.manifest = msgspec.structs.replace(
            whole,
            size=sum(sizes),
            etag=xxhash.xxh3_128_hexdigest(f"{whole.etag} {self.choice}".encode()),
            blocks=blocks_of(sizes),
            tensors=[],
            tree=None,
            hashes=None,
        )
        """A manifest that describes the selected pieces as if they were a complete state.

        It lists one block for each piece, and no tensors.
        """

    def spans(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Translate a byte range of this part into byte ranges of the whole state.

        The selected pieces need not be adjacent in the state, so the range from `start` to `end` may yield
        several ranges. Adjacent pieces form one range, which a GPU then copies at once.
        """
        spans: list[tuple[int, int]] = []
        for number, low, high in find(self.manifest.blocks, start, end):
            first = self._starts[number] + low
            if spans and spans[-1][1] == first:
                first = spans.pop()[0]
            spans.append((first, self._starts[number] + high))
        return iter(spans)
