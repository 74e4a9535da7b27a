"""Hash the tensors that must be equal on all replicas, so that the replicas can detect divergence.

The hash covers parameters and their optimizer state. Buffers are not covered, because they may differ. Any
single flipped bit changes the hash. The hash is built from sums, so the memory is read only once. On a GPU,
the CPU waits for only one result.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Any

import torch

from ftkit.core.drift import digest_of
from ftkit.runtime.state.host_copy import HostCopy
from ftkit.runtime.state.stacks import Stacks
from ftkit.runtime.state.tree import tensors_in
from transport.state.tensors import is_ordinary

_SMALL = 1 << 16
"""The size in bytes below which tensors are concatenated before they are summed.

Each sum costs some microseconds, so one large sum is faster than many small ones.
"""

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
"""The integer type for each element size. Elements of other sizes are summed byte by byte."""

_HALVES = {**_INTEGERS, 8: torch.int32}
"""Maps an element size in bytes to the integer dtype that `total` reads the memory as.

An 8-byte element is read as two 32-bit halves. Otherwise its top bits would be lost in the sum modulo `WRAP`.
"""

_LARGE, _LARGE_TOTAL = 1 << 20, 64 << 20

_SAMPLES = 64
"""About how many elements of a vector are in its sketch. A matrix gives some from each row."""

WRAP = 1 << 62
"""The modulus of the numbers that `total` returns."""


def digest(
    parameters: Iterable[torch.Tensor],
    optimizers: Iterable[torch.optim.Optimizer],
    exempt: Container[torch.Tensor] = frozenset(),
) -> int:
    """Return a hash of the parameters and their optimizer state.

    Parameters in `exempt` are left out, and so is their state. Missing optimizer state has the same hash as a
    state of zeros.

    The hash does not depend on the tensors' devices, because loading a paged optimizer moves its state.
    """
    # Parameters and state are summed separately, or opposite bit flips in the two would cancel out.
    small: dict[tuple[torch.device, torch.dtype, bool], list[torch.Tensor]] = defaultdict(list)
    sums: dict[object, list[torch.Tensor]] = defaultdict(list)
    with torch.no_grad():
        for parameter, whole in _replicated(parameters, optimizers, exempt):
            for tensor in plain_tensors([whole]):
                if tensor.nbytes < _SMALL:
                    kind = tensor.device, tensor.dtype, whole is parameter
                    small[kind].append(tensor.flatten())
                else:
                    sums[len(sums)].append(_sum(tensor))
        for (_, dtype, is_parameter), tensors in small.items():
            # Summing by element means that an extra tensor of zeros does not shift the other tensors' bytes.
            elements = torch.cat(tensors).view(_INTEGERS.get(dtype.itemsize, torch.uint8))
            sums[dtype, is_parameter].append(elements.sum())
        # The sums from several devices overflow like one sum of int64.
        totals = ((sum(parts) + 2**63) % 2**64 - 2**63 for parts in _read(list(sums.values())))
        return digest_of(filter(None, totals))


def _read(sums: list[list[torch.Tensor]]) -> list[list[int]]:
    """Return the values of lists of scalars. The CPU waits once for each device."""
    pending: dict[torch.device, list[torch.Tensor]] = defaultdict(list)
    for one in (one for parts in sums for one in parts):
        pending[one.device].append(one)
    read = {device: iter(torch.stack(parts).tolist()) for device, parts in pending.items()}
    return [[next(read[one.device]) for one in parts] for parts in sums]


def checksum(tensors: Iterable[torch.Tensor]) -> int:
    """Return one hash for a sequence of tensors.

    The memory of each tensor is summed, and the sums are hashed in order. Tensors of zeros do not affect the
    result.
    """
    return digest_of(filter(None, (int(_sum(tensor)) for tensor in plain_tensors(tensors))))


def checksums(tensors: Iterable[torch.Tensor]) -> list[int]:
    """Return the `checksum` of each tensor by itself. The CPU waits once for each device."""
    wholes = list(tensors)
    found = sums_of(Stacks([*{id(whole): whole for whole in wholes}.values()]))
    return [digest_of(filter(None, found[id(whole)])) for whole in wholes]


def sums_of(stacks: Stacks) -> dict[int, tuple[int, ...]]:
    """Return the sums from which each tensor's `checksum` is made, by the tensor's id."""
    ids: dict[torch.device, list[int]] = defaultdict(list)
    sums: dict[torch.device, list[torch.Tensor]] = defaultdict(list)
    rest = [*stacks.rest]
    for group, rows in stacks:
        if group[0].nbytes % 8:
            rest += group
        else:
            ids[rows.device] += map(id, group)
            sums[rows.device].append(
                _flat(rows).view(torch.uint8).view(torch.int64).view(len(group), -1).sum(1)
            )
    for whole in rest:
        for part in plain_tensors([whole]):
            ids[part.device].append(id(whole))
            sums[part.device].append(_sum(part).view(1))
    found: dict[int, tuple[int, ...]] = defaultdict(tuple)
    for device, parts in sums.items():
        for key, number in zip(ids[device], torch.cat(parts).tolist(), strict=True):
            found[key] += (number,)
    return found


class QueuedSums:
    """The sums of some large tensors' memory as it is now. The CPU waits for them only in `get`."""

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self._owners: dict[torch.device, list[torch.Tensor]] = defaultdict(list)
        sums: dict[torch.device, list[torch.Tensor]] = defaultdict(list)
        for whole in tensors:
            for part in plain_tensors([whole]):
                self._owners[part.device].append(whole)
                sums[part.device].append(_sum(part))
        self._copies = {device: HostCopy(torch.stack(parts)) for device, parts in sums.items()}

    def get(self) -> dict[torch.Tensor, tuple[int, ...]]:
        """Return the sums of each tensor's parts."""
        found: dict[torch.Tensor, tuple[int, ...]] = defaultdict(tuple)
        for device, copy in self._copies.items():
            for whole, number in zip(self._owners[device], copy.get().tolist(), strict=True):
                found[whole] += (number,)
        return found


