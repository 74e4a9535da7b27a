"""The loop of the scripts that have their own, with the lines that differ between the two systems."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
import torch.distributed as dist

import ftkit
from scripts.bench.interfaces.plan import EVALUATE_EVERY
from scripts.bench.interfaces.task import PLAN, SAVED, WITH_FTKIT, Batch


def parts(batch: Any) -> Iterable[Batch]:
    """Return the batches that this rank runs in a step."""
    return ftkit.parts(batch) if WITH_FTKIT else [batch]


class Loop:
    """A script's loop. A subclass creates the objects that it uses."""

    manager: ftkit.Manager
    model: Any
    optimizer: Any
    loader: Any
    validation: Any
    state: dict[str, Any]
    """The objects that the script saves under torchrun."""

    def run(self) -> None:
        """Train and evaluate. Under torchrun, also resume and save."""
        for epoch in self.epochs():
            self.begin_epoch(epoch)
            for step, batch in enumerate(self.loader, start=epoch * PLAN.epoch_steps + 1):
                self.update(batch)
                if not WITH_FTKIT and step % PLAN.save_every == 0:
                    self.save(step)
            if (epoch + 1) % EVALUATE_EVERY == 0:
                self.evaluate()
        self.close()

    def epochs(self) -> Iterable[int]:
        """Resume if there is a checkpoint, and return the remaining epochs."""
        if WITH_FTKIT:
            return self.manager.epochs(PLAN.epochs)
        return range(self.load() // PLAN.epoch_steps if SAVED.exists() else 0, PLAN.epochs)

    def begin_epoch(self, epoch: int) -> None:
        """Shuffle the data for an epoch."""
        self.loader.sampler.set_epoch(epoch)

    def update(self, batch: Any) -> None:
        """Train one step."""
        self.optimizer.zero_grad()
        for part in parts(batch):
            self.backward(self.model(**part)["loss"])
        self.optimizer.step()

    def backward(self, loss: Any) -> None:
        """Compute the gradients."""
        loss.backward()

    def evaluate(self) -> None:
        """Add up the loss of the validation data over all ranks."""
        self.model.eval()
        with torch.no_grad():
            if WITH_FTKIT:
                losses = ftkit.PlannedSum(self.manager)
                for batch in ftkit.parts(self.validation):
                    losses.add(self.model(**batch)["loss"])
                losses.total()
            else:
                dist.all_reduce(sum(self.model(**batch)["loss"] for batch in self.validation))
        self.model.train()

    def save(self, step: int) -> None:
        """Write a checkpoint under torchrun."""
        if dist.get_rank() == 0:
            torch.save({"step": step} | {name: one.state_dict() for name, one in self.state.items()}, SAVED)

    def load(self) -> int:
        """Load the checkpoint under torchrun, and return its step."""
        saved = torch.load(SAVED)
        for name, one in self.state.items():
            one.load_state_dict(saved[name])
        return int(saved["step"])

    def close(self) -> None:
        """Leave the job."""
        if WITH_FTKIT:
            self.manager.shutdown()
        if dist.is_initialized():
            dist.barrier()
            dist.destroy_process_group()
