"""Decide where each tensor's bytes are placed in the byte sequence that is sent for a state.

The sequence consists of contiguous blocks. Tensors that share memory become views of one block, so shared
bytes are sent once. Parts of a storage that no tensor refers to are never sent. Equal states get equal
layouts, because the order of the blocks depends only on dtypes and tensor names.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

import torch
from msgspec import Struct
from msgspec.structs import replace

from transport.state.dtypes import NAMES
from transport.state.manifest import Block, TensorEntry, blocks_of
from transport.state.tensors import (
    are_separate,
    bytes_in_storage,
    covers,
    device_type,
    is_gapless,
    num_elements_spanned,
)
from transport.state.tree import Leaf

Geometry = tuple[int, torch.dtype, tuple[int, ...], tuple[int, ...]]
"""A tensor's position in its storage: offset in bytes, dtype, shape, and strides in elements."""

_PATH = attrgetter("leaf.path")


class _View(Struct, gc=False):
    """One tensor of a state, and the byte range `low` to `high` that it spans in its storage."""

    index: int
    leaf: Leaf
    low: int
    high: int

    @property
    def geometry(self) -> Geometry:
        tensor = self.leaf.tensor
        stride = (s if n > 1 else 0 for n, s in zip(tensor.shape, tensor.stride(), strict=True))
        return (self.low, tensor.dtype, tuple(tensor.shape), tuple(stride))


class _Group(Struct, gc=False):
    """Tensors that share memory, such as tied weights, together with that memory.

    The memory is sent once, as one contiguous block. A tensor that shares nothing forms a group of its own.
    """

    views: list[_View]  # sorted by `low`
    memory: torch.Tensor  # contiguous
    align: int
    name: str  # the first of the paths


def lay_out(leaves: Sequence[Leaf]) -> tuple[list[Block], list[torch.Tensor], list[TensorEntry]]:
    """Arrange a state's tensors (`leaves`) into contiguous blocks of bytes.

    Return the blocks, the memory of each block as a contiguous tensor, and one entry per tensor that locates
    the tensor in its block. Only tensors with gaps between their elements are copied.
    """
    groups = sorted(_group(leaves), key=attrgetter("name"))
    groups.sort(key=attrgetter("align"), reverse=True)
    blocks = blocks_of([group.memory.nbytes for group in groups])
    entries: dict[int, TensorEntry] = {}
    for number, group in enumerate(groups):
        start = group.views[0].low
        for view in group.views:
            entries[view.index] = _entry(view.leaf, number, view.low - start)
    return blocks, [group.memory for group in groups], [entries[index] for index in range(len(leaves))]


def _entry(leaf: Leaf, block: int, offset: int) -> TensorEntry:
    tensor = leaf.tensor
    stride = None if tensor.is_contiguous() else tuple(tensor.stride())
    shape = tuple(tensor.shape)
    device = device_type(tensor.device)
    return TensorEntry(leaf.path, NAMES[tensor.dtype], shape, stride, block, offset, device, leaf.dist)


def _group(leaves: Sequence[Leaf]) -> list[_Group]:
    nothing = torch.empty(0, dtype=torch.uint8, device="cpu")
    groups = []
    others = []
    for index, is_separate in enumerate(are_separate([leaf.tensor for leaf in leaves])):
        leaf = leaves[index]
        if is_separate or not leaf.tensor.numel():
            memory = leaf.tensor if is_separate else nothing
            groups.append(_Group([_View(index, leaf, 0, 0)], memory, leaf.tensor.itemsize, leaf.path))
        else:
            others.append((index, leaf))
    for views in overlapping(others):
        groups.extend(_pack(views))
    return groups


def overlapping(leaves: Iterable[tuple[int, Leaf]]) -> Iterator[list[_View]]:
    """Yield groups of numbered tensors whose byte ranges in a storage overlap. Empty tensors are skipped."""
    storages: defaultdict[tuple[torch.device, int], list[_View]] = defaultdict(list)
    for index, leaf in leaves:
        tensor = leaf.tensor
        spanned = num_elements_spanned(tensor.shape, tensor.stride())
        low = int(tensor.storage_offset()) * tensor.dtype.itemsize
        if spanned:
            view = _View(index, leaf, low, low + spanned * tensor.dtype.itemsize)
            storages[tensor.device, tensor.untyped_storage().data_ptr()].append(view)
    for views in storages.values():
        views.sort(key=lambda view: (view.low, -view.high, view.leaf.path))
        together = [views[0]]
        reach = views[0].high
        for view in views[1:]:
            if view.low >= reach:
                yield together
                together = []
            together.append(view)
            reach = max(reach, view.high)
        yield together


def _pack(views: list[_View]) -> list[_Group]:
    tensor = views[0].leaf.tensor
    low, high = min(v.low for v in views), max(v.high for v in views)
    align = max(v.leaf.tensor.dtype.itemsize for v in views)
    if any((v.low - low) % v.leaf.tensor.dtype.itemsize for v in views):
        # No copy of the block could align all views.
        return [group for view in views for group in _pack([view])]
    span = high - low
    gapless = (v for v in views if is_gapless(v.leaf.tensor.shape, v.leaf.tensor.stride()))
    if covers(((v.low - low, v.high - low) for v in gapless), span):
        return [_Group(views, bytes_in_storage(tensor, low, span), align, min(map(_PATH, views)))]
    by_geometry: defaultdict[Geometry, list[_View]] = defaultdict(list)
    for view in views:
        by_geometry[view.geometry].append(view)
    return [_dense(alike) for alike in by_geometry.values()]


def _dense(views: list[_View]) -> _Group:
    """Make a contiguous copy of a tensor with gaps between its elements, such as `x[::2]`.

    The state may refer to that tensor several times. `views` lists these references, and all of them share
    the one copy.
    """
    tensor = views[0].leaf.tensor.contiguous()
    copies = [_View(view.index, replace(view.leaf, tensor=tensor), 0, tensor.nbytes) for view in views]
    return _Group(copies, tensor, tensor.itemsize, min(map(_PATH, views)))
