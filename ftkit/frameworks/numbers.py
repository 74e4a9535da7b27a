"""Exchange small values between replicas, such as logged metrics or the decision to stop early."""

from __future__ import annotations

import struct
from typing import Any

import torch
import torch.distributed as dist

from ftkit.frameworks.prepared import place_of
from ftkit.manager import Manager

_FIRST_ROUND_BYTES = 64


def reduce(manager: Manager, tensor: torch.Tensor, operation: Any) -> torch.Tensor:
    """Reduce a tensor over all processes with "sum", "max" or "min". Any other `operation` gives the mean."""
    kind = str(operation).rpartition(".")[2].lower()
    own = tensor.detach().double().flatten().tolist()
    if kind in ("max", "min"):
        pick = max if kind == "max" else min
        found = [pick(values) for values in zip(*_share(manager, own), strict=True)]
    else:
        factor = place_of(manager)[1] if kind == "sum" else 1
        numbered = {f"number {i:06d}": value for i, value in enumerate(own)}
        means = manager.average_metrics(numbered, by_all_ranks=True)
        found = [mean * factor for mean in means.values()]
    dtype = tensor.dtype if tensor.is_floating_point() or kind in ("sum", "max", "min") else torch.float32
    reduced = torch.tensor(found, dtype=torch.double).reshape(tensor.shape)
    ranks = manager.settings.group_world_size
    if ranks > 1:  # so far, each rank has only reduced with the same rank of the other groups
        operations = {"max": dist.ReduceOp.MAX, "min": dist.ReduceOp.MIN}
        reduced = reduced.to(tensor.device)
        dist.all_reduce(reduced, operations.get(kind, dist.ReduceOp.SUM))
        reduced = reduced if kind in operations else reduced / ranks
    if not dtype.is_floating_point:
        reduced = reduced.round()  # in floating point, 61 / 7 * 7 is less than 61
    return reduced.to(tensor.device, dtype)


def gather(manager: Manager, tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the tensor of each replica, bit for bit. The shapes and dtypes may differ between replicas."""
    return [decode(part, tensor.device) for part in exchange(manager, encode(tensor))]


def encode(tensor: torch.Tensor) -> bytes:
    """Serialize a tensor as one line with its dtype and shape, followed by its raw bytes."""
    header = " ".join([str(tensor.dtype).removeprefix("torch."), *map(str, tensor.shape)])
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype).copy_(tensor.detach().flatten())
    return header.encode() + b"\n" + flat.view(torch.uint8).numpy().tobytes()


def decode(payload: bytes, device: torch.device) -> torch.Tensor:
    """Return the tensor that `encode` has serialized."""
    header, _, data = payload.partition(b"\n")
    name, *sizes = header.decode().split()
    dtype, shape = getattr(torch, name), [int(size) for size in sizes]
    flat = torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype)
    return flat.reshape(shape).to(device)


def exchange(manager: Manager, payload: bytes) -> list[bytes]:
    """All-gather a byte string across the replicas, and return the strings in rank order.

    Replicas that do not answer are left out. A short string takes one round trip, and a long one takes two.
    """
    rows = _share_bytes(manager, payload, _FIRST_ROUND_BYTES)
    longest = max(length for length, _ in rows)
    if longest > _FIRST_ROUND_BYTES:
        rows = _share_bytes(manager, payload, longest)
    return [data[:length] for length, data in rows]


def _share_bytes(manager: Manager, payload: bytes, size: int) -> list[tuple[int, bytes]]:
    """All-gather the start of each replica's payload.

    Each result holds the payload's full length and its first `size` bytes. The underlying collective can only
    average float64 values. The bytes are therefore packed into 32-bit integers, which can be recovered
    exactly by rounding.
    """
    words = struct.Struct(f"<{-(-size // 4)}I")
    own = words.unpack(payload[: words.size].ljust(words.size, b"\0"))
    rows = _share(manager, [len(payload), *own])
    return [(round(length), words.pack(*map(round, values))) for length, *values in rows]


def tell(manager: Manager, value: Any, source: int) -> Any:
    """Broadcast a number or a bool from rank `source`. Return None if that rank's value has another type.

    All processes must call this function.
    """
    kinds = (bool, int, float)
    kind = kinds.index(type(value)) if type(value) in kinds else -1
    place = place_of(manager)[0]
    for its_place, its_kind, number in _share(manager, [place, kind, float(value) if kind >= 0 else 0.0]):
        if round(its_place) == source and round(its_kind) >= 0:
            return number if round(its_kind) == 2 else kinds[round(its_kind)](round(number))
    return None


def average_statistics(manager: Manager, module: torch.nn.Module) -> None:
    """Average the running statistics of BatchNorm over the replicas.

    During training, each replica's statistics reflect only its own batches. Call this function before an
    evaluation, so that all replicas get the same result.
    """
    kept = [b for name, b in module.named_buffers() if name.endswith(("running_mean", "running_var"))]
    if not kept:
        return
    means = reduce(manager, torch.cat([b.flatten() for b in kept]), "mean")
    with torch.no_grad():
        for buffer, mean in zip(kept, torch.split(means, [b.numel() for b in kept]), strict=True):
            buffer.copy_(mean.view_as(buffer))


def _share(manager: Manager, own: list[float]) -> list[list[float]]:
    """All-gather a list of numbers across the replicas, and return the lists in rank order.

    The all-gather is implemented by averaging a table with one row per replica. Each replica fills in its own
    row and sets the other rows to zero. Replicas that did not answer are left out of the result.
    """
    rank, number = place_of(manager)
    marked = [*own, 1.0]
    columns = {
        f"{place:06d}.{i:09d}": value if place == rank else 0.0
        for place in range(number)
        for i, value in enumerate(marked)
    }
    means = list(manager.average_metrics(columns, by_all_ranks=True).values())
    found = [means[at : at + len(marked)] for at in range(0, len(means), len(marked))]
    return [[value / answered for value in values] for *values, answered in found if answered]
