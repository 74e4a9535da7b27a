"""Lightning's `Trainer`, with its DDP strategy or with ftkit's."""

from __future__ import annotations

from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from scripts.bench.interfaces.plan import EVALUATE_EVERY
from scripts.bench.interfaces.task import PLAN, SAVED, WITH_FTKIT, Batch, Model, loaders, new_optimizer


class Module(LightningModule):  # type: ignore[misc]  # mypy cannot see Lightning's types
    """The model, with automatic optimization."""

    def __init__(self) -> None:
        super().__init__()
        self.model = Model()

    def training_step(self, batch: Batch) -> Any:
        """Return the loss."""
        return self.model(**batch)["loss"]

    def validation_step(self, batch: Batch) -> None:
        """Log the loss."""
        self.log("loss", self.model(**batch)["loss"], sync_dist=True, batch_size=PLAN.batch_size)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return the optimizer."""
        return new_optimizer(self)


def main() -> None:
    """Fit the model. Under torchrun, `ModelCheckpoint` saves it."""
    if WITH_FTKIT:
        from ftkit.lightning import FtkitStrategy

        options = {"strategy": FtkitStrategy(), "enable_checkpointing": False}
    else:
        saver = ModelCheckpoint(SAVED, every_n_train_steps=PLAN.save_every)
        options = {"strategy": "ddp", "devices": PLAN.ranks, "callbacks": [saver]}
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=PLAN.epochs,
        check_val_every_n_epoch=EVALUATE_EVERY,
        num_sanity_val_steps=0,  # That check covers other samples under ftkit.
        logger=False,
        enable_progress_bar=False,
        **options,
    )
    trainer.fit(Module(), *loaders(), ckpt_path=next(SAVED.glob("*.ckpt"), None))


if __name__ == "__main__":
    main()
