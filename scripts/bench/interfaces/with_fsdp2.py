"""Two copies of a sharded model, under torch's HSDP or with `ftkit.fully_shard`."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist
from torch.distributed.checkpoint import state_dict_loader, state_dict_saver
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import ftkit
from scripts.bench.interfaces.loop import Loop
from scripts.bench.interfaces.task import PLAN, SAVED, WITH_FTKIT, Model, loaders, new_optimizer


class Sharded(Loop):
    """A loop that saves with torch's DCP under torchrun."""

    def __init__(self) -> None:
        dist.init_process_group("gloo")
        model = Model()
        loader, self.validation = loaders(num_replicas=dist.get_world_size(), rank=dist.get_rank())
        if WITH_FTKIT:
            self.manager = ftkit.Manager()
            mesh = init_device_mesh("cpu", (dist.get_world_size(),))
            ftkit.fully_shard(self.manager, model, units=model.blocks(), mesh=mesh)
            self.model, self.optimizer, self.loader = ftkit.prepare(
                self.manager, model, new_optimizer(model), loader
            )
        else:
            mesh = init_device_mesh("cpu", (2, PLAN.ranks // 2), mesh_dim_names=("replicate", "shard"))
            for unit in (*model.blocks(), model):
                fully_shard(unit, mesh=mesh)
            self.model = model
            self.optimizer = new_optimizer(model)
            self.loader = loader

    def _state(self, step: int) -> dict[str, Any]:
        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {"model": model, "optimizer": optimizer, "step": step}

    def save(self, step: int) -> None:
        """Write each rank's shards."""
        state_dict_saver.save(self._state(step), checkpoint_id=SAVED)

    def load(self) -> int:
        """Load each rank's shards, and return their step."""
        state = self._state(0)
        state_dict_loader.load(state, checkpoint_id=SAVED)
        set_state_dict(
            self.model, self.optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
        )
        return int(state["step"])


if __name__ == "__main__":
    Sharded().run()
