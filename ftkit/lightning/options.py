"""Apply or refuse the distribution options of Lightning's `DDPStrategy`, `Trainer` and `Fabric`."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import torch

from ftkit.algorithms.replica import Replica
from ftkit.errors import ConfigError
from ftkit.lightning import lightning_inside as inside
from ftkit.manager import Manager, keep_group

logger = logging.getLogger(__name__)

_REFUSED = {
    "cluster_environment": "ftkit sets the ranks and the world size from the live replicas",
    "model_averaging_period": "use ftkit.LocalSGD for post-local SGD",
    "ddp_comm_wrapper": "pass fp16_compress_hook or bf16_compress_hook as ddp_comm_hook",
}

_PARALLEL = ("parallelize_fn", "data_parallel_size", "tensor_parallel_size", "save_distributed_checkpoint")

_FINDERS = ("BatchSizeFinder", "LearningRateFinder")
"""The callbacks that Lightning's `Tuner` adds to the Trainer."""


class Options:
    """Splits the keyword arguments of `FtkitStrategy` into DDP options and `ftkit.Manager` options.

    Raises:
        ConfigError: an argument of `DDPStrategy` cannot be supported.
    """

    def __init__(self, given: Mapping[str, Any]) -> None:
        rest = dict(given)
        self.parallel = {name: rest.pop(name) for name in _PARALLEL if name in rest}
        """The arguments that are left to Lightning's `ModelParallelStrategy`."""
        for name, reason in _REFUSED.items():
            if rest.pop(name, None) is not None:
                raise ConfigError(f"FtkitStrategy does not support {name}: {reason}")
        if (method := rest.pop("start_method", "popen")) != "popen":
            raise ConfigError(
                f"FtkitStrategy does not support start_method={method!r}: start the replicas with "
                "`ftkit launch` or a scheduler"
            )
        self._backend: str | None = rest.pop("process_group_backend", None)
        if self._backend not in (None, "gloo", "nccl"):
            raise ConfigError(
                f"FtkitStrategy does not support process_group_backend={self._backend!r}: use gloo or nccl"
            )
        if self._backend is not None and rest.get("pg") is not None:
            raise ConfigError("pass either process_group_backend or pg to FtkitStrategy, not both")
        if isinstance(rest.get("timeout"), timedelta):
            rest["timeout"] = rest["timeout"].total_seconds()
        self._hook_state = rest.pop("ddp_comm_state", None)
        self._hook = rest.pop("ddp_comm_hook", None)
        if self._hook is None and self._hook_state is not None:
            raise ConfigError("ddp_comm_state has no effect without ddp_comm_hook")
        names = {*inspect.signature(torch.nn.parallel.DistributedDataParallel).parameters} - {"module"}
        self.ddp = {name: value for name, value in rest.items() if name in names}
        """The arguments of torch's DistributedDataParallel."""
        self.manager = {name: value for name, value in rest.items() if name not in names}
        """The arguments of `ftkit.Manager`."""

    def choose_backend(self, manager: Manager, device: torch.device) -> None:
        """Send gradients over the backend that `process_group_backend` names."""
        if self._backend == "nccl" and device.type != "cuda":
            raise ConfigError(f'process_group_backend="nccl" needs a GPU, but the device is {device}')
        if self._backend == "gloo":
            keep_group(manager)

    def register_hook(self, replica: Replica) -> None:
        """Register `ddp_comm_hook`, if one was given."""
        if self._hook is not None:
            replica.register_comm_hook(self._hook_state, self._hook)


def check_processes(manager: Manager, num_devices: int, num_nodes: int) -> None:
    """Check `devices` and `num_nodes`, whose product is the number of processes that DDP would start.

    Unlike DDP, `FtkitStrategy` starts no processes. The product must therefore be 1, or match the number of
    processes that were launched.
    """
    asked = num_devices * num_nodes
    ranks = manager.settings.group_world_size
    is_started = manager.settings.planned_world_size and asked == ranks * manager.settings.awaited_replicas
    if asked in (1, ranks, manager.planned_world_size) or (ranks > 1 and num_nodes == 1) or is_started:
        return
    advice = f"start the processes with `ftkit launch --groups {asked}`, or pass devices=1 and num_nodes=1"
    what = f"devices={num_devices} and num_nodes={num_nodes} ask for {asked} processes"
    if manager.settings.alone:
        logger.warning("%s, but standalone mode trains in one process: %s", what, advice)
        return
    raise ConfigError(f"{what}, but the job expects {manager.planned_replicas()} replica(s): {advice}")


def check_trainer(trainer: Any) -> None:
    """Refuse the options of a Trainer that cannot work across replicas."""
    if any(type(callback).__name__ in _FINDERS for callback in trainer.callbacks):
        raise ConfigError(
            "LearningRateFinder and BatchSizeFinder cannot run across replicas: run them in a Trainer "
            "without FtkitStrategy"
        )
    if inside.validates_by_time(trainer):
        raise ConfigError(
            "FtkitStrategy does not support a time-based val_check_interval, because each replica has its "
            "own clock: set it to a number of batches"
        )
    if "dataloader_iter" in inspect.signature(trainer.lightning_module.training_step).parameters:
        raise ConfigError(
            "FtkitStrategy does not support training_step(dataloader_iter), because it must draw the "
            "batches again when a step is repeated: use training_step(batch) instead"
        )
    environment = inside.environment_plugin(trainer)
    if environment is not None and not type(environment).__module__.startswith("lightning"):
        raise ConfigError(
            f"FtkitStrategy does not support the ClusterEnvironment plugin {type(environment).__name__}: "
            f"{_REFUSED['cluster_environment']}"
        )
    if trainer.accumulate_grad_batches > 1 and any(map(inside.checks_time_per_batch, trainer.callbacks)):
        raise ConfigError(TIMER_REFUSAL)


TIMER_REFUSAL = (
    "FtkitStrategy does not support max_time or train_time_interval together with accumulate_grad_batches, "
    "because the replicas cannot synchronize a time check between the batches of one step. Use "
    'Timer(interval="epoch") instead of max_time, and every_n_train_steps instead of train_time_interval'
)


def refuse_group(group: Any) -> None:
    """Raise a `ConfigError` if a collective is called for a custom process group.

    Only `None` and the default group are accepted.
    """
    if group is not None and group is not torch.distributed.group.WORLD:
        raise ConfigError("FtkitStrategy does not support `group`: collectives span all current replicas")


def check_converted(module: torch.nn.Module) -> None:
    """Refuse `sync_batchnorm` for a sharded module whose layers Lightning would have to replace."""
    kinds = (torch.nn.BatchNorm1d, torch.nn.BatchNorm2d, torch.nn.BatchNorm3d)
    if any(isinstance(layer, kinds) for layer in module.modules()):
        raise ConfigError(
            "sync_batchnorm cannot replace the layers of a model that is already sharded: call "
            "torch.nn.SyncBatchNorm.convert_sync_batchnorm in configure_model, before fully_shard"
        )
