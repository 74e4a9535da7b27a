"""Define the files of a checkpoint, and validate the JSON files, which are untrusted input.

A checkpoint is a folder with safetensors files (shards) and a JSON table of contents (the manifest). Each
tensor is divided into rectangular slices, called chunks. The manifest gives each chunk's file, position and
checksum. A chunk that has not changed is not written again: the manifest points to the earlier checkpoint's
file.

    run-7/
      owner.json
      step-000004200-7215d8f94fe803c1/
        rank0-writer0-0.safetensors
        rank0-writer1-0.safetensors
        manifest.json
        committed

A tensor in a shard is named by its path in the state, such as `user/model/0.weight`. A part of a tensor also
has its bounds in the name, as in `user/model/0.weight[0:512,0:1024]`. A chunk has at most 4 MiB, and its
checksum is XXH3-128. Nothing is pickled.

The manifest is written last, and a checkpoint exists only once its manifest is complete. `manifest.json` has
the fields of `CheckpointManifest`, followed by `checksum`, which covers all other fields. Its `number` is the
quorum id. Its `info` holds the job's name and directory, the names, shapes and dtypes of the parameters, any
PEFT adapters, the reason for the checkpoint, and its `lineage`. It also says whether the checkpoint is
`provisional` (writing it deleted no older one), and whether the loop was certain to run another step.

Damage to a reused shard affects all checkpoints that refer to it. A writer therefore reads back the data that
it reuses, and writes it again from memory if it is damaged. Each rank stops after about 256 MiB or five
seconds, and continues at the next checkpoint. The final checkpoint reads everything.
"""

from __future__ import annotations

import json
import math
import re
from collections import defaultdict
from functools import lru_cache
from typing import Any, Final, TypeVar

import msgspec
import xxhash

from ftkit.errors import CheckpointDamaged, CheckpointTooNew
from transport.errors import MalformedState
from transport.state import manifest as transport
from transport.state.boxes import Box
from transport.state.dtypes import ITEMSIZES
from transport.state.manifest import TensorEntry, blocks_of

FORMAT: Final = 1

MANIFEST: Final = "manifest.json"
COMMITTING: Final = "committing"
"""The name of an empty marker file that exists while the manifest is being written.

The marker distinguishes two causes of an incomplete manifest. With the marker, the write was interrupted, and
the folder is not a checkpoint. Without the marker, a complete manifest was damaged later.
"""
COMMITTED: Final = "committed"
"""The name of an empty marker file that is written after the manifest.

If a folder has this marker but no manifest, the checkpoint was once complete and has lost its manifest.
"""
DAMAGED: Final = "damaged.txt"
"""The name of a file that marks a checkpoint as damaged.

The file is written when loading the checkpoint or reusing its data fails. Later checkpoints do not reuse data
from a marked checkpoint.
"""
OWN: Final = "ftkit own/"
"""The prefix of the byte arrays that belong to one replica, such as its random state. Its id follows.

These arrays have chunks, but are not part of the state's tree, so older releases ignore them.
"""
OF_RANK: Final = "ftkit rank "
"""The prefix of the chunks in which a rank differs from the first one, if both hold a copy of the model.

The byte array `ftkit rank 1 of 8` is that rank's `RankState` as JSON, without chunks. A tensor that it does
not share with the first rank is stored as `ftkit rank 1 of 8/user/ema/weight`.
"""

FOLDER: Final = re.compile(r"step-([0-9]{9,19})-[0-9a-z]{1,32}")
SHARD: Final = re.compile(r"rank[0-9]+-writer[0-9]+-[0-9]+\.safetensors")
INDEX: Final = re.compile(r"rank[0-9]+-writer[0-9]+\.json")


def checkpoint_name(step: int, attempt: str) -> str:
    """Return the folder name for a checkpoint of `step`.

    `attempt` distinguishes several attempts to save the same step, so it must be unique for that step.
    """
    name = f"step-{step:09}-{attempt}"
    step_of(name)
    return name


def rank_name(rank: int, ranks: int) -> str:
    """Return the name under which a rank stores its differences from the first one; see `OF_RANK`."""
    return f"{OF_RANK}{rank} of {ranks}"


def step_of(name: str) -> int:
    """Return the step in the name of a checkpoint."""
    found = FOLDER.fullmatch(name)
    if found is None:
        raise ValueError(f"{name!r} is not a checkpoint's name; a valid name looks like step-000000120-7f3a")
    return int(found[1])


def is_ours(file: str) -> bool:
    """Return whether ftkit writes files of this name into a checkpoint's folder."""
    is_fixed = file in (MANIFEST, COMMITTING, COMMITTED, DAMAGED)
    return is_fixed or bool(SHARD.fullmatch(file) or INDEX.fullmatch(file))


def checksum(data: bytes | memoryview) -> str:
    """Return the checksum of some bytes, in hexadecimal."""
    return xxhash.xxh3_128_hexdigest(data)


