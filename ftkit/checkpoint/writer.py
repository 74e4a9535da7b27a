"""Write one process's part of a checkpoint as safetensors files (shards).

Data that has not changed since an earlier checkpoint is not written again.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Final, TypeAlias

import msgspec

from ftkit.checkpoint.finite import FINITE, worst_value
from ftkit.checkpoint.manifest import OWN, CheckpointManifest, Chunk, ChunkIndex, RankState, Shard, checksum
from ftkit.checkpoint.parallel import in_parallel
from ftkit.checkpoint.share import Share, merge
from ftkit.checkpoint.storage import Storage
from transport.state.boxes import Box
from transport.state.dtypes import ITEMSIZES
from transport.state.encoded import safetensors_header
from transport.state.manifest import TensorEntry

SHARD_BYTES: Final = 64 << 20
"""The target size of a safetensors file. Once a file has this size, the next tensor starts a new file."""
MAX_SHARD_BYTES: Final = 1 << 30
"""The size at which a file ends even in the middle of a tensor. S3 accepts only 10,000 parts per file."""
MIN_REUSE: Final = 1 / 32
"""The minimum fraction of an older file that must be unchanged for a new checkpoint to reuse it.

A reused file cannot be deleted. Without this limit, a few constant bytes would keep a large file forever.
"""


IsIntact: TypeAlias = Callable[[str, list[tuple[Chunk, str]]], bool]
"""A function that gets the path of a shard and some chunks with their dtypes, and verifies those chunks."""


class _Staged(msgspec.Struct, frozen=True, gc=False):
    entry: TensorEntry
    box: Box
    data: memoryview
    checksum: str


def write_share(
    storage: Storage, folder: str, share: Share, base: CheckpointManifest | None, is_intact: IsIntact
) -> ChunkIndex:
    """Write this process's part of a checkpoint into `folder`.

    `base` is the manifest of an earlier checkpoint, whose unchanged chunks are reused instead of written
    again, if `is_intact` confirms them. The returned index gives the location of every chunk, whether new or
    reused.
    """
    staged = []
    non_finite: dict[str, int] = {}
    for entry, box, data in share.chunks():
        staged.append(_Staged(entry, box, data, checksum(data)))
        if not entry.name.startswith(share.private) and (worst := worst_value(data, entry.dtype)):
            non_finite[entry.name] = max(worst, non_finite.get(entry.name, FINITE))
    chunks = []
    shards = {}
    new = []
    for item, old in zip(staged, _find_unchanged(staged, base, is_intact), strict=True):
        if old is None or base is None:
            new.append(item)
        else:
            chunks.append(msgspec.structs.replace(old, offset=item.box.offset))
            shards[old.shard] = base.shards[old.shard]
    prefix = f"{folder}/rank{share.rank}-writer{share.writer}"
    files = {f"{prefix}-{number}.safetensors": items for number, items in enumerate(_pack(new))}
    written = in_parallel(
        lambda path: _write_shard(storage, path, files[path]), list(files), storage.writers(share.nbytes)
    )
    for path, (shard, placed) in zip(files, written, strict=True):
        shards[path] = shard
        chunks += placed
    if share.writer == 0:
        state = RankState(tree=share.tree, tensors=share.tensors, chunks=chunks)
    else:
        state = RankState(tree=None, tensors=[], chunks=chunks)
    return ChunkIndex(
        rank=share.rank,
        ranks=share.ranks,
        writer=share.writer,
        writers=share.writers,
        layout=share.layout,
        shards=shards,
        state=state,
        non_finite=non_finite,
        learned=sorted(share.learned.intersection(non_finite)),
    )


def _find_unchanged(
    staged: list[_Staged], base: CheckpointManifest | None, is_intact: IsIntact
) -> list[Chunk | None]:
    """Find the chunks that need not be written, because the earlier checkpoint `base` already has them.

    The result has one item for each item of `staged`: the old chunk to reuse, or None.
    """
    if base is None:
        return [None] * len(staged)
    # An unused random generator must not keep an old file of a small model alive.
    reusable = (c for state in base.ranks for c in state.chunks if not c.tensor.startswith(OWN))
    known = {(c.tensor, c.shape, c.checksum): c for c in reusable}
    found = [known.get((item.entry.name, item.box.shape, item.checksum)) for item in staged]
    used = defaultdict(list)
    for item, old in zip(staged, found, strict=True):
        if old is not None:
            used[old.shard].append((old, item.entry.dtype))
    worthwhile = set()
    for path, chunks in used.items():
        shard = base.shards[path]
        nbytes = sum(chunk.box.size * ITEMSIZES[dtype] for chunk, dtype in chunks)
        if nbytes >= MIN_REUSE * (shard.size - shard.header_size) and is_intact(path, chunks):
            worthwhile.add(path)
    return [old if old is not None and old.shard in worthwhile else None for old in found]


def _pack(staged: list[_Staged]) -> Iterator[list[_Staged]]:
    """Group the chunks into files, and yield one list per file.

    All chunks of a tensor go into the same file, unless that file reaches `MAX_SHARD_BYTES`.
    """
    items: list[_Staged] = []
    size = 0
    for item in staged:
        if size >= MAX_SHARD_BYTES or (size >= SHARD_BYTES and item.entry is not items[-1].entry):
            yield items
            items = []
            size = 0
        items.append(item)
        size += len(item.data)
    if items:
        yield items


def _write_shard(storage: Storage, path: str, items: list[_Staged]) -> tuple[Shard, list[Chunk]]:
    items = sorted(items, key=lambda item: -ITEMSIZES[item.entry.dtype])  # This aligns every tensor.
    header = safetensors_header(
        (_slice_name(entry, box), entry.dtype, box.shape)
        for entry, group in groupby(items, key=lambda item: item.entry)
        for box in merge(item.box for item in group)
    )
    storage.write(path, [header, *(item.data for item in items)])
    chunks = []
    position = len(header)
    for item in items:
        chunks.append(Chunk(item.entry.name, item.box.offset, item.box.shape, path, position, item.checksum))
        position += len(item.data)
    return Shard(position, len(header), checksum(header)), chunks


def _slice_name(entry: TensorEntry, box: Box) -> str:
    """Return the name under which a tensor slice is stored, such as `model/weight[0:512,0:1024]`.

    A whole tensor keeps its name. The bounds of a DTensor's slice refer to the global tensor.
    """
    shape = entry.shape
    origin = (0,) * len(entry.shape)
    if entry.dist is not None and entry.dist.offset is not None:
        shape = entry.dist.shape
        origin = entry.dist.offset
    if box.shape == shape:
        return entry.name
    bounds = (f"{o + a}:{o + a + n}" for o, a, n in zip(origin, box.offset, box.shape, strict=True))
    return f"{entry.name}[{','.join(bounds)}]"
