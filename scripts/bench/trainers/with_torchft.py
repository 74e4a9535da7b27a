"""One replica that trains with torchft."""

from __future__ import annotations

import importlib
from datetime import timedelta
from typing import Any

from scripts.bench.trainers.base import read_flags
from scripts.bench.trainers.saving import SavingTrainer


class WithTorchft(SavingTrainer):
    """A replica with torchft's wrappers. Its DDP always looks for unused parameters."""

    def __init__(self, flags: Any) -> None:
        torchft = importlib.import_module("torchft")  # torchft is not a dependency, so mypy cannot follow it.
        super().__init__(flags)

        def option(name: str, flag: str) -> dict[str, timedelta]:
            return {name: timedelta(seconds=getattr(flags, flag))} if hasattr(flags, flag) else {}

        self.manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(**option("timeout", "gloo_timeout_s")),
            state_dict=self.work.state_dict,
            load_state_dict=self.work.load_state_dict,
            min_replica_size=1,
            replica_id=f"trainer_{flags.node}",
            lighthouse_addr=f"http://127.0.0.1:{flags.port}",
            hostname="127.0.0.1",
            **option("heartbeat_interval", "heartbeat_interval_s"),
            **flags.manager_options,
        )
        if counters := self.resume():
            self.manager.load_state_dict(counters)
        self.model = torchft.DistributedDataParallel(self.manager, self.model)
        self.optimizer = torchft.Optimizer(self.manager, self.optimizer)

    def batch(self) -> Any:
        """Return this replica's fixed share. As with torchft's sampler, an absent replica's share is lost."""
        position = self.manager.current_step() * self.flags.groups * self.flags.batch_size
        return self.work.batch(position, self.flags.number, self.flags.groups)

    def outcome(self) -> dict[str, Any]:
        """Ask for an error. The step number cannot show a commit, because it also grows in a heal."""
        if self.manager.errored() is not None:
            return {}
        return {"step": self.manager.current_step(), "batches": self.manager.num_participants()}

    def save(self) -> None:
        """Save on the first replica of the step."""
        if self.manager.participating_rank() == 0:
            self.save_with(self.manager.state_dict())


if __name__ == "__main__":
    WithTorchft(read_flags()).run()