class Chunk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rectangular slice of a tensor, and the place where the slice is stored.

    `offset` and `shape` locate the slice in a rank's local tensor. The elements are stored in row-major order
    in the safetensors file `shard`, starting at byte `position`.
    """

    tensor: str
    offset: tuple[int, ...]
    shape: tuple[int, ...]
    shard: str
    """The path of the safetensors file, relative to the directory that holds all checkpoints."""
    position: int
    checksum: str

    @property
    def box(self) -> Box:
        """Return the region of the rank's local tensor that this chunk covers."""
        return Box(self.offset, self.shape)


class Shard(msgspec.Struct, frozen=True):
    """The metadata with which one safetensors file of a checkpoint is validated.

    It holds the file's size, and the size and checksum of the file's header.
    """

    size: int
    header_size: int
    header_checksum: str


class RankState(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one rank's saved state.

    `tree` is the nested structure of the state, and `tensors` lists its tensors. Both use the format of the
    transport package. `chunks` says where the tensor data is stored.
    """

    tree: Any
    tensors: list[TensorEntry]
    """The name, dtype and shape of each tensor.

    Tied tensors are stored only once. The field `block` of each entry is the list index of the stored copy.
    An untied tensor's `block` is therefore its own index.
    """
    chunks: list[Chunk]

    def described(self) -> transport.Manifest:
        """Return this description as a `transport.Manifest`, so that the transport's code can work with it.

        In the result, each tensor has its own block of bytes.
        """
        sizes = [math.prod(entry.shape) * ITEMSIZES.get(entry.dtype, 0) for entry in self.tensors]
        return transport.Manifest(
            size=sum(sizes),
            chunk=transport.DEFAULT_CHUNK,
            etag="",
            blocks=blocks_of(sizes),
            tensors=self.tensors,
            tree=self.tree,
        )

    def own_chunks(self) -> list[Chunk]:
        """Return the chunks of the byte arrays that belong to single replicas; see `OWN`."""
        return [chunk for chunk in self.chunks if chunk.tensor.startswith(OWN)]

    def other_ranks(self) -> dict[str, Chunk]:
        """Return the chunks that describe the states of further ranks, by name; see `OF_RANK`."""
        return {c.tensor: c for c in self.chunks if c.tensor.startswith(OF_RANK) and "/" not in c.tensor}

    def chunks_by_tensor(self) -> dict[str, list[Chunk]]:
        """Return the stored slices (chunks) of each tensor, by tensor name. Tied tensors share theirs."""
        found = defaultdict(list)
        for chunk in self.chunks:
            found[chunk.tensor].append(chunk)
        return {entry.name: found[self.tensors[entry.block].name] for entry in self.tensors}


class ChunkIndex(msgspec.Struct, frozen=True, kw_only=True):
    """A JSON file that lists the tensor slices (chunks) that one process has saved.

    Several processes (writers) can each save a part of one rank's state. Each writer produces one index. When
    all writers have finished, the indexes are merged into the manifest.
    """

    format: int = FORMAT
    rank: int
    ranks: int
    writer: int
    writers: int
    layout: str
    """A hash of the names, dtypes, shapes and sharding of the tensors that are being saved.

    It covers only the tensors that the writing processes split among themselves.
    """
    shards: dict[str, Shard]
    state: RankState
    """The tensor slices (chunks) that this process has saved.

    The fields `tree` and `tensors` are filled in only by the first saving process (`writer` is 0).
    """
    non_finite: dict[str, int] = {}
    """The tensors in which this process has found NaN or infinite values; see `finite.worst_value`."""
    learned: list[str] = []
    """The names in `non_finite` that belong to trainable parameters or to optimizer state."""


class Finiteness(msgspec.Struct, frozen=True):
    """What a checkpoint records about its NaN and infinite values."""

    non_finite: tuple[str, ...] = ()
    """The tensors whose values show that training has failed."""
    tolerated: dict[str, int] = {}
    """The tensors in which such values are normal, each with `finite.INFINITE` or `finite.NAN`."""


class CheckpointManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The table of contents of a checkpoint."""

    format: int = FORMAT
    step: int
    number: int
    """A sequence number. Checkpoints are sorted by this number first, and then by step.

    The step alone does not show which checkpoint is newest, because a job repeats steps after it falls back
    to an older checkpoint.
    """
    time: float
    """The time at which the checkpoint was completed, in seconds since 1970."""
    info: dict[str, Any]
    shards: dict[str, Shard]
    ranks: list[RankState]
    finiteness: Finiteness | None = None
    """The record of NaN and infinite values, or None in the checkpoints of releases that kept none."""


class ManifestSummary(CheckpointManifest, frozen=True, kw_only=True):
    """A manifest whose ranks are not decoded. They take nearly all the time, and only loading needs them."""

    ranks: list[msgspec.Raw]  # type: ignore[assignment]


_Document = TypeVar("_Document", ChunkIndex, CheckpointManifest)


def dump(document: ChunkIndex | CheckpointManifest) -> bytes:
    """Serialize an index or a manifest as JSON, with a checksum of its content as the last field."""
    if isinstance(document, CheckpointManifest):  # Only `info` may hold values that are not plain JSON.
        document = msgspec.structs.replace(
            document, info=msgspec.json.decode(msgspec.json.encode(document.info))
        )
    return _seal(_compact(document))


def _seal(content: bytes) -> bytes:
    """Append the checksum of a JSON object to its fields."""
    return b'%s,"checksum":"%s"}' % (content[:-1], checksum(content).encode())


def _compact(content: object) -> bytes:
    return json.dumps(
        content, separators=(",", ":"), check_circular=False, allow_nan=False, default=_fields
    ).encode()


def _fields(value: msgspec.Struct) -> object:
    is_array = value.__struct_config__.array_like
    return msgspec.structs.astuple(value) if is_array else msgspec.structs.asdict(value)


def parse(raw: bytes, kind: type[_Document], path: str) -> _Document:
    """Parse the JSON file at `path`; raise `CheckpointDamaged` or `CheckpointTooNew` if that fails."""
    try:
        # A file that is exactly as `dump` has written it need not be serialized again for the checksum.
        if raw.startswith(b'{"format":%d,' % FORMAT) and raw == _seal(raw.rpartition(b",")[0] + b"}"):
            return msgspec.json.decode(raw, type=kind)
        content = msgspec.json.decode(raw, type=dict[str, Any])
        version = content.get("format")
        stored = content.pop("checksum", None)
        # If the checksum fits this release's number, the file's own number is damaged.
        if (
            type(version) is int
            and version > FORMAT
            and stored != checksum(_compact(content | {"format": FORMAT}))
        ):
            raise CheckpointTooNew(
                f"{path} has format version {version}, but this release of ftkit reads only versions up to "
                f"{FORMAT}; upgrade ftkit"
            )
        if stored != checksum(_compact(content)):
            raise CheckpointDamaged(f"{path} does not match its checksum")
        return msgspec.convert(content, kind)
    except (msgspec.MsgspecError, RecursionError, ValueError) as error:
        raise CheckpointDamaged(f"{path} is incomplete or not valid: {error}") from error


def check(manifest: CheckpointManifest) -> None:
    """Validate a manifest, and raise `MalformedState` if it is invalid.

    The chunks must cover every tensor completely. Each chunk must lie within a safetensors file, and each
    file must be inside the checkpoint directory.
    """
    for path in manifest.shards:
        folder, _, file = path.partition("/")
        if not FOLDER.fullmatch(folder) or not SHARD.fullmatch(file):
            raise MalformedState(f"{path[:200]!r} is not the path of a shard")
    if not all(8 <= shard.header_size <= shard.size for shard in manifest.shards.values()):
        raise MalformedState("the manifest records an impossible size for a safetensors file")
    if not manifest.ranks or not 0 <= manifest.time < 1e11:
        raise MalformedState("the manifest lists no ranks, or its timestamp is out of range")
    for state in manifest.ranks:
        transport.check(state.described())
        chunks = state.chunks_by_tensor()
        if len(chunks) != len(state.tensors):
            raise MalformedState("two tensors have the same name")
        for entry in state.tensors:
            _check_chunks(entry, chunks[entry.name], manifest.shards)
        for chunk in (*state.own_chunks(), *state.other_ranks().values()):
            _check_chunks(own_entry(chunk.tensor, chunk.box.size), [chunk], manifest.shards)


def own_entry(name: str, size: int) -> TensorEntry:
    """Return the description of a byte array that belongs to one replica; see `OWN`."""
    return TensorEntry(name, "uint8", (size,), None, 0, 0, "cpu", None)


def _check_chunks(entry: TensorEntry, chunks: list[Chunk], shards: dict[str, Shard]) -> None:
    for chunk in chunks:
        end = chunk.position + math.prod(chunk.shape) * ITEMSIZES[entry.dtype]
        shard = shards.get(chunk.shard)
        is_stored = shard is not None and shard.header_size <= chunk.position < end <= shard.size
        if not (is_stored and _is_inside(chunk.offset, chunk.shape, entry.shape)):
            raise MalformedState(f"a chunk of {entry.name[:200]!r} lies outside its tensor or its shard")
    is_whole = len(chunks) == 1 and chunks[0].shape == entry.shape
    if not is_whole and sum(box.size for box in {chunk.box for chunk in chunks}) != math.prod(entry.shape):
        raise MalformedState(f"the chunks of {entry.name[:200]!r} do not cover the tensor")


@lru_cache(maxsize=1024)  # A model has few different shapes.
def _is_inside(offset: tuple[int, ...], shape: tuple[int, ...], whole: tuple[int, ...]) -> bool:
    return len(offset) == len(shape) == len(whole) and all(
        0 <= start < start + length <= end for start, length, end in zip(offset, shape, whole, strict=True)
    )
