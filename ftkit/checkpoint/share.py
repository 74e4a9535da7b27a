"""Split the work of saving a state among several processes.

Each process is called a writer, and its part of the state is called a share. A writer first copies its share
to CPU memory, which is called staging. Training can then change the state while the copy is written to
storage.
"""

from __future__ import annotations

import mmap
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from itertools import chain
from operator import mul
from typing import Final

import msgspec
import numpy as np
import torch
from msgspec.structs import replace

from ftkit.checkpoint import buffer
from ftkit.checkpoint.manifest import OWN, RankState, checksum, own_entry
from ftkit.checkpoint.torch_inside import version_of
from transport.state.boxes import Box, pieces
from transport.state.dtypes import ITEMSIZES, NAMES
from transport.state.manifest import TensorEntry
from transport.state.staging import beside_training, host_buffer, on_device, wait_for_device
from transport.state.tensors import device_type, is_gapless, memory_view, overlaps_itself
from transport.state.tree import Leaf, flatten
from transport.torch_inside import without_sharding

CHUNK_BYTES: Final = 4 << 20
"""The maximum size of a chunk, which is a slice of a tensor that is stored with its own checksum.

A tensor is always cut in the same places, however many processes save it. A checkpoint can therefore reuse
older chunks even after the number of processes has changed.
"""
PRIVATE_BYTES: Final = 1 << 20
"""The size below which a one-dimensional `uint8` tensor is not split among the processes that save it.

Such a tensor may differ between replicas, as the state of a random number generator does. The first process
(writer 0) therefore saves all of it.
"""
_BRIEF_BYTES: Final = 64 << 10
"""The size up to which a copy is too short to be worth releasing the GIL."""
_PLAIN: Final = (torch.Tensor, torch.nn.Parameter)
_INTEGERS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class SavedPiece(msgspec.Struct, gc=False):
    """The piece of one tensor that this process saves. It consists of consecutive slices (chunks)."""

    entry: TensorEntry
    chunks: Sequence[Box]
    source: torch.Tensor | None
    """The tensor that training uses, or None once its data has been copied to the CPU buffer."""
    version: int
    nbytes: int
    """The size of all chunks."""
    start: int
    """The byte offset of this piece in the CPU buffer that holds the copied tensors."""
    pinned: Sequence[torch.Tensor] = ()
    """The bytes of each chunk of a GPU tensor, which are copied to pinned memory instead of that buffer."""


