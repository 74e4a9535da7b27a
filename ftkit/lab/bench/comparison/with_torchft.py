"""One replica that trains the benchmark's model with torchft until it is killed."""

from __future__ import annotations

import importlib
import itertools
from datetime import timedelta

from ftkit.lab.bench.comparison.saving import Saving
from ftkit.lab.bench.comparison.workload import Workload, order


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
    size = flags["groups"] * flags["batch_size"]
    while True:
        # As with torchft's sampler, each replica has a fixed share, which is lost while the replica is away.
        indices = [*itertools.islice(order(len(work.dataset), size * manager.current_step()), size)]
        loss = work.train(model, optimizer, work.batch(indices[flags["replica"] :: flags["groups"]]))
        # The step number cannot show a commit, because it also grows when a replica heals.
        if manager.errored() is None:
            work.log(manager.current_step(), manager.num_participants(), loss)
            if manager.participating_rank() == 0:
                saving.after_step(manager.state_dict())


if __name__ == "__main__":
    main()
