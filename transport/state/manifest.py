"""Define the manifest, which describes a published state, and validate manifests from other processes.

A manifest is sent before the data, and describes three things:

* The data section, which is all of the state's tensor bytes, as a sequence of contiguous blocks.
* The tensors, each as a strided view of a block. Tensors that share a storage are thus sent only once.
* The skeleton, which is the state's nested structure with placeholders for the tensors.

This module uses no sockets and no tensor memory.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, Final

import msgspec
import xxhash

from transport.errors import MalformedState, StateMismatch, UnsupportedState
from transport.state.boxes import Box, cover
from transport.state.dtypes import ITEMSIZES
from transport.state.tensors import DistSpec, contiguous_stride, num_elements_spanned
from transport.state.tree import LEAF_TAGS, children, join_path

FORMAT: Final = 1
ALGORITHM: Final = "xxh3_128"
HASH_BYTES: Final = 16
DEFAULT_CHUNK: Final = 8 << 20
MAX_MANIFEST: Final = 256 << 20
_MOST_SEARCHED: Final = 1000
"""A container with more items counts as one value when the largest is sought."""
MAX_TENSORS: Final = 1 << 20
MAX_DIMS: Final = 64
MAX_CHUNKS: Final = 1 << 22
MIN_CHUNK: Final = 1 << 10
MAX_CHUNK: Final = 1 << 30


class Block(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The position of one piece of tensor memory within the bytes that are sent for a state.

    A block usually holds one tensor. Tensors that share memory, such as tied weights, share a block.
    """

    offset: int
    nbytes: int


class TensorEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The metadata of one tensor in a state that is sent.

    It gives the tensor's name, dtype and shape. It also says where the tensor's elements lie within the sent
    bytes.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    stride: tuple[int, ...] | None
    """The strides in elements, or None for a row-major tensor."""
    block: int
    offset: int = 0
    """The offset in bytes from the start of the block."""
    device: str = "cpu"
    """The type of the device that holds the tensor at the source."""
    dist: DistSpec | None = None

    @property
    def strides(self) -> tuple[int, ...]:
        """Return the strides in elements."""
        return contiguous_stride(self.shape) if self.stride is None else self.stride

    @property
    def whole_shape(self) -> tuple[int, ...]:
        """Return the global shape. For a DTensor, `shape` is only the local shard's shape."""
        return self.shape if self.dist is None else self.dist.shape

    @property
    def nbytes(self) -> int:
        """Return the size of all elements in bytes. For a DTensor, only the local shard counts."""
        return math.prod(self.shape) * ITEMSIZES[self.dtype]

    @property
    def nbytes_spanned(self) -> int:
        """Return the number of bytes from the tensor's first byte to just past its last byte."""
        if self.stride is None:
            return self.nbytes
        return num_elements_spanned(self.shape, self.stride) * ITEMSIZES[self.dtype]


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """The table of contents of a published state.

    It lists the tensors, the position of their bytes, and the dicts and lists that contain them. A receiver
    downloads it before the data.
    """

    format: int = FORMAT
    version: str = ""
    size: int
    """The number of bytes in the data section."""
    chunk: int
    """The number of bytes that each checksum covers; the last chunk may be shorter."""
    algo: str = ALGORITHM
    etag: str
    """A hash of the state's layout: which tensor is stored at which offset.

    The hash ignores the tensors' values. If two sources have the same hash, equal offsets refer to the same
    tensor.
    """
    blocks: list[Block]
    tensors: list[TensorEntry]
    tree: Any
    """The state's dicts, lists and plain values, encoded as JSON.

    Each tensor is replaced by a placeholder: `["T", i]` stands for `tensors[i]`.
    """
    hashes: str | None = None
    """The concatenated checksums of all chunks in hexadecimal, or None if they are not computed yet."""
    file_header: str | None = None
    """The header of the safetensors file that is being served.

    The value is None if the other fields are enough to reconstruct the header.
    """
    is_folder: bool = False
    """Whether the tensors are the files of a folder, named by their relative paths; see `folders.py`."""

    @property
    def num_chunks(self) -> int:
        """Return the number of chunks in the data section."""
        return -(-self.size // self.chunk)


def blocks_of(sizes: Sequence[int]) -> list[Block]:
    """Return consecutive blocks with the given sizes in bytes, starting at offset 0."""
    return list(map(Block, accumulate(sizes, initial=0), sizes))


def find(blocks: Sequence[Block], start: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Yield `(index, low, high)` for each block that overlaps bytes `start` to `end`.

    `low` and `high` delimit the overlap, relative to the start of the block.
    """
    number = bisect.bisect_right(blocks, start, key=lambda block: block.offset) - 1
    while start < end:
        block = blocks[number]
        stop = min(end, block.offset + block.nbytes)
        if start < stop:  # Skip empty blocks.
            yield number, start - block.offset, stop - block.offset
        start = stop
        number += 1


def slices(blocks: Sequence[Block], views: Sequence[memoryview], start: int, end: int) -> list[memoryview]:
    """Return bytes `start` to `end`, given a view of each block. Python handles only the two ends."""
    if start >= end:
        return []
    ((first, low, _),) = find(blocks, start, start + 1)
    ((last, _, high),) = find(blocks, end - 1, end)
    found = list(filter(None, views[first : last + 1]))
    found[-1] = found[-1][:high]
    found[0] = found[0][low:]
    return found


def locate(
    wanted: Box, entry: TensorEntry, shards: Sequence[TensorEntry | None], prefer: int, label: str
) -> list[tuple[int, Box, Box]]:
    """Plan how to assemble the slice `wanted` of the tensor `entry` from other ranks' shards of that tensor.

    Each item of the result has an index into `shards`, the slice that this shard holds, and the part to take
    from it. `prefer` chooses among identical shards, as in `cover`. If the shards leave a gap or overlap,
    raise a `StateMismatch` that calls them `label`.
    """
    held = [_held_box(shard, entry) for shard in shards]
    parts = cover(wanted, held, prefer)
    if parts is None:
        raise StateMismatch(entry.name, f"{label} do not cover the whole tensor, or overlap")
    return [(index, held[index], part) for index, part in parts]


def shard_box(path: str, shape: tuple[int, ...], dist: DistSpec | None) -> Box:
    """Return the slice of the global tensor that a local tensor of this shape and sharding holds."""
    if dist is None:
        return Box((0,) * len(shape), shape)
    if dist.offset is None:
        raise StateMismatch(path, f"a DTensor with placements {dist.placements} cannot be resharded")
    return Box(dist.offset, shape)


def _held_box(theirs: TensorEntry | None, first: TensorEntry) -> Box:
    """Return the slice of a global tensor that one sending rank holds.

    `theirs` is that rank's description of the tensor. `first` is another rank's description of the same
    tensor. Raise `StateMismatch` if the two disagree about the dtype or the global shape.
    """
    if theirs is None or theirs.dtype != first.dtype or theirs.whole_shape != first.whole_shape:
        raise StateMismatch(
            first.name, "the sending ranks disagree: one lacks this tensor or has a different dtype or shape"
        )
    box = shard_box(first.name, theirs.shape, theirs.dist)
    shape = theirs.whole_shape
    inside = len(box.offset) == len(shape) == len(box.shape) and all(
        (o >= 0 and o + n <= m) or not n for o, n, m in zip(box.offset, box.shape, shape, strict=True)
    )
    if not inside:
        raise MalformedState(
            f"invalid manifest: the shard of tensor {first.name[:200]!r} is outside its global shape"
        )
    return box


def checksum(views: Iterable[memoryview]) -> bytes:
    """Return the checksum of a chunk."""
    digest = xxhash.xxh3_128()
    for view in views:
        digest.update(view)
    return digest.digest()


def describe(
    version: str,
    chunk: int,
    blocks: list[Block],
    tensors: list[TensorEntry],
    tree: object,
    file_header: str | None = None,
) -> Manifest:
    """Build a manifest from a state's blocks, tensors and nested structure (`tree`).

    The manifest's layout digest (`etag`) does not depend on the order of the tensors in `tree`.
    """
    table = sorted(tensors, key=lambda entry: entry.name)
    return Manifest(
        version=version,
        size=sum(block.nbytes for block in blocks),
        chunk=chunk,
        etag=xxhash.xxh3_128_hexdigest(msgspec.json.encode([FORMAT, chunk, blocks, table])),
        blocks=blocks,
        tensors=tensors,
        tree=tree,
        file_header=file_header,
    )


def describe_bytes(version: str, chunk: int, sizes: Mapping[str, int]) -> Manifest:
    """Build the manifest of a dict of flat uint8 tensors, given their sizes by name."""
    tensors = [TensorEntry(name, "uint8", (size,), None, i) for i, (name, size) in enumerate(sizes.items())]
    tree = {entry.name: ["T", entry.block] for entry in tensors}
    return describe(version, chunk, blocks_of(list(sizes.values())), tensors, tree)


def dump(manifest: Manifest) -> bytes:
    """Return a manifest as JSON."""
    return msgspec.json.encode(manifest)


def check_sendable(manifest: Manifest) -> None:
    """Raise `UnsupportedState` with the largest value's path if a client would refuse the manifest's size."""

    def size(node: object) -> int:
        return len(msgspec.json.encode(node))

    node, path = manifest.tree, ""
    if (total := size(node)) <= MAX_MANIFEST:
        return
    while len(items := children(node)) in range(1, _MOST_SEARCHED):
        key = max(items, key=lambda key: size(items[key]))
        if size(items[key]) < total / 4 and path:
            break
        node, path = items[key], join_path(path, key)
    raise UnsupportedState(
        path,
        f"the state has {total >> 20} MiB of plain values, such as texts and lists, but only "
        f"{MAX_MANIFEST >> 20} MiB can be sent. Keep this value in a file, a tensor or bytes",
    )


def parse(raw: bytes | bytearray | memoryview) -> Manifest:
    """Parse an untrusted manifest; raise `MalformedState` if it is inconsistent or exceeds a limit."""
    if len(raw) > MAX_MANIFEST:
        raise MalformedState(f"the manifest has {len(raw)} bytes, more than the limit of {MAX_MANIFEST}")
    try:
        manifest = msgspec.json.decode(raw, type=Manifest)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise MalformedState(f"the manifest is not valid: {error}") from error
    check(manifest)
    return manifest


def check(manifest: Manifest) -> None:
    """Raise `MalformedState` if a manifest is inconsistent.

    The blocks must cover the data without gaps or overlaps, and every tensor must fit in its block.
    """
    if manifest.format != FORMAT or manifest.algo != ALGORITHM:
        raise MalformedState(
            f"the manifest has format {manifest.format} with {manifest.algo}, but this version of the "
            f"package supports only format {FORMAT} with {ALGORITHM}"
        )
    if not MIN_CHUNK <= manifest.chunk <= MAX_CHUNK:
        raise MalformedState(
            f"the manifest's chunk size of {manifest.chunk} bytes is outside the supported range"
        )
    if len(manifest.tensors) > MAX_TENSORS or len(manifest.blocks) > MAX_TENSORS:
        raise MalformedState(f"the manifest lists more than {MAX_TENSORS} tensors")
    end = 0
    for block in manifest.blocks:
        if block.offset != end or block.nbytes < 0:
            raise MalformedState(
                f"the manifest lists an invalid data block of {block.nbytes} bytes at offset {block.offset}; "
                f"the block must start at offset {end} and must not have a negative size"
            )
        end += block.nbytes
    if end != manifest.size or manifest.num_chunks > MAX_CHUNKS:
        raise MalformedState(
            f"the manifest has too many chunks, or its stated size ({manifest.size} bytes) "
            f"differs from the total size of its data blocks ({end} bytes)"
        )
    sizes = {number: block.nbytes for number, block in enumerate(manifest.blocks)}
    kinds = {(e.dtype, e.shape, e.stride, e.offset, sizes.get(e.block)): e for e in manifest.tensors}
    for entry in kinds.values():  # Most tensors differ only in their names.
        _check_entry(entry, manifest.blocks)
    if manifest.hashes is not None and len(manifest.hashes) != 2 * HASH_BYTES * manifest.num_chunks:
        raise MalformedState("the manifest does not have exactly one checksum for each chunk")
    _check_tree(manifest)


def _check_entry(entry: TensorEntry, blocks: list[Block]) -> None:
    name = entry.name[:200]
    itemsize = ITEMSIZES.get(entry.dtype)
    if itemsize is None:
        raise MalformedState(f"tensor {name!r} has the unsupported dtype {entry.dtype[:40]!r}")
    if not 0 <= entry.block < len(blocks):
        raise MalformedState(f"tensor {name!r} refers to block {entry.block}, which does not exist")
    if len(entry.shape) > MAX_DIMS or (entry.shape and min(entry.shape) < 0):
        raise MalformedState(f"tensor {name!r} has an impossible shape")
    if entry.stride is not None and (
        len(entry.stride) != len(entry.shape) or any(not 0 <= s < 2**62 for s in entry.stride)
    ):
        raise MalformedState(f"tensor {name!r} has impossible strides")
    block = blocks[entry.block]
    elements = math.prod(entry.shape)
    if elements >= 2**62:
        raise MalformedState(f"tensor {name!r} has an impossible shape")
    fits = entry.offset >= 0 and entry.offset % itemsize == 0
    fits = fits and entry.offset + entry.nbytes_spanned <= block.nbytes
    if not fits:
        raise MalformedState(
            f"tensor {name!r} is misaligned or does not fit in its data block of {block.nbytes} bytes"
        )


def _check_tree(manifest: Manifest) -> None:
    """Check that the state's structure refers to each tensor exactly once, or raise `MalformedState`."""
    seen = bytearray(len(manifest.tensors))
    nodes: list[Any] = [manifest.tree]
    for node in nodes:
        if type(node) is dict:
            nodes += node.values()
        elif type(node) is list:
            if node and node[0] in LEAF_TAGS:
                index = node[1] if len(node) > 1 else None
                if type(index) is not int or not 0 <= index < len(seen) or seen[index]:
                    raise MalformedState(
                        "the state's structure refers to a tensor that the manifest does not list, "
                        "or refers to the same tensor twice"
                    )
                seen[index] = 1
            else:
                nodes += node
    if not all(seen):
        raise MalformedState("the manifest lists a tensor that does not appear in the state's structure")