class Share:
    """The part of a rank's state that one process (a writer) saves.

    All writers hold the same state, so each can work out its own part. The parts differ in size by at most
    one chunk. The constructor captures the values that are not tensors. The tensors are copied later, by
    `stage`.
    """

    def __init__(
        self,
        state: object,
        *,
        writer: int = 0,
        writers: int = 1,
        rank: int = 0,
        ranks: int = 1,
        private: Collection[str] = (),
        learned: Iterable[torch.Tensor] = (),
        own: tuple[str, bytes] | None = None,
        differing: Collection[str] | None = None,
        name: str = "",
    ) -> None:
        """Work out which part of `state` this process saves.

        This process is number `writer` of the `writers` processes that hold the state. Within its replica
        group, the process is rank `rank` of `ranks`.

        `private` lists paths in the state whose content may differ between the writers, such as
        `user/optimizer`. Writer 0 saves everything under these paths. Writer 0 also saves all values that are
        not tensors.

        `learned` lists the trainable parameters and the optimizer state, which must stay finite.

        `own` holds this replica's id, and bytes that only this process has. See `Reader.own`.

        `differing` names the tensors that not all ranks of the group have in common, and is None if their
        states are equal. Another writer than 0 saves its differences if it has a `name`. See `OF_RANK`.
        """
        if not (0 <= writer < writers and 0 <= rank < ranks):
            raise ValueError(
                "a checkpoint writer needs 0 <= writer < writers and 0 <= rank < ranks; "
                f"got writer={writer}, writers={writers}, rank={rank}, ranks={ranks}"
            )
        self.writer = writer
        self.writers = writers
        self.rank = rank
        self.ranks = ranks
        self.tree, leaves = flatten(state)
        self.tensors = entries_of(leaves)
        stored = sorted((e for i, e in enumerate(self.tensors) if e.block == i), key=lambda e: e.name)
        self.private = tuple(f"{path}/" for path in private)
        """The beginnings of the names of the tensors that may differ between the writers."""
        undivided = {e.name for e in stored if _is_small_array(e) or f"{e.name}/".startswith(self.private)}
        undivided.update(differing or ())
        divided = [entry for entry in stored if entry.name not in undivided]
        self.layout = checksum(msgspec.json.encode([(e.name, e.dtype, e.shape, e.dist) for e in divided]))
        """A hash of the names, dtypes, shapes and sharding of the tensors that several processes save."""
        whole = [entry for entry in stored if writer == 0 and entry.name in undivided]
        arrays = {} if own is None else {OWN + own[0]: own[1]}
        if writer and name and differing is not None:
            whole = [replace(e, name=f"{name}/{e.name}") for e in stored if e.name in differing]
            arrays[name] = msgspec.json.encode(RankState(tree=self.tree, tensors=self.tensors, chunks=[]))
        self.parts: list[SavedPiece] = []
        end = 0
        for entry, chunks, nbytes in chain(_divide(whole, 0, 1), _divide(divided, writer, writers)):
            tensor = leaves[entry.block].tensor
            self.parts.append(SavedPiece(entry, chunks, tensor, version_of(tensor), nbytes, end))
            end += nbytes + -nbytes % 16  # This aligns every dtype.
        for key, data in arrays.items():
            entry = own_entry(key, len(data))
            tensor = torch.frombuffer(bytearray(data), dtype=torch.uint8)
            self.parts.append(
                SavedPiece(entry, [whole_box(entry)], tensor, version_of(tensor), tensor.nbytes, end)
            )
            end += tensor.nbytes
        self.nbytes = end
        memory = storages(learned)
        addresses = [leaf.tensor.untyped_storage().data_ptr() for leaf in leaves]
        self.learned = {entry.name for entry in (*self.tensors, *whole) if addresses[entry.block] in memory}
        """The names of the tensors that share their memory with a tensor in the argument `learned`."""
        self.changed: list[str] = []
        """The names of the tensors that were modified in place before their copy was complete.

        The copies of these tensors may not show the state at the time when this object was created.
        """
        devices = {leaf.tensor.device for leaf in leaves if leaf.tensor.is_cuda}
        self._ready = {device: torch.cuda.current_stream(device).record_event() for device in devices}
        self._memory: mmap.mmap | None = None
        self._buffer: torch.Tensor | None = None
        self._lock = threading.Lock()

    def stage(self, only: Callable[[torch.Tensor], bool] | None = None) -> None:
        """Copy the tensor data that this process saves to a buffer in CPU memory.

        Tensors that were copied earlier are skipped. If `only` is given, a tensor is copied only if
        `only(tensor)` is true. The method is thread-safe: concurrent calls run one after the other.
        """
        with self._lock:
            left = ((part, part.source) for part in self.parts if part.source is not None)
            todo = [(part, source) for part, source in left if only is None or only(source)]
            for device in {source.device for _, source in todo}:
                with self._copying(device):
                    for part, source in todo:
                        if source.device == device:
                            self._copy(part, source)
            for part, source in todo:
                if version_of(source) != part.version:
                    self.changed.append(part.entry.name)
                part.source = None

    @contextmanager
    def _copying(self, device: torch.device) -> Iterator[None]:
        """Queue the copies from `device` in a `with` block on a separate CUDA stream, and then wait for them.

        The stream waits for the kernels that were queued before this object was created, such as the
        optimizer step. It does not wait for the next forward pass.
        """
        with beside_training(device):
            if device in self._ready:
                torch.cuda.current_stream(device).wait_event(self._ready[device])
            yield
            wait_for_device(device)

    def _copy(self, part: SavedPiece, source: torch.Tensor) -> None:
        start = part.start
        whole = whole_box(part.entry)
        if source.is_cuda:
            with suppress(RuntimeError):  # If no more memory can be pinned, the slower copy below is used.
                part.pinned = [_to_pinned(source[box.within(whole)]) for box in part.chunks]
                return
        if self._memory is None or self._buffer is None:
            self._memory = buffer.take(self.nbytes)
            self._buffer = torch.frombuffer(self._memory, dtype=torch.uint8)
        if part.nbytes == source.nbytes <= _BRIEF_BYTES and source.is_contiguous() and not on_device(source):
            self._memory[start : start + part.nbytes] = memory_view(source)
            return
        for box in merge(part.chunks):
            piece = source if box == whole else source[box.within(whole)]
            copy(self._buffer[start : start + piece.nbytes].view(piece.dtype).view(box.shape), piece)
            start += piece.nbytes

    def chunks(self) -> Iterator[tuple[TensorEntry, Box, memoryview]]:
        """Yield `(tensor description, slice, bytes)` for each tensor slice that this process saves.

        After `stage`, the bytes come from the copy that `stage` made. Without `stage`, the bytes of a
        contiguous CPU tensor are a view of the live tensor.
        """
        self.stage(lambda tensor: on_device(tensor) or not tensor.is_contiguous())
        staged = None if self._buffer is None else memory_view(self._buffer)
        for part in self.parts:
            if part.pinned:
                for box, pinned in zip(part.chunks, part.pinned, strict=True):
                    yield part.entry, box, memory_view(pinned)
                continue
            if part.source is None:
                assert staged is not None, "a share is written once"
                data = staged[part.start :]
            else:
                first = sum(map(mul, part.chunks[0].offset, part.source.stride()))
                data = memory_view(part.source)[first * part.source.itemsize :]
            for box in part.chunks:
                size = box.size * ITEMSIZES[part.entry.dtype]
                yield part.entry, box, data[:size]
                data = data[size:]

    def release(self) -> None:
        """Release the CPU buffer that holds the copied tensors.

        Do not call this while the tensors are being written to storage. The memory is released even if an
        exception's traceback still holds a reference to the buffer.
        """
        with self._lock:
            memory = self._memory
            self._memory = None
            self._buffer = None
            for part in self.parts:
                part.pinned = ()
        if memory is not None:
            buffer.give_back(memory)


