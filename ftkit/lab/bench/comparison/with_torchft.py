"""One replica that trains the benchmark's model with torchft until it is killed."""

from __future__ import annotations

import importlib
import os
from datetime import timedelta

from ftkit.lab.bench.comparison.saving import Saving
from ftkit.lab.bench.comparison.workload import Workload


def main() -> None:
    """Train, and log each committed step."""
    torchft = importlib.import_module("torchft")  # torchft is not a dependency, so mypy cannot follow it.
    work = Workload()
    flags = work.flags

    def option(name: str, flag: str) -> dict[str, timedelta]:
        return {name: timedelta(seconds=flags[flag])} if flag in flags else {}

    manager = torchft.Manager(
        pg=torchft.ProcessGroupGloo(**option("timeout", "gloo_timeout_s")),
        state_dict=work.state_dict,
        load_state_dict=work.load_state_dict,
        min_replica_size=1,
        replica_id=f"trainer_{flags['node']}",
        lighthouse_addr=f"http://127.0.0.1:{flags['port']}",
        hostname="127.0.0.1",
        **option("heartbeat_interval", "heartbeat_interval_s"),
    )
    if counters := (saving := Saving(work)).resume():
        manager.load_state_dict(counters)
    model = torchft.DistributedDataParallel(manager, work.model)
    optimizer = torchft.Optimizer(manager, work.optimizer)
    sampler = torchft.DistributedSampler(
        work.dataset, flags["replica"], flags["groups"], group_rank=0, num_replicas=1
    )
    # Each process starts with a different order, so that a restarted replica does not repeat its batches.
    for batch in work.batches(sampler, first_epoch=os.getpid()):
        loss = work.train(model, optimizer, batch)
        # The step number cannot show a commit, because it also grows when a replica heals.
        if manager.errored() is None:
            work.log(manager.current_step(), manager.num_participants(), loss)
            if manager.participating_rank() == 0:
                saving.after_step(manager.state_dict())


if __name__ == "__main__":
    main()
