"""The one call for a model that is divided over the ranks of its group, or is to be; `Replica` averages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard as torch_fully_shard

from ftkit.algorithms.buckets import BUCKET_BYTES
from ftkit.algorithms.ddp_options import DDPOptions
from ftkit.algorithms.replica import Replica
from ftkit.errors import ConfigError
from ftkit.manager import Manager, engine_of


def replicate(
    manager: Manager,
    module: nn.Module | Sequence[nn.Module],
    *,
    reduce_dtype: torch.dtype | None = None,
    bucket_bytes: int = BUCKET_BYTES,
    **ddp_options: Any,
) -> Replica:
    """Have each backward pass average the gradients over the replica groups before it returns.

    Inside of its group the model may be parallelized in any way that leaves plain parameters or DTensors:
    `fully_shard`, `parallelize_module`, the stages of a pipeline (give a list of those on this rank); call
    this afterwards. What the loss of one group does not depend on takes part with zeros. When a step is lost,
    `.grad` keeps this group's own gradients.

    A module's forward starts the step, and so does a pipeline's schedule, which averages at its end. FSDP2's
    `set_requires_all_reduce(False)` and `set_requires_gradient_sync(False)` accumulate, as `no_sync()` does.
    Activation checkpointing must be the non-reentrant one (`use_reentrant=False`).

    Args:
        manager: the manager of this rank.
        module: the model, or a list of a pipeline's stages.
        reduce_dtype: of the sums over the groups, if not that of the parameters.
        bucket_bytes: how much travels together.
        ddp_options: keyword arguments of torch's DDP, such as `broadcast_buffers` or
            `find_unused_parameters`; see docs/options.md.

    Raises:
        ConfigError: a model that cannot be averaged.
    """
    modules = [module] if isinstance(module, nn.Module) else list(module)
    options = DDPOptions.parse(ddp_options)
    replica = Replica(
        manager,
        modules,
        reduce_dtype=reduce_dtype,
        bucket_bytes=options.bucket_bytes(bucket_bytes),
        options=options,
        is_pipeline=not isinstance(module, nn.Module),
    )
    for part in modules:
        if part is module:
            replica.watch(part)
        # A pipeline's stages are this rank's alone.
        engine_of(manager).declare_model(part, any_cut=part is module, sent=replica.sent)
    return replica


def _items_of_lists(module: nn.Module) -> list[nn.Module]:
    """Return the items of the outermost lists; a list of lists is one list."""
    found: list[nn.Module] = []
    for part in module.children():
        is_item = isinstance(module, nn.ModuleList) and type(part) is not nn.ModuleList
        found += [part] if is_item else _items_of_lists(part)
    return found


def fully_shard(
    manager: Manager,
    module: nn.Module,
    *,
    units: Iterable[nn.Module] | None = None,
    **options: Any,
) -> Replica:
    """Shard a model over the ranks of its group, and average its gradients over the groups.

    torch's `fully_shard` is applied to each unit, then to the module, with the `options`; then `replicate`.
    The units are gathered one at a time; without any, they are the items of each `ModuleList` that is not
    within such an item itself: the blocks, but not the experts of each block.
    """
    shard(module, units=units, **options)
    return replicate(manager, module)


def shard(module: nn.Module, *, units: Iterable[nn.Module] | None = None, **options: Any) -> None:
    """Shard a model over the ranks of its group, as `fully_shard` does."""
    names = {name for name, _ in module.named_parameters()}
    for unit in _items_of_lists(module) if units is None else units:
        torch_fully_shard(unit, **options)
    torch_fully_shard(module, **options)
    if apart := {name for name, _ in module.named_parameters()} - names:
        raise ConfigError(f"{min(apart)} is in two units, which would train it apart: give `units` with both")