def _to_pinned(chunk: torch.Tensor) -> torch.Tensor:
    """Queue the copy of a chunk from the GPU, and return the pinned bytes in which it will arrive.

    torch keeps pinned memory for later checkpoints, in blocks whose sizes are powers of two. One block for
    each chunk wastes little of it, and the blocks still fit when the number of writers changes.
    """
    target = host_buffer(chunk.nbytes)
    copy(target.view(chunk.dtype).view(chunk.shape), chunk, non_blocking=True)
    return target


def copy(target: torch.Tensor, source: torch.Tensor, *, non_blocking: bool = False) -> None:
    """Copy the bits of a tensor into another tensor of the same shape and dtype."""
    if all(tensor.is_contiguous() and not on_device(tensor) for tensor in (target, source)):
        # numpy copies on this thread alone. torch would start a second team of threads beside training's.
        np.asarray(memory_view(target))[:] = np.asarray(memory_view(source))
        return
    # torch refuses to write to an expanded tensor, so each repeated element is written once.
    once = tuple(slice(None if stride else 1) for stride in target.stride())
    kind = _INTEGERS.get(source.dtype.itemsize, source.dtype)  # Some dtypes have no copy kernel.
    target.view(kind)[once].copy_(source.view(kind)[once], non_blocking=non_blocking)


def identity(tensor: torch.Tensor) -> tuple[object, ...]:
    """Return a key for detecting tied tensors.

    Two tensors have equal keys if they are the same view of the same memory.
    """
    if not tensor.numel():
        return (id(tensor),)
    return tensor.device, tensor.data_ptr(), tensor.dtype, tuple(tensor.shape), tensor.stride()


