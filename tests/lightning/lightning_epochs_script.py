"""A Lightning script whose behaviour depends on the epoch; test_lightning kills one of its replicas."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import time
from pathlib import Path
from typing import Any

import lightning
import torch
from lightning.pytorch.callbacks import EMAWeightAveraging, GradientAccumulationScheduler, ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset

from ftkit.lightning import FtkitStrategy


class NoJson:
    """An object that cannot be sent to another replica."""


def die_while_copying(source: str, destination: str) -> None:
    os.remove(source)
    Path(destination).write_bytes(b"half a checkpoint")
    os.kill(os.getpid(), signal.SIGKILL)


class Model(lightning.LightningModule):
    """A model whose penalty grows with each epoch and is saved by the checkpoint hooks."""

    def __init__(self, die_at: int, ends_by: str, dies_in_save: bool) -> None:
        super().__init__()
        self.dies_in_save = dies_in_save
        self.net = torch.nn.Linear(4, 1)
        self.penalty, self.die_at, self.ends_by = 0.0, die_at, ends_by

    def on_train_epoch_start(self) -> None:
        print(json.dumps({"epoch": self.current_epoch, "step": self.global_step}), flush=True)

    def validation_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        if self.current_epoch == 2 and self.ends_by:
            number, self.ends_by = signal.Signals[self.ends_by], ""
            os.kill(os.getpid(), number)
        if self.current_epoch == 2 and self.dies_in_save:
            shutil.move = die_while_copying  # Lightning writes a temporary file, and then moves it
        self.log("loss", abs(self.current_epoch - 2.0))  # this epoch is the best one

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        if self.trainer.world_size == 1 and self.current_epoch < 2:
            time.sleep(1.0)  # give the other replica time to join before this one fails
        if self.global_step == self.die_at:
            os.kill(os.getpid(), signal.SIGKILL)
        inputs, targets = batch
        loss: torch.Tensor = (self.net(inputs) - targets).square().mean()
        return loss + self.penalty * self.net.weight.square().sum()

    def on_train_epoch_end(self) -> None:
        self.penalty += 0.25

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["penalty"], checkpoint["other"] = self.penalty, NoJson()

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        assert isinstance(checkpoint["other"], NoJson)
        self.penalty = checkpoint["penalty"]

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.05)


def main() -> None:
    """Train for four epochs, whose steps accumulate 1, 2, 2 and 1 batches."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--until")
    parser.add_argument("--die-at", type=int, default=-1)
    parser.add_argument("--evaluation-ends-by", default="")
    parser.add_argument("--dies-in-save", action="store_true")
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--folder")
    args = parser.parse_args()
    lightning.seed_everything(1)
    torch.set_num_threads(1)
    model, inputs = Model(args.die_at, args.evaluation_ends_by, args.dies_in_save), torch.randn(64, 4)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
    best = [ModelCheckpoint(args.folder, monitor="loss")] if args.folder else []
    trainer = lightning.Trainer(
        strategy=FtkitStrategy(),
        accelerator="cpu",
        max_epochs=args.epochs,
        callbacks=[GradientAccumulationScheduler({1: 2, 3: 1}), EMAWeightAveraging(decay=0.8), *best],
        logger=False,
        enable_checkpointing=bool(best),
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, DataLoader(data, batch_size=4, shuffle=True), DataLoader(data) if best else None)
    weights = model.net.weight.flatten().tolist()
    result = {"step": trainer.global_step, "penalty": model.penalty, "weights": weights}
    result |= {"epoch": trainer.current_epoch, "best": best[0].best_model_path if best else ""}
    print(json.dumps({"done": True, **result}))


if __name__ == "__main__":
    main()
