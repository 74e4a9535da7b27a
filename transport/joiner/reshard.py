"""Work out which bytes this rank needs from each sending rank when the two sides shard differently.

The inputs are the manifests of all source shards and this rank's destination state. The outputs are
selections. A selection lists the rectangular tensor slices (boxes) that are needed from one shard. The slices
are concatenated into one byte sequence, so a `Destination` can receive them in the same way as a whole state.
This module uses no sockets.
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import torch
from msgspec.structs import replace

from transport.errors import StateMismatch
from transport.source import rows
from transport.source.rows import Rows
from transport.state.boxes import Box, pieces
from transport.state.dtypes import DTYPES, ITEMSIZES
from transport.state.manifest import (
    DEFAULT_CHUNK,
    MIN_CHUNK,
    Block,
    Manifest,
    TensorEntry,
    blocks_of,
    find,
    locate,
)
from transport.state.match import Target, match
from transport.state.pieces import JoinedPieces, Piece
from transport.state.tree import unflatten

PIECE: Final = 8 << 20
"""The maximum size in bytes of one requested tensor slice. Larger slices are split."""
SMALL: Final = 64 << 10
"""The size in bytes below which a tensor slice counts as small.

Small slices are fetched separately from large ones, because one request can list only a limited number of
slices.
"""


@dataclass(slots=True)
class Selection:
    """The parts of one source shard that this rank needs when it reshards a state.

    Each part is a slice of a tensor. The slices are treated as one byte sequence, so they can be downloaded
    like a whole state.
    """

    manifest: Manifest
    into: list[torch.Tensor]
    items: list[Rows]

    def spec(self, start: int, end: int) -> str:
        """Return the URL query value that requests bytes `start` to `end` of this selection."""
        return rows.dump([self.rows_of(Piece(*found)) for found in find(self.manifest.blocks, start, end)])

    def rows_of(self, piece: Piece) -> Rows:
        """Return the location in the source's data of `piece`, a byte range of one selected tensor slice."""
        return self.items[piece.block].part(piece.low, piece.high)

    def narrow(self, part: JoinedPieces) -> Selection:
        """Return a smaller selection that contains only the given pieces.

        The result has no destination tensors, so the caller must provide the memory for those pieces.
        """
        manifest = part.manifest
        chunk = _chunk(manifest.blocks, manifest.size)
        narrowed = replace(manifest, etag=self.manifest.etag, chunk=chunk)
        return Selection(narrowed, [], list(map(self.rows_of, part.pieces)))


_Draft = list[tuple[Rows, TensorEntry, torch.Tensor]]
"""A list that collects the tensor slices to download from one shard.

`_finish` turns the list into a `Selection`.
"""


def _finish(draft: _Draft, manifest: Manifest) -> Selection:
    """Build the selection, with the tensor slices in the order in which the source stores them."""
    draft.sort(key=lambda part: part[0].offset)
    sizes = [part.length for part, _, _ in draft]
    blocks = blocks_of(sizes)
    selected = Manifest(
        version=manifest.version,
        size=sum(sizes),
        chunk=_chunk(blocks, sum(sizes)),
        etag=manifest.etag,
        blocks=blocks,
        tensors=[
            TensorEntry(f"{entry.name}@{number}", entry.dtype, tuple(into.shape), None, number)
            for number, (_, entry, into) in enumerate(draft)
        ],
        tree=["l", *(["T", number] for number in range(len(blocks)))],
    )
    return Selection(selected, [into for _, _, into in draft], [part for part, _, _ in draft])


def _chunk(blocks: Sequence[Block], size: int) -> int:
    """Choose the chunk size for downloading a list of tensor slices.

    One request fetches one chunk, and must name every slice in that chunk. A request can name only
    `rows.MAX_ITEMS` slices. The chunk size is halved until that limit is met or the size reaches `MIN_CHUNK`.
    """
    starts = [block.offset for block in blocks]
    chunk = DEFAULT_CHUNK
    while chunk > MIN_CHUNK:
        counts = (
            bisect.bisect_left(starts, min(size, at + chunk)) - bisect.bisect_right(starts, at) + 1
            for at in range(0, size, chunk)
        )
        if all(count <= rows.MAX_ITEMS for count in counts):
            break
        chunk //= 2
    return chunk


class Resharding:
    """A plan for loading a state that the sources have sharded differently than this rank.

    The plan lists which tensor slices to download from each source shard. After the download, `result`
    returns the assembled state.
    """

    @torch.no_grad()
    def __init__(self, manifests: Sequence[Manifest], into: object, *, prefer: int) -> None:
        """Plan which tensor slices to fetch from each shard.

        If several shards hold the same slice, `prefer` determines which shard supplies the slice. Each rank
        passes a different value of `prefer`, which spreads the load over the sources.
        """
        self._manifests = manifests
        self._tables = [{entry.name: entry for entry in manifest.tensors} for manifest in manifests]
        self._drafts = [(_Draft(), _Draft()) for _ in manifests]
        self._seen: set[tuple[object, ...]] = set()
        self._filled: list[tuple[Target, torch.Tensor]] = []
        targets = match(manifests[0], into, boxes=True)
        for number, (entry, target) in enumerate(zip(manifests[0].tensors, targets, strict=True)):
            memory = target.memory
            if memory is None:
                if entry.nbytes > manifests[0].size:
                    raise StateMismatch(
                        entry.name,
                        "the tensor is too large to allocate automatically, because it exceeds the size "
                        "of the source's shard; create it in the destination before fetching",
                    )
                memory = torch.empty(entry.shape, dtype=DTYPES[entry.dtype], device="cpu")
            self._filled.append((target, memory))
            self._select(
                entry, target.box or Box((0,) * memory.dim(), tuple(memory.shape)), memory, prefer + number
            )

    @property
    def selections(self) -> list[tuple[Selection, Selection]]:
        """Return two selections per shard: one for its large tensor slices and one for its small ones."""
        return [
            (_finish(large, manifest), _finish(small, manifest))
            for manifest, (large, small) in zip(self._manifests, self._drafts, strict=True)
        ]

    def result(self) -> object:
        """Return the whole state after all parts have been received."""
        return unflatten(self._manifests[0].tree, [target.value(memory) for target, memory in self._filled])

    def _select(self, entry: TensorEntry, wanted: Box, memory: torch.Tensor, prefer: int) -> None:
        key = (memory.device, memory.data_ptr(), tuple(memory.shape), memory.stride())
        if not wanted.size or key in self._seen:
            return  # The tensor is empty, or is an alias of a tensor that is already selected.
        self._seen.add(key)
        shards = [table.get(entry.name) for table in self._tables]
        itemsize = ITEMSIZES[entry.dtype]
        for shard, held, part in locate(wanted, entry, shards, prefer, "the sources' shards"):
            theirs = self._tables[shard][entry.name]
            base = self._manifests[shard].blocks[theirs.block].offset + theirs.offset
            for piece in pieces(part, PIECE // itemsize):
                offset = tuple(a - b for a, b in zip(piece.offset, held.offset, strict=True))
                found = rows.box_rows(base, itemsize, theirs.strides, offset, piece.shape)
                draft = self._drafts[shard][found.length < SMALL]
                draft.append((found, theirs, memory[piece.within(wanted)]))
