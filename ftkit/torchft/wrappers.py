"""Give ftkit's wrappers of models and optimizers torchft's defaults, and offer torchft's sampler."""

from __future__ import annotations

import logging
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.utils.data.distributed import DistributedSampler as TorchSampler

from ftkit import manager as ours
from ftkit.algorithms import ddp, optimizer
from ftkit.errors import ConfigError
from ftkit.torchft.arguments import keywords
from ftkit.torchft.managed import ManagedProcessGroup
from ftkit.torchft.overrides import refuse_overrides
from ftkit.torchft.replica import Manager

logger = logging.getLogger(__name__)

_OWN_WAY = "its DistributedDataParallel averages the gradients itself"


class Optimizer(optimizer.Optimizer):
    """A version of ftkit's optimizer wrapper that also has torchft's attributes `optim` and `manager`."""

    __init__ = keywords(optimizer.Optimizer.__init__, optim="optimizer")

    @property
    def manager(self) -> ours.Manager:
        """The manager that decides whether a step is applied."""
        return self._manager

    @property
    def optim(self) -> torch.optim.Optimizer:
        """The wrapped optimizer."""
        return self.optimizer


class DistributedDataParallel(ddp.DistributedDataParallel):
    """A version of ftkit's wrapper that allows unused parameters by default, as torchft does."""

    def __init__(self, manager: ours.Manager, module: torch.nn.Module, **options: Any) -> None:
        """Wrap a module."""
        super().__init__(manager, module, **{"find_unused_parameters": True} | options)
        refuse_overrides(self, _OWN_WAY, "")
        refuse_overrides(manager, _OWN_WAY, "allreduce")
        if isinstance(manager, Manager):
            self.process_group = cast(Any, ManagedProcessGroup(manager))

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the group, because a copy does not take part in training."""
        return {name: value for name, value in super().__getstate__().items() if name != "process_group"}


class DistributedSampler(TorchSampler[Any]):
    """A torch sampler that gives each rank of each replica a fixed share of the data.

    The shares are computed for the maximum number of replicas. While a replica is down, its samples are
    skipped. `ftkit.DataLoader` gives such samples to the other replicas instead.
    """

    def __init__(
        self,
        dataset: Any,
        replica_rank: int | None = None,
        num_replica_groups: int = 1,
        group_rank: int | None = None,
        num_replicas: int | None = None,
        **options: Any,
    ) -> None:
        """Create the sampler. `replica_group` and `rank` are aliases of `replica_rank` and `group_rank`."""
        group = options.pop("replica_group", None) if replica_rank is None else replica_rank
        rank = options.pop("rank", None) if group_rank is None else group_rank
        ranks = dist.get_world_size() if num_replicas is None else num_replicas
        if group is None:
            raise ConfigError("DistributedSampler needs replica_rank, the number of this replica")
        logger.info(
            "DistributedSampler skips the samples of a replica while that replica is down; "
            "ftkit.DataLoader gives them to the other replicas instead"
        )
        super().__init__(
            dataset,
            num_replicas=ranks * num_replica_groups,
            rank=(dist.get_rank() if rank is None else rank) + ranks * group,
            **options,
        )
        self.global_rank = self.rank
        self.global_world_size = self.num_replicas
