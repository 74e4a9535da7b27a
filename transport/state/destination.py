"""Decide where each received byte goes, and rebuild the state from the received bytes.

A `Destination` is built from a manifest and the local state to receive into. If the two do not match, the
constructor raises before anything is written. Each block (a contiguous range of the sent bytes) is received
in one of three ways:

* If the local tensors have the same layout as at the source, directly into their memory.
* If the local tensors have different strides, into a buffer that is copied when it is complete.
* If the local tensors are on a device and the bytes come from a socket, chunk by chunk through a small pool
  of host buffers.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import compress
from operator import not_

import torch
from msgspec import Struct
from msgspec.structs import replace

from transport.errors import MalformedState, StateMismatch
from transport.state.dtypes import DTYPES
from transport.state.index import Index
from transport.state.layout import overlapping
from transport.state.manifest import Block, Manifest, TensorEntry, find, slices
from transport.state.match import Target, match
from transport.state.staging import Ring, on_device, read_memory, wait_for_device
from transport.state.tensors import (
    are_separate,
    bytes_in_storage,
    covers,
    is_gapless,
    memory_of,
    memory_view,
    overlaps_itself,
    same_stride,
    view_of_bytes,
)
from transport.state.tree import Leaf, unflatten


class _Home(Struct):
    """The place where one contiguous block of incoming bytes is written.

    Ideally this is the memory of the local tensor itself. Otherwise it is a new buffer. The tensors are then
    filled or created from the buffer when the block is complete.
    """

    block: Block
    tensor: torch.Tensor
    """The contiguous tensor to write to.

    It is either the final memory of the tensors or a temporary buffer.
    """
    missing: int
    copies: Sequence[tuple[TensorEntry, torch.Tensor]] = ()
    late: Sequence[int] = ()
    """The indices of the incoming tensors that this process does not have yet.

    They are created as views of `memory` once all of its bytes have arrived.
    """
    is_new: bool = False
    """Whether `memory` is a newly allocated, uninitialized buffer."""
    view: memoryview | None = None
    """A view of `memory` that a socket can write to, or None if `memory` is on a device."""

    def __post_init__(self) -> None:
        self.view = None if on_device(self.tensor) else self.view or memory_view(self.tensor)

    @property
    def memory(self) -> torch.Tensor:
        """The bytes of `tensor`, as a flat uint8 tensor."""
        return memory_of(self.tensor)


class Destination:
    """The memory into which a state's bytes are received. It is thread safe after construction."""

    @torch.no_grad()
    def __init__(
        self,
        manifest: Manifest,
        into: object,
        device_spare: int = 0,
        own: Index | None = None,
        *,
        in_use: bool = False,
    ) -> None:
        """Check that the local state `into` matches the incoming state, and plan where to write the data.

        A GPU tensor needs a temporary buffer if its strides differ from the sender's. Such buffers are
        allocated on the GPU up to a total of `device_spare` bytes. Any further buffers are in host memory.
        `own` is an index of `into`. `Ring` explains `in_use`.
        """
        self.manifest = manifest
        self._device_spare = device_spare
        self._lock = threading.Lock()
        self._tied: dict[str, torch.Tensor] = {}
        if manifest.file_header is not None and isinstance(into, Mapping):
            self._tied = _tied_to({entry.name for entry in manifest.tensors}, into)
            into = {key: value for key, value in into.items() if key not in self._tied}
        self._targets = match(manifest, into, index=own)
        self._results: list[object] = [target.result for target in self._targets]
        _refuse_shared(manifest, self._targets)
        memories = (target.memory for target in self._targets if target.memory is not None)
        self._device = next((memory.device for memory in memories if not memory.is_cpu), None)
        self._ring = Ring(min(manifest.chunk, manifest.size), in_use=in_use)
        members: list[list[int]] = [[] for _ in manifest.blocks]
        for index, entry in enumerate(manifest.tensors):
            members[entry.block].append(index)
        self._homes = [self._home(*block) for block in zip(manifest.blocks, members, strict=True)]
        for device in {home.tensor.device for home in self._homes}:
            wait_for_device(device)  # kernels may still be using newly allocated memory
        for home in self._homes:
            if not home.missing:
                self._complete(home)

    @classmethod
    def of_blocks(
        cls, manifest: Manifest, memories: Sequence[torch.Tensor], *, in_use: bool = False
    ) -> Destination:
        """Create a destination that only writes raw bytes, and does not rebuild a state from them.

        `memories` has one flat uint8 tensor for each block of incoming bytes. `Ring` explains `in_use`.
        """
        self = cls(replace(manifest, blocks=[], tensors=[], tree=None), None)
        self.manifest = manifest
        self._ring = Ring(min(manifest.chunk, manifest.size), in_use=in_use)
        places = zip(manifest.blocks, memories, strict=True)
        self._homes = [_Home(block, memory, block.nbytes) for block, memory in places]
        return self

    def memories(self, *, new: bool) -> list[torch.Tensor | None]:
        """Return the memory that receives each block of incoming bytes.

        With `new=False`, only the memory of existing tensors is returned. The entry is None for a block that
        is received into a newly allocated buffer.
        """
        return [home.memory if new or not home.is_new else None for home in self._homes]

    @torch.no_grad()
    def accept_all(self) -> None:
        """Mark all bytes as received and verified. Use this after writing to the memory directly."""
        for home in self._homes:
            self._complete(home)

    @cached_property
    def _host_views(self) -> list[memoryview]:
        return [home.view for home in self._homes if home.view is not None]

    def views(self, start: int, end: int) -> list[memoryview]:
        """Return the writable memory for bytes `start` to `end` of the data section, in order."""
        if len(self._host_views) == len(self._homes):
            return slices(self.manifest.blocks, self._host_views, start, end)
        result = []
        for home, low, high in self._pieces(start, end):
            if home.view is not None:
                result.append(home.view[low:high])
                continue
            size = self.manifest.chunk
            first = home.block.offset + low
            last = home.block.offset + high
            for chunk in range(first // size, -(-last // size)):
                at = chunk * size
                buffer = memory_view(self._ring.buffer(chunk))
                result.append(buffer[max(first, at) - at : min(last, at + size) - at])
        return result

    def tensors(self, start: int, end: int) -> list[torch.Tensor]:
        """Return the memory for bytes `start` to `end` as flat uint8 tensors, which may be on devices."""
        return [home.memory[low:high] for home, low, high in self._pieces(start, end)]

    def read(self, start: int, end: int) -> Iterator[memoryview]:
        """Yield the data that is currently stored for bytes `start` to `end`, as memoryviews.

        Each view is valid only until the next one is requested.
        """
        for home, low, high in self._pieces(start, end):
            yield from read_memory(home.memory, low, high) if home.view is None else [home.view[low:high]]

    def _pieces(self, start: int, end: int) -> Iterator[tuple[_Home, int, int]]:
        """Split a range of the incoming bytes at the boundaries between blocks.

        Yield `(home, low, high)` for each block. `home` is where the block is written. `low` and `high` are
        offsets within the block.
        """
        return ((self._homes[i], low, high) for i, low, high in find(self.manifest.blocks, start, end))

    def in_place(self, start: int, end: int) -> bool:
        """Return whether bytes `start` to `end` are all destined for CPU memory.

        A socket can write there directly. Bytes for a GPU must pass through a temporary CPU buffer.
        """
        return all(home.view is not None for home, _, _ in self._pieces(start, end))

    @torch.no_grad()
    def accept(self, start: int, end: int, *, written: bool = False) -> None:
        """Record that the chunk at bytes `start` to `end` is received and verified. Call once per chunk.

        A chunk for a GPU tensor normally arrives in a host buffer, and this method then copies it to the GPU.
        Pass `written=True` if the chunk was received directly on the GPU.
        """
        pieces = list(self._pieces(start, end))
        places = [
            (home.memory[low:high], home.block.offset + low - start)
            for home, low, high in pieces
            if home.view is None and not written
        ]
        if places:
            self._ring.leave(start // self.manifest.chunk, places)
        for home, low, high in (piece for piece in pieces if piece[0].copies or piece[0].late):
            with self._lock:
                home.missing -= high - low
                complete = home.missing == 0
            if complete:
                self._complete(home)

    def result(self) -> object:
        """Return the whole state, once all bytes have been accepted."""
        state = unflatten(self.manifest.tree, self._results)
        return state | self._tied if self._tied and isinstance(state, dict) else state

    def close(self) -> None:
        """Wait until nothing writes to the tensors any more; call this when the fetch has ended."""
        self._ring.close()

    def _complete(self, home: _Home) -> None:
        for entry, tensor in home.copies:
            tensor.copy_(_view(home.memory, entry))
            wait_for_device(tensor.device)
        for index in home.late:
            target = self._targets[index]
            entry = self.manifest.tensors[index]
            self._results[index] = target.finish(_view(home.memory, entry))
        home.copies = home.late = ()

    def _home(self, block: Block, indices: list[int]) -> _Home:
        if not indices:
            raise MalformedState("the manifest lists a block of data that no tensor uses")
        entries = self.manifest.tensors
        targets = self._targets
        if len(indices) == 1 and (tensor := targets[indices[0]].memory) is not None:
            is_flat = entries[indices[0]].stride is None and tensor.is_contiguous()
            if is_flat and tensor.nbytes == block.nbytes:  # the common case
                return _Home(block, tensor, block.nbytes, view=targets[indices[0]].view)
        present = [(i, memory) for i in indices if (memory := targets[i].memory) is not None]
        absent = [i for i in indices if targets[i].memory is None]
        direct = self._direct(block, present)
        is_new = direct is None
        if direct is None:
            device = torch.device("cpu") if present else device_for(entries[indices[0]], self._device)
            if present and on_device(present[0][1]) and block.nbytes <= self._device_spare:
                device = present[0][1].device
                self._device_spare -= block.nbytes
            direct = torch.empty(block.nbytes, dtype=torch.uint8, device=device), set()
        memory, in_place = direct
        copies = [(entries[i], tensor) for i, tensor in present if i not in in_place]
        return _Home(block, memory, block.nbytes, copies, absent, is_new)

    def _direct(
        self, block: Block, present: list[tuple[int, torch.Tensor]]
    ) -> tuple[torch.Tensor, set[int]] | None:
        """Find existing tensors that can receive a block of bytes directly, without a temporary buffer.

        The tensors must have exactly the block's layout and must cover the whole block. Return the memory and
        the indices of the tensors, or None if there are no such tensors.
        """
        entries = self.manifest.tensors
        bases: dict[int, list[int]] = {}
        for index, tensor in present:
            if same_stride(entries[index].shape, entries[index].strides, tensor.stride()):
                bases.setdefault(tensor.data_ptr() - entries[index].offset, []).append(index)
        for base, members in bases.items():
            first = next(tensor for index, tensor in present if index == members[0])
            storage = first.untyped_storage()
            offset = base - storage.data_ptr()
            gapless = (e for e in map(entries.__getitem__, members) if is_gapless(e.shape, e.strides))
            spans = ((entry.offset, entry.offset + entry.nbytes_spanned) for entry in gapless)
            if covers(spans, block.nbytes) and 0 <= offset <= storage.nbytes() - block.nbytes:
                return bytes_in_storage(first, offset, block.nbytes), set(members)
        return None


def device_for(entry: TensorEntry, used: torch.device | None) -> torch.device:
    """Choose the device for a newly allocated tensor, based on the tensor's device at the source.

    `used` is the accelerator that already holds tensors of the local state, if there is one.
    """
    if entry.device == "cpu":
        return torch.device("cpu")
    if used is not None:
        return used
    if entry.device == "cuda" and torch.cuda.is_available():
        return torch.device("cuda", torch.cuda.current_device())
    return torch.device("cpu")


def _view(memory: torch.Tensor, entry: TensorEntry) -> torch.Tensor:
    return view_of_bytes(memory, DTYPES[entry.dtype], entry.offset, entry.shape, entry.strides)


def _tied_to(names: set[str], into: Mapping[str, object]) -> dict[str, torch.Tensor]:
    """Return the other entries of `into` that are tied to a named one. A safetensors file omits those."""
    dense = {key: t for key, t in into.items() if isinstance(t, torch.Tensor) and t.layout is torch.strided}
    places = {key: (t.data_ptr(), t.dtype, t.shape, t.stride()) for key, t in dense.items() if t.data_ptr()}
    filled = {place for key, place in places.items() if key in names}
    return {key: dense[key] for key, place in places.items() if key not in names and place in filled}


def _refuse_shared(manifest: Manifest, targets: list[Target]) -> None:
    """Raise an error if two local tensors share memory, but the same tensors at the sender do not.

    Receiving one of the two would overwrite the other.
    """
    entries = manifest.tensors
    present = {index: target.memory for index, target in enumerate(targets) if target.memory is not None}
    leaves = []
    for index, tensor in compress(present.items(), map(not_, are_separate(list(present.values())))):
        entry = entries[index]
        if not tensor.is_contiguous():
            shape = tuple(tensor.shape)
            stride = tensor.stride()
            if overlaps_itself(shape, stride) and not same_stride(shape, entry.strides, stride):
                raise StateMismatch(
                    entry.name,
                    "the destination tensor's elements share memory (as after `expand`), "
                    "but the source's do not; make the destination tensor contiguous",
                )
            if not is_gapless(shape, stride):
                continue  # its gaps may belong to another tensor
        leaves.append((index, Leaf(entry.name, tensor)))
    for first, *others in overlapping(leaves):
        for other in others:
            if entries[other.index].block != entries[first.index].block:
                what = f"the tensor shares memory with {first.leaf.path} here, but not at the source"
                raise StateMismatch(other.leaf.path, what)
