"""One rank that trains the benchmark's model with ftkit until it is killed."""

from __future__ import annotations

from torch import nn

import ftkit
from ftkit.lab.bench.comparison.workload import Workload


def main() -> None:
    """Train, and log each committed step."""
    work = Workload()
    every = work.flags.get("checkpoint_every_steps")
    with ftkit.Manager(state={"model": work.model, "optimizer": work.optimizer}) as manager:
        model: nn.Module = work.model
        mesh = work.model.places.device_mesh if work.is_sharded else None
        if work.is_sharded:
            ftkit.replicate(manager, model)
        else:
            model = ftkit.DistributedDataParallel(manager, model)
        optimizer = ftkit.Optimizer(manager, work.optimizer)
        for batch in ftkit.DataLoader(
            manager, work.dataset, work.flags["batch_size"], epochs=None, mesh=mesh
        ):
            loss = work.train(model, optimizer, batch)
            if optimizer.committed:
                work.log(
                    manager.current_step(),
                    manager.num_participants() * manager.settings.group_world_size,
                    loss,
                )
                if every and manager.current_step() % every == 0:
                    manager.save_checkpoint(wait=False)


if __name__ == "__main__":
    main()
