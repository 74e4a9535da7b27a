"""Gather the rows of all replicas, for a loss that compares each sample with those of everybody.

The gradient goes back to where a row came from. So a rank waits for other groups within a backward pass, as
nowhere else (H1): all replicas gather at the same places, and no step that gathers is saved.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple
from zlib import crc32

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import Manager, engine_of

_KIND_BITS = 32
"""Members tell each other as one number how many rows they have and, in its lowest bits, of what kind."""


class Gathered(NamedTuple):
    """The rows of all replicas, equal on all of them."""

    rows: torch.Tensor
    own: slice
    """Which of them are this rank's."""


def all_gather(manager: Manager, x: torch.Tensor, *, mesh: DeviceMesh | None = None) -> Gathered:
    """Return the rows of `x`, along its first dimension, of all replicas: in one order on all of them.

        images, own = ftkit.all_gather(manager, images)
        texts, _ = ftkit.all_gather(manager, texts)
        loss = cross_entropy(scale * images @ texts.T, torch.arange(len(images)))

    All replicas call it at the same places of a step; they may have unequal numbers of rows. What is trained
    on is the average of their losses, and its gradients are exact: so each may compute the loss of the whole
    batch, as above, or that of its own part, `images[own]` against all `texts`. A rank whose batch has no
    sample that counts, at the end of the data, adds no rows. When a member is lost, the others get rows
    of their own in place of all, and the step is repeated.

    Args:
        manager: the manager of this rank.
        x: the rows of this rank, of any dtype.
        mesh: those ranks of this replica group that have other samples, as for `ftkit.DataLoader`. Without
            it a rank gathers from its counterparts in the other groups only.

    Raises:
        ConfigError: the replica groups divide the model in different ways, as those of different sizes do.
        FtkitError: the replicas gather different things: another dtype, or rows of another shape.
    """
    engine = engine_of(manager)
    counts = engine.share() > 0 and not engine.passes.stands_in
    if engine.cuts_differ():
        raise ConfigError("all_gather needs replica groups that all have the same number of ranks")
    found = Gathered(x, slice(0, len(x))) if counts else Gathered(x[:0], slice(0, 0))
    if mesh is not None:
        found = _gather_in_group(found.rows, mesh)
    kind = crc32(f"{x.dtype} {tuple(x.shape[1:])}".encode())
    told = engine.gather(len(found.rows) << _KIND_BITS | kind)
    if any(number % 2**_KIND_BITS != kind for number in told):
        raise FtkitError(
            f"the replicas gather different things; here {x.dtype}, in rows of shape {tuple(x.shape[1:])}"
        )

    def average(grads: torch.Tensor) -> None:
        by_script = engine.passes.by_script
        manager.allreduce(grads).wait()
        engine.passes.reset_averaged(by_script)  # those of the parameters are still to come
        grads.div_(engine.share())  # by which the average multiplies what comes of them

    if len(told) > 1:
        lengths, place = [number >> _KIND_BITS for number in told], manager.participating_rank()
        rows, start = _collect(found.rows, lengths, place)
        engine.passes.note_gathered(len(rows), start)
        if len(rows) and manager.allreduce(_bytes(rows), average=False).wait():
            whole = _attach(rows, found.rows, start, average)
            return Gathered(whole, slice(start + found.own.start, start + found.own.stop))
    return _stand_in(found if len(found.rows) else Gathered(x, slice(0, len(x))), *engine.passes.gathered)


def _stand_in(found: Gathered, num_rows: int, start: int) -> Gathered:
    """Return own rows in place of all others; as many as were gathered before in a step that is lost now.

    Else a script that compares both would fail, and its process end for the loss of another one.
    """
    if not num_rows:
        return found
    places = (torch.arange(num_rows, device=found.rows.device) - start) % len(found.rows)
    return Gathered(found.rows[places], slice(start + found.own.start, start + found.own.stop))


def _gather_in_group(x: torch.Tensor, mesh: DeviceMesh) -> Gathered:
    """Gather from the other ranks of a mesh within this replica group."""
    group, place = mesh.get_group(), mesh.get_local_rank()

    def add(tensor: torch.Tensor) -> None:
        dist.all_reduce(tensor, group=group)

    lengths = torch.zeros(mesh.size(), dtype=torch.int64, device=x.device)
    lengths[place] = len(x)
    add(lengths)
    rows, start = _collect(x, lengths.tolist(), place)
    add(_bytes(rows))
    return Gathered(_attach(rows, x, start, add), slice(start, start + len(x)))


def _collect(x: torch.Tensor, lengths: Sequence[int], place: int) -> tuple[torch.Tensor, int]:
    """Return the own rows among zeros in place of all others, and where they begin."""
    rows, start = x.new_zeros(sum(lengths), *x.shape[1:]), sum(lengths[:place])
    rows[start : start + len(x)] = x.detach()
    return rows, start


def _bytes(rows: torch.Tensor) -> torch.Tensor:
    """Return a tensor as bytes: where all but one have zeros, their sums are that one's bits."""
    return rows.view(-1).view(torch.uint8)


def _attach(
    rows: torch.Tensor, x: torch.Tensor, start: int, add: Callable[[torch.Tensor], None]
) -> torch.Tensor:
    """Let the gradients of the own rows flow back into `x`, after `add` has summed up those of all ranks."""
    if not (x.requires_grad and torch.is_grad_enabled()):
        return rows

    def sum_up(grad: torch.Tensor) -> torch.Tensor:
        wide = torch.promote_types(grad.dtype, torch.float32)  # under autocast a gradient may have 8 bits
        total = grad.detach().to(wide, copy=True, memory_format=torch.contiguous_format)
        add(total)
        return total.to(grad.dtype)

    whole = torch.cat([rows[:start], x, rows[start + len(x) :]])
    tensor: Any = whole  # torch's method lacks annotations
    tensor.register_hook(sum_up)
    return whole
