"""Translate Accelerate's distribution options into ftkit's, and refuse the ones that cannot work."""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import torch
from accelerate.utils import DistributedDataParallelKwargs, DistributedType, InitProcessGroupKwargs

from ftkit.config.settings import given, is_set
from ftkit.errors import ConfigError

logger = logging.getLogger(__name__)

OWN_ENGINE = (
    "its engine averages the gradients and updates the weights itself, before the replicas agree that the "
    "step succeeded. Shard the model with FSDP2 instead"
)

_SAME_BATCH = "each rank must train on its own batches. Shard the model with FSDP2 alone"

ONE_WRITER = "one replica writes each checkpoint. Use a folder that all replicas share"

_PLUGINS = {
    "deepspeed_plugin": OWN_ENGINE,
    "deepspeed_plugins": OWN_ENGINE,
    "megatron_lm_plugin": OWN_ENGINE,
    "torch_tp_plugin": _SAME_BATCH,
}

_DEFAULT_TIMEOUTS_S = (600, 1800)
"""The default process group timeouts of Accelerate and of the Trainer, in seconds."""


def refuse(option: str, reason: str) -> ConfigError:
    """Return the error for an option that ftkit does not support."""
    return ConfigError(f"{option} is not supported with ftkit: {reason}")


def check_arguments(arguments: Mapping[str, Any]) -> None:
    """Check the arguments of `Accelerator` before Accelerate acts on them."""
    for name, reason in _PLUGINS.items():
        if arguments.get(name) is not None:
            raise refuse(name, reason)
    _check_sharding(arguments.get("fsdp_plugin"), arguments.get("parallelism_config"))
    for kind in arguments.get("rng_types") or ():
        if getattr(kind, "value", kind) != "generator":
            raise refuse(f"rng_types={kind!r}", "only 'generator' is synchronized between replicas")
    if getattr(arguments.get("dataloader_config"), "use_stateful_dataloader", False):
        raise refuse("use_stateful_dataloader", "save_state already stores the position in the data")
    if getattr(arguments.get("project_config"), "save_on_each_node", False):
        raise refuse("save_on_each_node", ONE_WRITER)
    for handler in arguments.get("kwargs_handlers") or ():
        if isinstance(handler, InitProcessGroupKwargs) and handler.init_method is not None:
            raise refuse("InitProcessGroupKwargs.init_method", "replicas find each other through etcd")


def _check_sharding(plugin: Any, config: Any) -> None:
    if plugin is not None and getattr(plugin, "fsdp_version", 1) != 2:
        raise refuse("an fsdp_plugin for FSDP1", "set the FSDP version to 2")
    for name in ("tp_size", "cp_size", "sp_size"):
        if getattr(config, name, 1) > 1:
            raise refuse(f"parallelism_config.{name}", _SAME_BATCH)


def within_group(config: Any) -> Any:
    """Return a `ParallelismConfig` for one replica group in place of one that describes a whole job.

    Accelerate builds its device mesh from the ranks of one group, and ftkit replicates across the groups. Any
    other value is returned unchanged.
    """
    ranks = int(given("group_world_size", {}) or 1)
    if config is None or config.total_size in (1, ranks) or config.total_size % ranks:
        return config
    shards = math.gcd(config.dp_shard_size, ranks)
    return dataclasses.replace(config, dp_shard_size=shards, dp_replicate_size=ranks // shards)


def check_accelerator(accelerator: Any) -> None:
    """Raise a `ConfigError` if an `Accelerator` has a setting that ftkit does not support.

    This check runs after the constructor. It therefore also sees settings from environment variables.
    """
    kind = accelerator.distributed_type
    if kind in (DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM, DistributedType.XLA):
        raise refuse(f"distributed_type={kind.value}", OWN_ENGINE)
    state = vars(accelerator.state)
    _check_sharding(state.get("fsdp_plugin"), state.get("parallelism_config"))
    handler = accelerator.ddp_handler
    if handler is not None and handler.comm_hook.value not in ("no", "fp16", "bf16"):
        raise refuse(f"comm_hook={handler.comm_hook.value}", "only the FP16 and BF16 hooks are available")
    if handler is not None and handler.comm_wrapper.value != "no":
        raise refuse("comm_wrapper", "pass the FP16 or BF16 hook as comm_hook")
    if handler is not None and handler.comm_state_option:
        raise refuse("comm_state_option", "it configures PowerSGD, which is not available")


def check_backend(option: str, backend: str | None, device: torch.device) -> None:
    """Refuse a process group backend other than the one that ftkit uses for this device."""
    used = "nccl" if device.type == "cuda" else "gloo"
    if backend not in (None, used):
        raise refuse(f"{option}={backend!r}", f"on {device.type}, ftkit uses the {used} backend")


def with_timeout(settings: Mapping[str, Any], timeout: timedelta | None) -> dict[str, Any]:
    """Return the arguments for `Manager`, with the script's process group timeout as their `timeout`.

    A `timeout` in `settings` or in the environment takes precedence. The process group timeout is also
    ignored if it equals the default of Accelerate or of the Trainer.
    """
    if timeout is None or timeout.total_seconds() in _DEFAULT_TIMEOUTS_S or is_set("timeout"):
        return dict(settings)
    if timeout.days and "timeout" not in settings:
        logger.warning(
            "the script's process group timeout is %d days, so a replica that hangs stalls the job for that "
            "long. Give ftkit its own limit with --timeout",
            timeout.days,
        )
    return {"timeout": timeout.total_seconds(), **settings}


def ddp_options(accelerator: Any) -> dict[str, Any]:
    """Translate the script's DDP options into keyword arguments for `ftkit.replicate`.

    For example, the FP16 communication hook becomes `reduce_dtype=torch.float16`.
    """
    handler = accelerator.ddp_handler or DistributedDataParallelKwargs()
    options = {name: value for name, value in handler.to_kwargs().items() if not name.startswith("comm_")}
    dtype = {"fp16": torch.float16, "bf16": torch.bfloat16}.get(handler.comm_hook.value)
    return options if dtype is None else {**options, "reduce_dtype": dtype}
