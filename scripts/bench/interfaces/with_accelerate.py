"""A loop under Accelerate, with its own `Accelerator` or with ftkit's."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import accelerate

from scripts.bench.interfaces.loop import Loop
from scripts.bench.interfaces.task import PLAN, SAVED, WITH_FTKIT, Model, loaders, new_optimizer


class WithAccelerate(Loop):
    """A loop that saves with `save_state` under torchrun."""

    def __init__(self) -> None:
        # Only this sampler gives an epoch the same order after a resume.
        order = accelerate.DataLoaderConfiguration(use_seedable_sampler=True)
        self.accelerator: Any
        if WITH_FTKIT:
            from ftkit.accelerate import Accelerator

            self.accelerator = Accelerator(cpu=True, dataloader_config=order)
            self.manager = self.accelerator.manager
        else:
            self.accelerator = accelerate.Accelerator(cpu=True, dataloader_config=order)
        model = Model()
        self.model, self.optimizer, self.loader, self.validation = self.accelerator.prepare(
            model, new_optimizer(model), *loaders()
        )

    def epochs(self) -> Iterable[int]:
        """Resume if there is a checkpoint, and return the remaining epochs."""
        epochs: Iterable[int] = self.accelerator.epochs(PLAN.epochs) if WITH_FTKIT else super().epochs()
        return epochs

    def begin_epoch(self, epoch: int) -> None:
        """Shuffle the data for an epoch."""
        self.loader.set_epoch(epoch)

    def backward(self, loss: Any) -> None:
        """Compute the gradients."""
        self.accelerator.backward(loss)

    def save(self, step: int) -> None:
        """Write a checkpoint."""
        self.accelerator.save_state(SAVED)
        if self.accelerator.is_main_process:
            (SAVED / "step").write_text(str(step))

    def load(self) -> int:
        """Load the checkpoint, and return its step."""
        self.accelerator.load_state(SAVED, map_location="cpu")
        return int((SAVED / "step").read_text())

    def close(self) -> None:
        """Leave the job."""
        self.accelerator.end_training()


if __name__ == "__main__":
    WithAccelerate().run()