def sketch(tensor: torch.Tensor) -> torch.Tensor:
    """Return some bytes that change when a plain tensor does. The CPU does not wait for them.

    torch's version counter is not enough, because it misses writes through `.data`. The sum of the memory
    reveals a write to any element, and a few elements of each row reveal a permutation.
    """
    per_dim = max(2, round(_SAMPLES ** (1 / max(1, tensor.dim()))))
    steps = [
        -(-length // per_dim) if dim or tensor.dim() == 1 else 1 for dim, length in enumerate(tensor.shape)
    ]
    some = tensor.detach()[tuple(slice(None, None, step) for step in steps)]
    return torch.cat([_flat(part).view(torch.uint8) for part in (some, _sum(tensor.detach()))])


def total(
    parameters: Iterable[torch.Tensor],
    optimizers: Iterable[torch.optim.Optimizer],
    counts: Callable[[torch.Tensor, torch.Tensor], bool],
    exempt: Container[torch.Tensor] = frozenset(),
) -> int:
    """Return this rank's part of a hash that is the same for every sharding layout.

    The caller adds the parts of all ranks of the replica group modulo `WRAP`. This function takes several
    times as long as `digest`.

    `counts(parameter, tensor)` returns True if this rank should hash `tensor`. That tensor is the parameter
    itself or a part of its optimizer state.
    """
    found = 0
    with torch.no_grad():
        for parameter, tensor in _replicated(parameters, optimizers, exempt):
            if counts(parameter, tensor):
                for part in plain_tensors([tensor]):
                    found += _sum_elements(part)
    return found % WRAP


def _sum_elements(tensor: torch.Tensor) -> int:
    return int(_as_integers(tensor).sum())


def _as_integers(tensor: torch.Tensor) -> torch.Tensor:
    return _flat(tensor).view(_HALVES.get(tensor.dtype.itemsize, torch.uint8))


def large_frozen(parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Return the large frozen CPU parameters, if hashing them would delay a step noticeably."""
    frozen = (p for p in parameters if not (p.requires_grad or torch.nn.parameter.is_lazy(p)))
    large = [p for p in frozen if p.is_cpu and p.layout is torch.strided and p.nbytes >= _LARGE]
    return large if sum(p.nbytes for p in large) >= _LARGE_TOTAL else []


def state_tensors(optimizer: torch.optim.Optimizer, parameter: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield the tensors of a parameter's optimizer state, in the same order on all replicas."""
    return tensors_in(optimizer.state.get(parameter))


def _replicated(
    parameters: Iterable[torch.Tensor],
    optimizers: Iterable[torch.optim.Optimizer],
    exempt: Container[torch.Tensor],
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield each tensor that must be equal on all replicas, as a pair `(parameter, tensor)`.

    `tensor` is the parameter itself, or a tensor of its optimizer state. The order is the same on all
    replicas.
    """
    stepped = [(o, p) for o in optimizers for group in o.param_groups for p in group["params"]]
    for parameter in dict.fromkeys([*parameters, *(p for _, p in stepped)]):
        if parameter not in exempt:
            yield parameter, parameter
    for optimizer, parameter in stepped:
        if parameter not in exempt:
            for tensor in state_tensors(optimizer, parameter):
                yield parameter, tensor


def plain_tensors(tensors: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Unwrap special tensors, and yield the ordinary dense tensors that hold their data.

    For example, a DTensor gives its local shard, and a sparse tensor gives its indices and values. Quantized
    tensors and other subclasses are unwrapped too.
    """
    for tensor in tensors:
        if is_ordinary(tensor) and tensor.numel():
            yield tensor.detach() if tensor.requires_grad else tensor
        elif hasattr(tensor, "__tensor_flatten__"):
            names, _ = tensor.__tensor_flatten__()
            parts = [getattr(tensor, name) for name in names]  # a DTensor also lists its mesh
            yield from plain_tensors(part for part in parts if isinstance(part, torch.Tensor))
        elif torch.nn.parameter.is_lazy(tensor) or tensor.is_meta:
            continue
        elif tensor.layout is not torch.strided:
            sparse = tensor.detach().to_sparse(layout=torch.sparse_coo).coalesce()
            yield from plain_tensors([sparse.indices(), sparse.values()])
        elif tensor.is_quantized:
            yield from plain_tensors([tensor.int_repr()])
        elif tensor.numel():
            plain = tensor.detach()
            # A wrapper with its own `__torch_dispatch__` cannot shed its type.
            is_wrapper = type(plain).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__
            if type(plain) is not torch.Tensor and not is_wrapper:
                plain = plain.as_subclass(torch.Tensor)
            yield plain.resolve_conj().resolve_neg()


def has_same_bits(one: Any, other: Any) -> bool:
    """Return whether two tensors or two arrays have the same shape, type and elements, including NaN."""
    if (one.shape, one.dtype) != (other.shape, other.dtype):
        return False
    if not isinstance(one, torch.Tensor):
        return bool(one.tobytes() == other.tobytes())
    ours, theirs = ([*map(_as_integers, plain_tensors([t]))] for t in (one, other))
    return len(ours) == len(theirs) and all(
        a.dtype == b.dtype and a.equal(b.to(a.device)) for a, b in zip(ours, theirs, strict=True)
    )


def _flat(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor flattened with stride 1.

    `contiguous` alone does not guarantee that stride for a tensor with one element.
    """
    return tensor.contiguous().as_strided((tensor.numel(),), (1,))


def _sum(tensor: torch.Tensor) -> torch.Tensor:
    """Read a tensor's memory as 8-byte integers, and add them up. This is fast and usually needs no copy."""
    flat = _flat(tensor)
    if not (flat.nbytes % 8 or flat.storage_offset() * flat.itemsize % 8):
        return flat.view(torch.int64).sum()
    flat = flat.view(torch.uint8)
    if flat.storage_offset() % 8:
        flat = flat.clone()
    whole = flat.numel() // 8 * 8
    total = flat[:whole].view(torch.int64).sum()
    return total if whole == flat.numel() else total + flat[whole:].sum()