def dense_parts(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield the dense tensors among these, and the inner tensors of the subclasses."""
    for one in map(without_sharding, tensors):
        if type(one) not in _PLAIN:
            yield from (leaf.tensor for leaf in flatten(one)[1])
        elif one.layout is torch.strided:
            yield one


def storages(tensors: Iterable[torch.Tensor]) -> set[int]:
    """Return the addresses of the tensors' memory. A subclass has the memory of its inner tensors."""
    return {one.untyped_storage().data_ptr() for one in dense_parts(tensors)}


def whole_box(entry: TensorEntry) -> Box:
    """Return the slice that covers all of a rank's local tensor."""
    return Box((0,) * len(entry.shape), entry.shape)


def merge(chunks: Iterable[Box]) -> list[Box]:
    """Join a tensor's chunks, given in row-major order, into larger slices."""
    merged: list[Box] = []
    for box in chunks:
        while merged and (union := _union(merged[-1], box)) is not None:
            merged.pop()
            box = union
        merged.append(box)
    return merged


def _union(first: Box, second: Box) -> Box | None:
    """Join two adjacent slices into one, or return None if that is not possible.

    In row-major order, the joined slice must list all elements of `first` and then all elements of `second`.
    """
    dim = next(d for d, (a, b) in enumerate(zip(first.offset, second.offset, strict=True)) if a != b)
    after = slice(dim + 1, None)
    if (
        second.offset[dim] != first.offset[dim] + first.shape[dim]
        or any(length != 1 for length in (*first.shape[:dim], *second.shape[:dim]))
        or (first.offset[after], first.shape[after]) != (second.offset[after], second.shape[after])
    ):
        return None
    return Box(first.offset, (*first.shape[:dim], first.shape[dim] + second.shape[dim], *first.shape[after]))


def entries_of(leaves: list[Leaf]) -> list[TensorEntry]:
    """Describe the tensors of a state for a manifest."""
    first: dict[tuple[object, ...], int] = {}
    entries = []
    for index, leaf in enumerate(leaves):
        tensor = leaf.tensor
        shape = tuple(tensor.shape)
        stride = tensor.stride()
        # A tensor that is allocated at a resume gets its memory format back, such as channels_last.
        is_permuted = (
            not tensor.is_contiguous() and is_gapless(shape, stride) and not overlaps_itself(shape, stride)
        )
        block = first.setdefault((*identity(tensor), leaf.dist), index)
        dtype = NAMES[tensor.dtype]
        device = device_type(tensor.device)
        entries.append(
            TensorEntry(leaf.path, dtype, shape, stride if is_permuted else None, block, 0, device, leaf.dist)
        )
    return entries


def _is_small_array(entry: TensorEntry) -> bool:
    return entry.dtype == "uint8" and len(entry.shape) == 1 and entry.shape[0] < PRIVATE_BYTES


@lru_cache(maxsize=1024)  # A model has few different shapes.
def _chunks(shape: tuple[int, ...], limit: int) -> tuple[Box, ...]:
    return () if 0 in shape else tuple(pieces(Box((0,) * len(shape), shape), limit))


def _divide(
    entries: list[TensorEntry], writer: int, writers: int
) -> Iterator[tuple[TensorEntry, Sequence[Box], int]]:
    """Split the tensors evenly among `writers` processes, and yield the part of process `writer`.

    Each item is a tensor with the slices (chunks) that this process saves, and their size. The tensors are
    treated as one long byte string, which is cut into equal ranges. Each chunk goes to the process whose
    range contains the chunk's midpoint.
    """
    total = sum(entry.nbytes for entry in entries)
    start = 0
    for entry in entries:
        mine = []
        nbytes = 0
        for box in _chunks(entry.shape, CHUNK_BYTES // ITEMSIZES[entry.dtype]):
            size = box.size * ITEMSIZES[entry.dtype]
            if (start + size // 2) * writers // total == writer:
                mine.append(box)
                nbytes += size
            start += size
        if mine:
            yield entry, tuple(mine), nbytes
