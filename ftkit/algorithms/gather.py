"""Gather a tensor from all replicas, for a loss that compares each sample with all other samples.

The gradient of each row flows back to the replica that the row came from. A rank therefore waits for other
replica groups in the middle of the backward pass, which ftkit otherwise avoids (invariant H1). All replicas
must gather at the same points in the script. If a replica dies in a step that gathers, the step is repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple
from zlib import crc32

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, passes_of, wrapper_interface

_KIND_BITS = 32
"""The number of bits in the hash of a tensor's dtype and row shape.

Each replica describes its tensor to the other replicas in one integer. The low bits hold this hash, and the
higher bits hold the number of rows.
"""


class Gathered(NamedTuple):
    """The result of `all_gather`: the concatenated tensor, and this rank's position in it.

    The concatenated tensor is the same on every replica.
    """

    rows: torch.Tensor
    own: slice
    """The slice of `rows` that this rank contributed."""


def all_gather(manager: Manager, x: torch.Tensor, *, mesh: DeviceMesh | None = None) -> Gathered:
    """Concatenate `x` of all replicas along the first dimension, in the same order on every replica.

        images, own = ftkit.all_gather(manager, images)
        texts, _ = ftkit.all_gather(manager, texts)
        loss = cross_entropy(scale * images @ texts.T, torch.arange(len(images)))

    All replicas must call this at the same places of a step. They may have different numbers of rows.
    Training minimizes the average of the replicas' losses, with exact gradients. Each replica may therefore
    compute the loss of the whole batch, as above, or only of its own rows: `images[own]` against all `texts`.
    At the end of the data, a rank may have no samples left and get a filler batch. Such a rank adds no rows.
    If a replica dies, each survivor gets copies of its own rows as the result, and the step is repeated.

    Args:
        manager: the manager of this rank.
        x: the rows of this rank, of any dtype.
        mesh: the ranks of this replica that have different samples, as for `ftkit.DataLoader`. Without a
            mesh, a rank of a sharded replica gathers only from the ranks with the same index in the other
            replicas. Ranks that hold copies of the model need no mesh.

    Raises:
        ConfigError: the replicas shard the model differently, as replicas of different sizes do.
        FtkitError: the replicas pass different dtypes, or rows of different shapes.
    """
    runtime = wrapper_interface(manager)
    planned = passes_of(manager).planned
    planned.note_sum()
    counts = runtime.fraction() > 0 and not passes_of(manager).stands_in
    if runtime.shardings_differ():
        raise ConfigError("all_gather needs replicas that all have the same number of ranks")
    found = Gathered(x, slice(0, len(x))) if counts else Gathered(x[:0], slice(0, 0))
    if mesh is not None and runtime.copies == 1:
        found = _gather_in_group(found.rows, mesh)
    kind = crc32(f"{x.dtype} {tuple(x.shape[1:])}".encode())
    told = runtime.gather(len(found.rows) << _KIND_BITS | kind)
    if any(number % 2**_KIND_BITS != kind for number in told):
        raise FtkitError(
            "all_gather needs the same dtype and row shape on all replicas; this replica has "
            f"{x.dtype} and rows of shape {tuple(x.shape[1:])}"
        )

    def average(grads: torch.Tensor) -> None:
        by_script = passes_of(manager).by_script
        runtime.check_shared(grads)
        manager.allreduce(grads).wait()
        passes_of(manager).reset_averaged(by_script)  # the parameters' gradients have yet to be averaged
        grads.div_(runtime.fraction())  # averaging the parameters' gradients applies this weight again

    if len(told) > 1:
        lengths = [number >> _KIND_BITS for number in told]
        place = runtime.place()[0]
        rows, start = _collect(found.rows, lengths, place)
        runtime.check_shared(x)
        passes_of(manager).note_gathered(len(rows), start)
        if len(rows) and manager.allreduce(_bytes(rows), average=False).wait():
            whole = _attach(rows, found.rows, start, average)
            return Gathered(whole, slice(start + found.own.start, start + found.own.stop))
    return _stand_in(
        found if len(found.rows) else Gathered(x, slice(0, len(x))), *passes_of(manager).gathered
    )


def _stand_in(found: Gathered, num_rows: int, start: int) -> Gathered:
    """Return a placeholder for an all-gather that has failed, made by repeating this rank's own rows.

    The script keeps running until the failed step ends, and may combine this result with an earlier one. The
    placeholder therefore has as many rows as the previous result. A different size would crash the script
    with a shape error.
    """
    if not num_rows:
        return found
    places = (torch.arange(num_rows, device=found.rows.device) - start) % len(found.rows)
    return Gathered(found.rows[places], slice(start + found.own.start, start + found.own.stop))


def _gather_in_group(x: torch.Tensor, mesh: DeviceMesh) -> Gathered:
    """Gather from the other ranks of a mesh within this replica group."""
    group = mesh.get_group()
    place = mesh.get_local_rank()

    def add(tensor: torch.Tensor) -> None:
        dist.all_reduce(tensor, group=group)

    lengths = torch.zeros(mesh.size(), dtype=torch.int64, device=x.device)
    lengths[place] = len(x)
    add(lengths)
    rows, start = _collect(x, lengths.tolist(), place)
    add(_bytes(rows))
    return Gathered(_attach(rows, x, start, add), slice(start, start + len(x)))


def _collect(x: torch.Tensor, lengths: Sequence[int], place: int) -> tuple[torch.Tensor, int]:
    """Return a zero-padded copy of `x` with room for the rows of all ranks, and the row where `x` starts."""
    rows = x.new_zeros(sum(lengths), *x.shape[1:])
    start = sum(lengths[:place])
    rows[start : start + len(x)] = x.detach()
    return rows, start


def _bytes(rows: torch.Tensor) -> torch.Tensor:
    """Return a view of the tensor as raw bytes.

    The gather is an all-reduce in which the other ranks contribute zeros for these rows. Adding bytes instead
    of floats preserves every bit.
    """
    return rows.view(-1).view(torch.uint8)


def _attach(
    rows: torch.Tensor, x: torch.Tensor, start: int, add: Callable[[torch.Tensor], None]
) -> torch.Tensor:
    """Return the gathered `rows` in a form that lets gradients flow back to this rank's input `x`.

    `x` occupies the rows from `start` on. In the backward pass, the function `add` sums the gradient over all
    ranks. `x` then receives the part of the sum that belongs to its own rows.
    """
    if not (x.requires_grad and torch.is_grad_enabled()):
        return rows

    def sum_up(grad: torch.Tensor) -> torch.Tensor:
        wide = torch.promote_types(grad.dtype, torch.float32)  # bfloat16 has only 8 bits of precision
        total = grad.detach().to(wide, copy=True, memory_format=torch.contiguous_format)
        add(total)
        return total.to(grad.dtype)

    whole = torch.cat([rows[:start], x, rows[start + len(x) :]])
    tensor: Any = whole  # torch's method lacks annotations
    tensor.register_hook(sum_up)
    return whole
