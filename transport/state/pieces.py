"""Split a state's tensors into pieces that can be compared and sent separately.

Chunks run across tensor boundaries, so one small trained tensor changes the checksum of the frozen tensors
around it. A piece never crosses a boundary: it is a whole block (usually one tensor), or at most one chunk's
worth of a larger block. A `Part` is a choice of pieces, which is sent like a state of its own. This module
uses no sockets.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, compress
from typing import Final, NamedTuple

import msgspec
import numpy as np
import torch
import xxhash

from transport.state.manifest import Block, Manifest, find

MAX_PIECES: Final = 1 << 16
"""The largest number of pieces that are compared. A request names its pieces with one bit each."""
PROBE: Final = 64
"""The number of bytes of a piece that are compared before the whole piece is hashed."""

Known = Callable[[torch.Tensor, int], Sequence[bytes] | None]
"""A function that returns the checksums of a tensor's pieces without reading the tensor, or None.

The arguments are the tensor's memory as a flat uint8 tensor, and the size of a piece. The function must
return None unless it is certain that the checksums describe the current content.
"""


class Piece(NamedTuple):
    """The bytes `low` to `high` of the block with the index `block`."""

    block: int
    low: int
    high: int

    @property
    def nbytes(self) -> int:
        """Return the size in bytes."""
        return self.high - self.low

    def probe(self) -> Piece:
        """Return a few bytes from the middle of the piece."""
        low = self.low + max(0, self.nbytes - PROBE) // 2
        return Piece(self.block, low, min(self.high, low + PROBE))


def pieces_of(manifest: Manifest) -> list[Piece]:
    """Return all pieces of a state, in the order of its data section."""
    return [
        Piece(number, low, min(block.nbytes, low + manifest.chunk))
        for number, block in enumerate(manifest.blocks)
        for low in range(0, block.nbytes, manifest.chunk)
    ]


def dump_choice(chosen: Sequence[bool]) -> str:
    """Encode one flag per piece as a value for a URL's query."""
    return base64.urlsafe_b64encode(np.packbits(np.array(chosen, np.bool_)).tobytes()).decode()


def parse_choice(text: str, count: int) -> list[bool]:
    """Decode the result of `dump_choice`. Raise `ValueError` unless it has `count` flags."""
    try:
        raw = base64.b64decode(text, b"-_", validate=True)
    except binascii.Error as error:
        raise ValueError("the choice of pieces is not valid base64") from error
    if len(raw) != -(-count // 8):
        raise ValueError(f"the choice must have one bit for each of the {count} pieces")
    chosen: list[bool] = np.unpackbits(np.frombuffer(raw, np.uint8), count=count).astype(np.bool_).tolist()
    return chosen


class Part:
    """Some pieces of a state, concatenated. The source and the joiner build equal parts from one choice."""

    def __init__(self, whole: Manifest, pieces: Sequence[Piece], chosen: Sequence[bool]) -> None:
        self.choice = dump_choice(chosen)
        self.pieces = list(compress(pieces, chosen))
        self._starts = [whole.blocks[piece.block].offset + piece.low for piece in self.pieces]
        sizes = [piece.nbytes for piece in self.pieces]
        self.manifest = msgspec.structs.replace(
            whole,
            size=sum(sizes),
            etag=xxhash.xxh3_128_hexdigest(f"{whole.etag} {self.choice}".encode()),
            blocks=list(map(Block, accumulate(sizes, initial=0), sizes)),
            tensors=[],
            tree=None,
            hashes=None,
        )
        """The description of the part, with one block per piece and no tensors."""

    def spans(self, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the byte ranges of the whole state that make up bytes `start` to `end` of the part."""
        for number, low, high in find(self.manifest.blocks, start, end):
            yield self._starts[number] + low, self._starts[number] + high
