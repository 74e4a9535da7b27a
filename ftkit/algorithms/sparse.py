"""Average sparse gradients, such as those of `nn.Embedding(sparse=True)`, and keep them sparse.

The replicas first find out which rows have a gradient on at least one replica, and then average only those
rows.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import nn

from ftkit.manager import Manager, wrapper_interface


def sparse_parameters(module: nn.Module) -> set[torch.Tensor]:
    """Return the parameters for which torch's DDP expects sparse gradients."""
    tables = (m for m in module.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag) and m.sparse)
    return {p for table in tables for p in table.parameters(recurse=False) if type(p) is nn.Parameter}


def _agree_on_rows(
    manager: Manager, parameters: Sequence[torch.Tensor], grads: Sequence[torch.Tensor | None]
) -> list[torch.Tensor | None] | None:
    """Find out which rows of each parameter have a gradient on at least one replica.

    The result has one tensor of row indices per parameter. An entry is None if some replica has a dense
    gradient for that parameter, as with tied weights. If the step has failed, the whole result is None.
    """
    sizes = [len(parameter) + 1 for parameter in parameters]
    used = torch.zeros(sum(sizes), dtype=torch.int32, device=parameters[0].device)
    masks = torch.split(used, sizes)
    for mask, grad in zip(masks, grads, strict=True):
        if grad is not None:
            mask[grad.coalesce().indices()[0].to(mask.device) if grad.is_sparse else -1] = 1
    if not manager.allreduce(used, average=False).wait():
        return None
    return [None if mask[-1] else mask.nonzero().view(-1) for mask in masks]


def _sparse_like(parameter: torch.Tensor, rows: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    """Build a coalesced sparse gradient from sorted row numbers and their values."""
    indices = rows.to(parameter.device)[None]
    return torch.sparse_coo_tensor(
        indices, values, parameter.shape, is_coalesced=True, check_invariants=False
    )


@torch.no_grad()
def average_sparse(manager: Manager, parameters: Sequence[torch.Tensor]) -> None:
    """Average sparse gradients over the replicas, and store the results in `.grad`.

    If the step fails, all gradients stay unchanged (invariant H3).
    """
    grads = [p.grad.coalesce() if p.grad is not None and p.grad.is_sparse else p.grad for p in parameters]
    all_rows = _agree_on_rows(manager, parameters, grads)
    if all_rows is None:
        return
    values = [_values(*each) for each in zip(parameters, grads, all_rows, strict=True)]
    for part in values:
        wrapper_interface(manager).measure(part, last=part is values[-1])
    fraction = wrapper_interface(manager).fraction()
    works = [manager.allreduce(part.mul_(fraction), average=False) for part in values if part.numel()]
    if all(work.wait() for work in works):
        for parameter, rows, part in zip(parameters, all_rows, values, strict=True):
            parameter.grad = part if rows is None else _sparse_like(parameter, rows, part)


@torch.no_grad()
def restore_sparse(
    manager: Manager, parameters: Sequence[torch.Tensor], own: Sequence[torch.Tensor | None]
) -> None:
    """Convert averaged gradients back to sparse tensors, if they were sparse before averaging.

    `own` holds this replica's gradients from before averaging.
    """
    flags = [grad is not None and grad.is_sparse for grad in own]
    counts = torch.tensor(flags, dtype=torch.int32, device=parameters[0].device)
    if not manager.allreduce(counts, average=False).wait():
        return
    chosen = [index for index, count in enumerate(counts.tolist()) if count]
    tables = [parameters[index] for index in chosen]
    all_rows = _agree_on_rows(manager, tables, [own[index] for index in chosen])
    for table, rows in zip(tables, all_rows or (), strict=False):
        if rows is not None and table.grad is not None:
            table.grad = _sparse_like(table, rows, table.grad[rows.to(table.device)])


def _values(parameter: torch.Tensor, grad: torch.Tensor | None, rows: torch.Tensor | None) -> torch.Tensor:
    """Return the given `rows` of a gradient as a new dense tensor. If `rows` is None, return all rows."""
    values = parameter.new_zeros((len(parameter if rows is None else rows), *parameter.shape[1:]))
    if grad is None:
        return values
    if rows is None:
        return values.add_(grad)
    first, *others = grad.indices()
    values[(torch.searchsorted(rows.to(first.device), first.contiguous()), *others)] = grad.values()
    return values
