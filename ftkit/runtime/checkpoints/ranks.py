"""Measure in what the states of a group's ranks differ, if those ranks hold copies of the model.

Such ranks store what they have in common once, and each stores the rest for itself. Examples of that rest are
an EMA on the first rank, a rank's running loss, and buffers that are not broadcast.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable

import msgspec
import torch
import xxhash

from ftkit.checkpoint.share import entries_of, storages
from ftkit.groups.ballots import BallotBox
from ftkit.runtime.state.divergence import highest_of_many
from transport.state.tree import flatten

_WORDS = {2: torch.int16, 4: torch.int32, 8: torch.int32}
_PIECE = 1 << 20
_TREE = ""
"""The name for all values that are no tensors. No tensor has this name."""


def hashes_of(state: object, equal: Iterable[torch.Tensor] | None) -> dict[str, int]:
    """Return a hash of each tensor by its name, and one of all other values.

    The values of the tensors in `equal` are not read. None stands for all tensors.
    """
    tree, leaves = flatten(state)
    entries = entries_of(leaves)
    known = storages(equal or ())
    sums = {
        leaf.path: _weighted_sum(leaf.tensor)
        for leaf in leaves
        if equal is not None and leaf.tensor.untyped_storage().data_ptr() not in known
    }
    return {_TREE: _hash(tree)} | {
        one.name: _hash([one.name, one.dtype, one.shape, entries[one.block].name, int(sums.get(one.name, 0))])
        for one in entries
    }


def differing(group: BallotBox, hashes: dict[str, int]) -> set[str] | None:
    """Return the names of this rank's tensors that not all ranks have, or None if the states are equal.

    All ranks must call this function. A rank that could not collect its state passes no hashes.
    """
    own = {*hashes.values()}
    total = _hash(sorted(own))
    most, least = group.highest([total, -total])
    if most == -least:
        return None
    first = msgspec.json.decode(group.all_gather(b"" if group.rank else msgspec.json.encode(own))[0])
    is_missing = highest_of_many(group.highest, [one not in own for one in first])
    common = {one for one, missing in zip(first, is_missing, strict=True) if not missing}
    return {name for name, one in hashes.items() if one not in common and name != _TREE}


def _hash(value: object) -> int:
    return xxhash.xxh3_64_intdigest(msgspec.json.encode(value)) >> 2


def _weighted_sum(tensor: torch.Tensor) -> torch.Tensor:
    """Hash a tensor on its device. A plain sum would be equal for two ranks' permutations or counts."""
    flat = tensor.contiguous().as_strided((tensor.numel(),), (1,))
    weights = _weights(flat.device)
    total = weights.new_zeros(())
    for piece in torch.split(flat.view(_WORDS.get(flat.itemsize, torch.uint8)), _PIECE):
        total = 31 * total + (piece * weights[: len(piece)]).sum()
    return total


@functools.cache
def _weights(device: torch.device) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(2**62, (_PIECE,), generator=generator, device="cpu").to(device)
