"""Wrap a model as torch's DistributedDataParallel does, to average its gradients over the replica groups.

Torch's reducer has no part in it: whole models are averaged as sharded ones are (`replica`).
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import nn

from ftkit.algorithms.buckets import BUCKET_BYTES
from ftkit.algorithms.replica import Replica
from ftkit.algorithms.torch_inside import move_inputs
from ftkit.errors import ConfigError
from ftkit.groups.quantized import Quantize, codec_of
from ftkit.manager import Manager, engine_of

_HEALS = "healing keeps the replicas equal"

_REFUSED = {
    "process_group": "the manager decides who takes part",
    "device_mesh": "the manager decides who takes part",
    "mixed_precision": "use torch.autocast",
    "delay_all_reduce_named_params": "all gradients travel in buckets",
    "param_to_hook_all_reduce": "all gradients travel in buckets",
    "bucket_cap_mb_list": "use bucket_cap_mb",
    "skip_all_reduce_unused_params": "replicas may differ in what they use",
    "broadcast_buffers": _HEALS,
    "forward_sync_buffers": _HEALS,
    "init_sync": _HEALS,
}


class DistributedDataParallel(torch.nn.parallel.DistributedDataParallel):
    """What torch's DDP is among processes, among the replica groups of the running epoch.

    `forward` in training mode starts the step. After an error in a step `.grad` keeps this replica's own
    gradients; the vote sees to it that they are not used.

    Different from torch's: buckets follow the order in which parameters are registered, not the order of the
    first backward; parameters and buffers are not broadcast when the module is wrapped, since a joiner
    is healed anyhow; buffers (BatchNorm's statistics) stay local between heals.

    Args:
        manager: the manager of this replica.
        module: the model of this replica.
        should_quantize: send gradients as 8-bit integers (True or "int8"), or as "int4"; the same on all
            replicas. What is lost by rounding is lost; it pays on a network, not within a machine.
        bucket_cap_mb: how much travels together.
        find_unused_parameters: leave what no replica has used in a step without a gradient; else it gets
            zeros. What any of them has used is averaged on all.
        ddp_kwargs: what else torch's DDP takes, but for what names other processes.
    """

    def __init__(
        self,
        manager: Manager,
        module: nn.Module,
        *,
        should_quantize: Quantize = False,
        bucket_cap_mb: float | None = None,
        find_unused_parameters: bool = False,
        **ddp_kwargs: Any,
    ) -> None:
        known = inspect.signature(torch.nn.parallel.DistributedDataParallel).parameters
        for name, given in ddp_kwargs.items():
            if given and name in _REFUSED:
                raise ConfigError(f"DistributedDataParallel does not take {name}: {_REFUSED[name]}")
            if name not in known and name not in _REFUSED:
                raise TypeError(f"DistributedDataParallel got an unexpected keyword argument {name!r}")
        if any(getattr(m, "sparse", False) for m in module.modules()):
            raise ConfigError("sparse gradients cannot be averaged; build the embedding with sparse=False")
        nn.Module.__init__(self)  # torch's own constructor would look for other processes
        self.module = module
        self.device_ids = ddp_kwargs.get("device_ids")
        self._replica: Replica | None = Replica(
            manager,
            [module],
            bucket_bytes=BUCKET_BYTES if bucket_cap_mb is None else int(bucket_cap_mb * 2**20),
            codec=codec_of(should_quantize),
            finds_unused=find_unused_parameters or bool(ddp_kwargs.get("static_graph")),
            by_wrapper=True,
        )
        self._replica.watch(self)
        engine_of(manager).declare_model(module, sent=self._replica.sent)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to this process: a copy, such as a mean of the weights, trains nothing."""
        return {**self.__dict__, "_replica": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        """Become such a copy."""
        nn.Module.__setstate__(self, state)  # type: ignore[no-untyped-call]

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients on this replica; the first backward pass outside averages their sum.

        When none follows, `Optimizer.step` does. Not needed with `DataLoader(accumulate=...)`.
        """
        with nullcontext() if self._replica is None else self._replica.no_sync():
            yield

    def forward(self, *inputs: Any, **kwargs: Any) -> Any:
        """Run the module; with `device_ids` on inputs that are brought to its device."""
        if self.device_ids:
            inputs, kwargs = move_inputs(inputs, kwargs, next(self.module.parameters()).device)
        return self.module(*inputs, **kwargs)
