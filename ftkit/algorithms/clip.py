"""Clip gradients by their total norm over all shards and pipeline stages.

All replica groups must clip by exactly the same norm. The groups hold the same gradients, but may add up the
squares in a different order, which changes the rounding. If each group used its own result, the weights would
diverge (invariant H6).
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from ftkit.algorithms.gradients import local
from ftkit.algorithms.torch_inside import scale_all
from ftkit.manager import Manager, passes_of, wrapper_interface


def clip_grad_norm_(
    manager: Manager,
    parameters: torch.Tensor | Iterable[torch.Tensor],
    max_norm: float,
    norm_type: float = 2.0,
    *,
    error_if_nonfinite: bool = False,
    stages: DeviceMesh | None = None,
) -> torch.Tensor:
    """Scale the averaged gradients so that their norm is at most `max_norm`, and return the original norm.

    All ranks of all replicas must call this between the backward pass and `optimizer.step()`. If the
    gradients have not been averaged over the replicas yet, this function does that first. In a pipeline, each
    rank passes the parameters of its own stages. If the stages are not run by one of torch's schedules, pass
    the pipeline's mesh as `stages`.

    Use this function instead of torch's for the gradients that the backward pass does not average:

    * those of parameters outside any wrapped model, or of layers that were frozen when the model was wrapped;
    * those that the script assigns to `.grad`;
    * those that were accumulated under `no_sync()` without a final backward pass outside it.

    Raises:
        RuntimeError: `error_if_nonfinite` is set and the norm is NaN or infinite; all ranks raise it.
    """
    parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
    pipeline = None if stages is None else stages.get_group()
    passes = passes_of(manager)
    for replica in passes.replicas:
        if not (parameters and replica.parameters.isdisjoint(parameters)):  # A stage may have no parameters.
            replica.average_what_is_owed()
            pipeline = pipeline or replica.pipeline
    for wrapper in passes.updates.wrappers:
        wrapper.average_what_is_left()
    grads = [_elements(p) for p in parameters if p.grad is not None]
    nothing = torch.zeros(1, device=parameters[0].device if parameters else None)
    total = _group_norm(grads, norm_type, pipeline, nothing)
    # Between the `step()` calls of two optimizers, a collective would begin the next step.
    if not passes.updates.is_between_steps or wrapper_interface(manager).shardings_differ():
        total = _agree(manager, total)
    if error_if_nonfinite and not total.isfinite():
        raise RuntimeError(
            f"the norm of the gradients is {total.item()}, so they cannot be clipped; pass "
            "error_if_nonfinite=False to scale them anyway"
        )
    with torch.no_grad():
        scale_all([local(grad) for grad in grads], (max_norm / (total + 1e-6)).clamp(max=1.0))
    passes.updates.mark_averaged()
    return total


def _elements(parameter: torch.Tensor) -> torch.Tensor:
    """Return a parameter's gradient, or a writable view of its values if the gradient is sparse."""
    assert parameter.grad is not None
    if not parameter.grad.is_sparse:
        return parameter.grad
    parameter.grad = parameter.grad.coalesce()
    return parameter.grad.values()


def _group_norm(
    grads: list[torch.Tensor], norm_type: float, stages: dist.ProcessGroup | None, nothing: torch.Tensor
) -> torch.Tensor:
    """Return the norm of all gradients in this replica group, across all meshes and pipeline stages.

    torch's `get_total_norm` handles only one mesh at a time. A rank without gradients uses `nothing`, a zero
    tensor, as its norm.
    """
    by_mesh: dict[DeviceMesh | None, list[torch.Tensor]] = {}
    for grad in grads:
        by_mesh.setdefault(grad.device_mesh if isinstance(grad, DTensor) else None, []).append(grad)
    norms = [torch.nn.utils.get_total_norm(of_mesh, norm_type) for of_mesh in by_mesh.values()]
    whole = [norm.full_tensor() if isinstance(norm, DTensor) else norm for norm in norms]
    total = torch.stack(whole) if whole else nothing
    if math.isinf(norm_type):
        total = total.max()
        if stages is not None:
            dist.all_reduce(total, dist.ReduceOp.MAX, group=stages)
        return total
    total = total.pow(norm_type).sum()
    if stages is not None:
        dist.all_reduce(total, group=stages)
    return total.pow(1 / norm_type)


def _agree(manager: Manager, own: torch.Tensor) -> torch.Tensor:
    """Return the largest of the gradient norms that the replica groups have computed.

    The norms can differ by rounding, but all groups must clip by the same number. If the step has failed,
    return `own`, which is this group's norm.
    """
    index, num_copies = wrapper_interface(manager).place()
    numbers = own.new_zeros(num_copies)
    numbers[index] = own
    planned = passes_of(manager).planned
    with planned.own_collectives():
        return numbers.max() if manager.allreduce(numbers, average=False).wait() else own
