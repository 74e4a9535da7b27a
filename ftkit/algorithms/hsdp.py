"""Provide `replicate` and `fully_shard`, which average a model's gradients over the replica groups."""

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
from ftkit.manager import Manager, wrapper_interface


def replicate(
    manager: Manager,
    module: nn.Module | Sequence[nn.Module],
    *,
    reduce_dtype: torch.dtype | None = None,
    bucket_bytes: int = BUCKET_BYTES,
    **ddp_options: Any,
) -> Replica:
    """Install hooks so that each backward pass averages the gradients over the replicas.

    Within its replica, the model may be parallelized in any way that leaves plain parameters or DTensors:
    with `fully_shard`, with `parallelize_module`, or as pipeline stages. Parallelize the model before you
    call this function. If a replica's loss does not depend on a parameter, that replica contributes a zero
    gradient. A sharded parameter that no replica uses is not updated. If a step fails, `.grad` keeps this
    replica's own gradients.

    The module's forward pass starts the step. In a pipeline, the schedule's `step()` starts the step, and
    averages the gradients before it returns. FSDP2's `set_requires_all_reduce(False)` and
    `set_requires_gradient_sync(False)` accumulate gradients, as `no_sync()` does. In a sharded model,
    activation checkpointing must be non-reentrant (`use_reentrant=False`).

    Args:
        manager: the manager of this rank.
        module: the model, or a list of this rank's pipeline stages.
        reduce_dtype: the dtype in which gradients are summed over the replicas; by default the parameters'
            own.
        bucket_bytes: the size of a gradient bucket.
        ddp_options: keyword arguments of torch's DDP, such as `broadcast_buffers` or
            `find_unused_parameters`.

    Raises:
        ConfigError: the model or an option is not supported.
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
        # Pipeline stages exist only on this rank, so other groups cannot shard them differently.
        wrapper_interface(manager).declare_model(part, any_cut=part is module, sent=replica.sent)
    return replica


def _items_of_lists(module: nn.Module) -> list[nn.Module]:
    """Return the submodules that `fully_shard` shards separately by default.

    These are the items of each outermost `nn.ModuleList`, such as the blocks of a transformer. A `ModuleList`
    directly inside another `ModuleList` is flattened.
    """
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
    """Shard a model within its replica, and average its gradients across the replicas.

    This applies torch's `fully_shard` with `options` to each submodule in `units`, and then to the whole
    module. It then calls `replicate`.

    FSDP2 gathers the parameters of one unit at a time. By default, the units are the items of each outermost
    `nn.ModuleList`. In a transformer, each block is a unit, but the experts inside a block are not.
    """
    shard(module, units=units, **options)
    return replicate(manager, module)


def shard(module: nn.Module, *, units: Iterable[nn.Module] | None = None, **options: Any) -> None:
    """Shard a model over the ranks of its replica group, like `fully_shard` but without `replicate`."""
    names = {name for name, _ in module.named_parameters()}
    for unit in _items_of_lists(module) if units is None else units:
        torch_fully_shard(unit, **options)
    torch_fully_shard(module, **options)
    if apart := {name for name, _ in module.named_parameters()} - names:
        raise ConfigError(
            f"{min(apart)} is shared by two FSDP units, which would train separate copies of it; choose "
            "`units` so that all modules that use this parameter are in the same unit"
        )
