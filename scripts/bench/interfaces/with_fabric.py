"""A loop under Lightning Fabric, with its DDP strategy or with ftkit's."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from lightning.fabric import Fabric

from scripts.bench.interfaces.loop import Loop
from scripts.bench.interfaces.task import PLAN, SAVED, WITH_FTKIT, Model, loaders, new_optimizer


class WithFabric(Loop):
    """A loop that saves with `fabric.save` under torchrun."""

    def __init__(self) -> None:
        if WITH_FTKIT:
            from ftkit.lightning.fabric import FtkitStrategy

            self.fabric = Fabric(accelerator="cpu", strategy=FtkitStrategy())
        else:
            self.fabric = Fabric(accelerator="cpu", strategy="ddp", devices=PLAN.ranks)
        self.fabric.launch()
        model = Model()
        self.model, self.optimizer = self.fabric.setup(model, new_optimizer(model))
        self.loader, self.validation = self.fabric.setup_dataloaders(*loaders())
        self.state = {"model": self.model, "optimizer": self.optimizer}
        if WITH_FTKIT:
            self.manager = self.fabric.strategy.manager

    def epochs(self) -> Iterable[int]:
        """Resume if there is a checkpoint, and return the remaining epochs."""
        epochs: Iterable[int] = self.fabric.strategy.epochs(PLAN.epochs) if WITH_FTKIT else super().epochs()
        return epochs

    def begin_epoch(self, epoch: int) -> None:
        """Tell Fabric's loader the epoch, because it counts from 0 again after a resume."""
        if not WITH_FTKIT:
            self.loader._num_iter_calls = epoch

    def backward(self, loss: Any) -> None:
        """Compute the gradients."""
        self.fabric.backward(loss)

    def save(self, step: int) -> None:
        """Write a checkpoint."""
        self.fabric.save(SAVED, {"step": step, **self.state})

    def load(self) -> int:
        """Load the checkpoint, and return its step."""
        return int(self.fabric.load(SAVED, self.state)["step"])


if __name__ == "__main__":
    WithFabric().run()
