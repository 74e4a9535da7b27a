"""Check the arguments of torch's DistributedDataParallel, and reject those that ftkit does not support."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist

from ftkit.algorithms.buckets import BUCKET_BYTES
from ftkit.errors import ConfigError

_REFUSED = {
    "process_group": "the manager decides which replicas take part",
    "device_mesh": "the manager decides which replicas take part",
    "mixed_precision": "use torch.autocast",
    "delay_all_reduce_named_params": "all gradients are averaged in buckets",
    "param_to_hook_all_reduce": "all gradients are averaged in buckets",
    "bucket_cap_mb_list": "use bucket_cap_mb",
    "skip_all_reduce_unused_params": "replicas may differ in which parameters they use",
}


@dataclass(frozen=True)
class DDPOptions:
    """The supported arguments of torch's DDP, with its defaults."""

    device_ids: Sequence[Any] | None = None
    output_device: Any = None
    dim: int = 0
    broadcast_buffers: bool | None = None
    init_sync: bool = True
    bucket_cap_mb: float | None = None
    find_unused_parameters: bool = False
    check_reduction: bool = False
    gradient_as_bucket_view: bool = False
    static_graph: bool = False
    batched_grad_copy: bool = False
    forward_sync_buffers: bool | None = None
    lazy_bucket_allocation: bool = False  # Large buckets are always allocated in the backward pass.

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> DDPOptions:
        """Build the options from keyword arguments.

        Raises:
            ConfigError: an argument cannot work with ftkit.
            TypeError: torch's DDP has no argument of that name.
        """
        for name, value in given.items():
            if name in _REFUSED:
                if isinstance(value, torch.Tensor) or value:
                    raise ConfigError(f"DistributedDataParallel does not take {name}: {_REFUSED[name]}")
            elif name not in cls.__dataclass_fields__:
                raise TypeError(f"DistributedDataParallel got an unexpected keyword argument {name!r}")
        options = cls(**{name: value for name, value in given.items() if name not in _REFUSED})
        if options.device_ids is not None and len(options.device_ids) > 1:
            raise ConfigError(f"device_ids must be None or hold one device, got {options.device_ids}")
        return options

    @property
    def syncs_buffers(self) -> bool:
        """Whether buffers are broadcast during training.

        `forward_sync_buffers` decides if it is given. Otherwise `broadcast_buffers` decides. The default is
        True.
        """
        given = self.broadcast_buffers if self.forward_sync_buffers is None else self.forward_sync_buffers
        return given is None or bool(given)

    @property
    def syncs_initial_buffers(self) -> bool:
        """Whether the first replica's buffers are copied to all other replicas at the start of training."""
        return self.forward_sync_buffers is not None or self.syncs_buffers

    @property
    def finds_unused(self) -> bool:
        """Whether `.grad` stays None for a parameter that no replica has used in a step.

        Either `find_unused_parameters` or `static_graph` turns this on.
        """
        return self.find_unused_parameters or self.static_graph

    def bucket_bytes(self, default: int = BUCKET_BYTES) -> int:
        """Return the size of a bucket in bytes."""
        return default if self.bucket_cap_mb is None else int(self.bucket_cap_mb * 2**20)


def dtype_of_hook(state: object, hook: Callable[..., object]) -> torch.dtype | None:
    """Return the dtype in which one of torch's communication hooks reduces gradients.

    None means that the hook keeps the gradients' dtype.

    Raises:
        ConfigError: the hook or its state is not supported.
    """
    from torch.distributed.algorithms.ddp_comm_hooks import default_hooks  # slow, and rarely needed

    dtypes: dict[object, torch.dtype | None] = {
        default_hooks.allreduce_hook: None,
        default_hooks.fp16_compress_hook: torch.float16,
        default_hooks.bf16_compress_hook: torch.bfloat16,
    }
    if hook not in dtypes:
        raise ConfigError(
            f"register_comm_hook does not support {getattr(hook, '__qualname__', hook)}, because the hook "
            "would communicate over a fixed process group. Use allreduce_hook, fp16_compress_hook, "
            "bf16_compress_hook, or the should_quantize argument of ftkit.DistributedDataParallel"
        )
    if state is not None and state is not dist.group.WORLD:
        raise ConfigError(
            "register_comm_hook needs state=None, because ftkit's manager chooses the process group"
        )
    return dtypes[hook]
