"""Exchange small values between replicas, such as logged metrics or the decision to stop early."""

from __future__ import annotations

import logging
from typing import Any, TypeVar

import msgspec
import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from ftkit.algorithms.gradients import local
from ftkit.algorithms.torch_inside import scale_all
from ftkit.manager import Manager, adapter_interface, holds_shards, passes_of
from ftkit.preparation.group import gather_in_group
from ftkit.preparation.prepared import place_of

logger = logging.getLogger(__name__)

T = TypeVar("T")

_NO_ANSWER = "the other replicas are not exchanging values now, so the result holds only this replica's"


def reduce(manager: Manager, tensor: torch.Tensor, operation: Any) -> torch.Tensor:
    """Reduce a tensor over all processes with "sum", "max" or "min". Any other `operation` gives the mean."""
    kind = str(operation).rpartition(".")[2].lower()
    own = tensor.detach().double().cpu()
    if kind in ("max", "min"):
        found = torch.stack(gather(manager, own))
        reduced = found.amax(0) if kind == "max" else found.amin(0)
    else:
        values = [1.0, *own.flatten().tolist()]
        if kind != "sum":
            planned = passes_of(manager).planned
            planned.note_mean()
        with adapter_interface(manager).channel() as channel:
            count, *sums = channel.settle("sum", channel.totals(values)) or _alone(manager, values)
        factor = place_of(manager)[1] if kind == "sum" else 1  # The sum may not cover all ranks.
        reduced = torch.tensor(sums, dtype=torch.double).reshape(own.shape) / count * factor
    dtype = tensor.dtype if tensor.is_floating_point() or kind in ("sum", "max", "min") else torch.float32
    ranks = manager.settings.group_world_size
    # Within a step, each rank has only reduced with the same rank of the other groups.
    if holds_shards(manager):
        operations = {"max": dist.ReduceOp.MAX, "min": dist.ReduceOp.MIN}
        reduced = reduced.to(tensor.device)
        dist.all_reduce(reduced, operations.get(kind, dist.ReduceOp.SUM))
        reduced = reduced if kind in operations else reduced / ranks
    if not dtype.is_floating_point:
        reduced = reduced.round()  # in floating point, 61 / 7 * 7 is less than 61
    return reduced.to(tensor.device, dtype)


def gather(manager: Manager, tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the tensor of each process, bit for bit. The shapes and dtypes may differ between processes."""
    return [decode(part, tensor.device) for part in exchange(manager, encode(tensor))]


def encode(tensor: torch.Tensor) -> bytes:
    """Serialize a tensor as one line with its dtype and shape, followed by its raw bytes."""
    header = " ".join([str(tensor.dtype).removeprefix("torch."), *map(str, tensor.shape)])
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu").copy_(tensor.detach().flatten())
    return header.encode() + b"\n" + flat.view(torch.uint8).numpy().tobytes()


def decode(payload: bytes, device: torch.device) -> torch.Tensor:
    """Return the tensor that `encode` has serialized."""
    header, _, data = payload.partition(b"\n")
    name, *sizes = header.decode().split()
    dtype = getattr(torch, name)
    shape = [int(size) for size in sizes]
    flat = torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype)
    return flat.reshape(shape).to(device)


def exchange(manager: Manager, payload: bytes) -> list[bytes]:
    """All-gather a byte string across all processes, and return the strings in rank order.

    Replicas that do not answer are left out. As after `Channel.totals`, a later death repeats the step.
    """
    found = try_exchange(manager, payload)
    with adapter_interface(manager).channel() as channel:
        found = channel.settle("gather", found)
    return found or (_alone(manager, [payload]) if payload else [payload])  # An empty one is only a barrier.


def try_exchange(manager: Manager, payload: bytes) -> list[bytes] | None:
    """Run `Channel.all_gather` over all ranks of all replicas, also within a step of a sharded model."""
    runtime = adapter_interface(manager)
    with runtime.channel() as channel:
        parts = channel.all_gather(payload, binds=True)
    if (
        not holds_shards(manager)
        or runtime.shardings_differ()
        or not (runtime.in_step or runtime.is_committing)
    ):
        return parts
    planes = [msgspec.msgpack.decode(part) for part in gather_in_group(msgspec.msgpack.encode(parts or []))]
    if not parts or any(len(plane) != len(parts) for plane in planes):
        return None
    return [part for ranks in zip(*planes, strict=True) for part in ranks]


def clip_alike(manager: Manager, parameters: list[Any], max_norm: float, norm: torch.Tensor) -> torch.Tensor:
    """Clip sharded gradients by the largest `norm` that any group has computed, and return that norm.

    The groups may round their sums differently (invariant H6). Unlike `ftkit.clip_grad_norm_`, this function
    also works after the vote, which is when the frameworks' trainers clip.
    """
    norm = norm.full_tensor() if isinstance(norm, DTensor) else norm
    norm = torch.stack(gather(manager, norm)).amax(0)
    grads = [local(parameter.grad) for parameter in parameters if parameter.grad is not None]
    with torch.no_grad():
        scale_all(grads, (max_norm / (norm + 1e-6)).clamp(max=1.0))
    return norm


def _alone(manager: Manager, own: T) -> T:
    """Return this replica's own values in place of an answer. A step that has failed needs no warning."""
    runtime = adapter_interface(manager)
    if runtime.role.may_decide and not runtime.in_step:
        logger.warning(_NO_ANSWER)
    return own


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
