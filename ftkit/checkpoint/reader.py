"""Load tensors from a checkpoint, and verify the checksums of the data.

The tensors are stored in slices, called chunks. Each stored tensor is matched with a tensor of the running
process, by the same code that receives a state from a peer.

A chunk is read directly into its destination if it fills a contiguous range there. Otherwise it passes
through a temporary buffer, for example after the number of ranks has changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cached_property
from itertools import chain
from operator import add
from typing import Final, NamedTuple

import msgspec
import torch
from msgspec.structs import replace

from ftkit.checkpoint.manifest import OWN, CheckpointManifest, Chunk, RankState, check, checksum
from ftkit.checkpoint.parallel import in_parallel
from ftkit.checkpoint.share import copy, identity, whole_box
from ftkit.checkpoint.storage import Storage
from ftkit.errors import CheckpointDamaged
from transport.errors import MalformedState, StateMismatch
from transport.state.boxes import Box, intersect
from transport.state.destination import device_for
from transport.state.dtypes import DTYPES, ITEMSIZES
from transport.state.manifest import TensorEntry, locate
from transport.state.match import Target, match
from transport.state.staging import on_device, wait_for_device
from transport.state.tensors import memory_view
from transport.state.tree import unflatten

REQUEST_BYTES: Final = 8 << 20
"""Adjacent chunks in a file are combined into one read request of at most this many bytes."""


class _Read(NamedTuple):
    """A stored slice of a tensor that must be read, and the place in a live tensor that receives it."""

    chunk: Chunk
    dtype: str
    target: torch.Tensor | None = None
    """The tensor slice that receives the data, or None if the data is read only to verify its checksum."""
    part: tuple[slice, ...] = ()
    """The part of the chunk to copy into `target`, as one slice per dimension."""

    @property
    def nbytes(self) -> int:
        return self.chunk.box.size * ITEMSIZES[self.dtype]


class Reader:
    """Loads tensors from one checkpoint. Its methods raise `CheckpointDamaged` if the data is damaged."""

    def __init__(self, storage: Storage, manifest: CheckpointManifest) -> None:
        self._storage = storage
        self.manifest = manifest
        self._checked: set[str] = set()

    @cached_property
    def _chunks(self) -> list[dict[str, list[Chunk]]]:
        return [state.chunks_by_tensor() for state in self.manifest.ranks]

    @cached_property
    def _entries(self) -> list[dict[str, TensorEntry]]:
        """Return each rank's tensors by name."""
        return [{entry.name: entry for entry in state.tensors} for state in self.manifest.ranks]

    def state(self, into: object, rank: int, ranks: int) -> object:
        """Load and return the state of rank `rank`. `ranks` is the current size of the replica group.

        The tensors in `into` are overwritten in place. If `into` does not match the stored state, raise
        `StateMismatch` and leave `into` unchanged.
        """
        try:
            return self._state(into, rank if ranks == len(self.manifest.ranks) else None)
        except MalformedState as error:
            raise CheckpointDamaged(f"the manifest is not valid: {error}") from error

    def _state(self, into: object, same_rank: int | None) -> object:
        rank = same_rank or 0
        stored = self.manifest.ranks[rank]
        targets = self._match(into, rank, is_same_size=same_rank is not None)
        live = (target.memory for target in targets if target.memory is not None)
        device = next((memory.device for memory in live if on_device(memory)), None)
        reads: list[_Read] = []
        memories: list[torch.Tensor] = []
        allocated: dict[int, torch.Tensor] = {}
        filled: dict[tuple[object, ...], TensorEntry] = {}
        for entry, target in zip(stored.tensors, targets, strict=True):
            memory = target.memory if target.memory is not None else allocated.get(entry.block)
            if memory is None:
                memory = allocated[entry.block] = torch.empty_strided(
                    entry.shape, entry.strides, dtype=DTYPES[entry.dtype], device=device_for(entry, device)
                )
            memories.append(memory)
            first = filled.setdefault(identity(memory), entry)
            if first is entry:
                reads += self._plan(rank, entry, target.box, memory)
            elif first.block != entry.block and memory.numel() and entry.dist is None:
                what = (
                    f"the tensor shares memory with {first.name} in this process, but not in the checkpoint"
                )
                raise StateMismatch(entry.name, what)
        devices = {read.target.device for read in reads if read.target is not None and on_device(read.target)}
        for one in devices:
            wait_for_device(one)  # Kernels may still be using the memory.
        self._run(reads)
        return unflatten(stored.tree, list(map(Target.value, targets, memories)))

    def _match(self, into: object, rank: int, *, is_same_size: bool) -> list[Target]:
        described = self.manifest.ranks[rank].described()
        if is_same_size:
            with suppress(StateMismatch):  # The same number of ranks may shard the tensors in another way.
                return match(described, into)
        return match(described, into, boxes=True)

    def whole_tensor(self, rank: int, name: str) -> torch.Tensor:
        """Return a tensor of a rank's state. A DTensor is assembled from the shards of all ranks."""
        entry = self._entries[rank][name]
        tensor = torch.empty(entry.whole_shape, dtype=DTYPES[entry.dtype], device="cpu")
        self._run(list(self._plan(rank, entry, Box((0,) * tensor.dim(), entry.whole_shape), tensor)))
        return tensor

    def own(self, rank: int) -> dict[str, bytes]:
        """Return the bytes that a rank of each replica has saved as its own, by replica id."""
        return self._arrays(self.manifest.ranks[rank].own_chunks())

    def of_rank(self, name: str) -> CheckpointManifest:
        """Return the manifest with the state of a rank that differs from the first one; see `OF_RANK`."""
        first = self.manifest.ranks[0]
        prefix = f"{name}/"
        own = [
            replace(c, tensor=c.tensor[len(prefix) :]) for c in first.chunks if c.tensor.startswith(prefix)
        ]
        names = {chunk.tensor for chunk in own}
        chunks = [*own, *(chunk for chunk in first.chunks if chunk.tensor not in names)]
        try:
            state = msgspec.json.decode(self._arrays([first.other_ranks()[name]])[name], type=RankState)
            manifest = replace(self.manifest, ranks=[replace(state, chunks=chunks)])
            check(manifest)
        except (msgspec.MsgspecError, RecursionError, ValueError, MalformedState) as error:
            raise CheckpointDamaged(f"the description {name!r} is not valid: {error}") from error
        return manifest

    def _arrays(self, chunks: list[Chunk]) -> dict[str, bytes]:
        targets = [torch.empty(chunk.shape, dtype=torch.uint8, device="cpu") for chunk in chunks]
        pairs = list(zip(chunks, targets, strict=True))
        self._run([_Read(chunk, "uint8", target) for chunk, target in pairs])
        return {chunk.tensor.removeprefix(OWN): target.numpy().tobytes() for chunk, target in pairs}

    def verify(self) -> None:
        """Read every chunk and compare it with its checksum."""
        others = (self.of_rank(name).ranks[0] for name in self.manifest.ranks[0].other_ranks())
        self.verify_chunks(
            {
                (chunk, entry.dtype)
                for state in chain(self.manifest.ranks, others)
                for entry, chunks in zip(state.tensors, state.chunks_by_tensor().values(), strict=True)
                for chunk in chunks
            }
        )
        self.verify_chunks((chunk, "uint8") for state in self.manifest.ranks for chunk in state.own_chunks())

    def verify_chunks(self, chunks: Iterable[tuple[Chunk, str]]) -> None:
        """Read some chunks, each given with its dtype, and compare them with their checksums."""
        self._run([_Read(chunk, dtype) for chunk, dtype in chunks])

    def _plan(
        self, rank: int, entry: TensorEntry, wanted: Box | None, memory: torch.Tensor
    ) -> Iterator[_Read]:
        """List the chunks that must be read to fill the tensor `memory`.

        `wanted` is the slice of the full, unsharded tensor that `memory` should receive. If `wanted` is None,
        `memory` receives the local tensor that rank `rank` saved.
        """
        if wanted is None or entry.dist is None:
            wanted = wanted or whole_box(entry)
            sources = [(rank, whole_box(entry))]
        else:
            # With pipeline parallelism, only some ranks have the tensor.
            holders = [r for r, entries in enumerate(self._entries) if entry.name in entries]
            shards = [self._entries[r][entry.name] for r in holders]
            parts = locate(wanted, entry, shards, holders.index(rank), "the shards in the checkpoint")
            sources = [(holders[index], held) for index, held, _ in parts]
        for source, shard in sources:
            for chunk in self._chunks[source][entry.name]:
                box = Box(tuple(map(add, shard.offset, chunk.offset)), chunk.shape)
                if box == wanted:
                    yield _Read(chunk, entry.dtype, memory)
                elif (part := intersect(wanted, box)) is not None:
                    yield _Read(chunk, entry.dtype, memory[part.within(wanted)], part.within(box))

    def _run(self, reads: list[_Read]) -> None:
        unchecked = sorted({read.chunk.shard for read in reads} - self._checked)
        in_parallel(self._check_header, unchecked, self._storage.threads)
        self._checked.update(unchecked)
        requests: list[list[_Read]] = []
        end = ("", 0)
        for read in sorted(reads, key=lambda read: (read.chunk.shard, read.chunk.position)):
            start = (read.chunk.shard, read.chunk.position)
            if start != end or start[1] + read.nbytes - requests[-1][0].chunk.position > REQUEST_BYTES:
                requests.append([])
            requests[-1].append(read)
            end = (start[0], start[1] + read.nbytes)
        in_parallel(self._request, requests, self._storage.threads)

    def _check_header(self, path: str) -> None:
        shard = self.manifest.shards[path]
        header = memoryview(bytearray(shard.header_size))
        self._fill(path, 0, [header])
        if checksum(header) != shard.header_checksum:
            raise CheckpointDamaged(f"the header of {path} does not match its checksum")

    def _request(self, reads: list[_Read]) -> None:
        buffers = [_buffer_for(read) for read in reads]
        views = [memory_view(buffer) for buffer in buffers]
        self._fill(reads[0].chunk.shard, reads[0].chunk.position, views)
        for (chunk, _, target, part), buffer, view in zip(reads, buffers, views, strict=True):
            if checksum(view) != chunk.checksum:
                raise CheckpointDamaged(f"{chunk.tensor} in {chunk.shard} does not match its checksum")
            if target is not None and target is not buffer:
                copy(target, buffer[part])

    def _fill(self, path: str, position: int, views: list[memoryview]) -> None:
        try:
            if not self._storage.read_into(path, position, views):
                raise CheckpointDamaged(f"{path} is truncated")
        except FileNotFoundError:
            raise CheckpointDamaged(f"{path} is missing") from None


def _buffer_for(read: _Read) -> torch.Tensor:
    """Return the tensor into which a stored slice (chunk) is read.

    A contiguous CPU destination of the right shape is filled directly. Any other destination needs a
    temporary tensor.
    """
    target = read.target
    if (
        target is not None
        and not on_device(target)
        and target.is_contiguous()
        and target.shape == read.chunk.shape
    ):
        return target
    return torch.empty(read.chunk.shape, dtype=DTYPES[read.dtype], device="cpu")
