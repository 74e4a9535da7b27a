"""Hold the options and choose the device in the same way for the Trainer's and Fabric's strategies."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh

from ftkit.lightning.checkpoints import UnreadableCheckpoint
from ftkit.lightning.options import Options, check_processes
from ftkit.lightning.place import device_at
from ftkit.manager import Manager, is_main_process, passes_of
from ftkit.preparation.prepared import place_of, planned_place

Base: Any = object
"""Stands for the next base class, a strategy of the Lightning package that the script turns out to use."""


class CommonStrategy(Base):  # type: ignore[misc]  # see above
    """The base class of the strategies for the Trainer and for Fabric."""

    shards = False
    """Whether a replica has several processes, over which the models are sharded."""
    _mesh: DeviceMesh | None = None
    """The device mesh over which this replica shards its models, or None without sharding."""

    def __init__(
        self,
        *,
        accelerator: Any = None,
        parallel_devices: list[torch.device] | None = None,
        checkpoint_io: Any = None,
        **settings: Any,
    ) -> None:
        self._options = Options(settings)
        super().__init__(**self._options.parallel)
        self.accelerator = accelerator
        self.checkpoint_io = checkpoint_io
        self.parallel_devices = parallel_devices  # The Trainer or Fabric fills this in from `devices`.
        self._device_index = 0
        self._unreadable = UnreadableCheckpoint()

    def __repr__(self) -> str:
        """Name the package, because Lightning's other package prints this when it rejects the strategy."""
        package = type(self).__bases__[-1].__module__.partition(".strategies")[0]
        return f"<{type(self).__name__} for {package}; ftkit's register_strategy() works with any package>"

    @property
    def root_device(self) -> torch.device:
        """The device of this process."""
        return device_at(self.parallel_devices, self._device_index)

    @property
    def tensor_parallel(self) -> int:
        """The number of consecutive ranks that read the same batches."""
        return getattr(super(), "tensor_parallel", 1)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int]:
        """The `num_replicas` and `rank` for a DistributedSampler.

        They are based on the expected number of replicas, not on how many are alive.
        """
        rank, size = (0, 1) if self.manager is None else planned_place(self.manager, self.tensor_parallel)
        return {"num_replicas": size, "rank": rank}

    def _take_place(self, manager: Manager) -> None:
        """Set the rank and the world size. Before the join, rank 0 goes to the writer of the setup."""
        self.global_rank, self.world_size = place_of(manager)
        ranks = manager.settings.group_world_size
        if not manager.quorum_id and self.world_size > ranks:
            writes = is_main_process(manager, has_rank_zero=self.global_rank == 0)
            self.global_rank = 0 if writes else self.global_rank or ranks
        planned = passes_of(manager).planned
        if planned.is_on:
            self.world_size = manager.planned_world_size

    def _choose_device(self, manager: Manager) -> None:
        """Check `devices` and `num_nodes`, and choose the device and the backend of this process."""
        num_devices = len(self.parallel_devices or ()) or 1
        check_processes(manager, num_devices, self.num_nodes)
        if manager.settings.group_world_size == 1:
            self._device_index = planned_place(manager)[0] % num_devices
        self._options.choose_backend(manager, self.root_device)
