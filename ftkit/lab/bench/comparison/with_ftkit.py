"""One replica that trains the benchmark's model with ftkit until it is killed."""

from __future__ import annotations

import ftkit
from ftkit.lab.bench.comparison.workload import Workload


def main() -> None:
    """Train, and log each committed step."""
    work = Workload()
    with ftkit.Manager(state={"model": work.model, "optimizer": work.optimizer}) as manager:
        model = ftkit.DistributedDataParallel(manager, work.model)
        optimizer = ftkit.Optimizer(manager, work.optimizer)
        for batch in ftkit.DataLoader(manager, work.dataset, work.flags["batch_size"], epochs=None):
            loss = work.train(model, optimizer, batch)
            if optimizer.committed:
                work.log(manager.current_step(), manager.num_participants(), loss)


if __name__ == "__main__":
    main()
