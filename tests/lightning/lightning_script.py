"""A typical Lightning script, whose replicas test_lightning kills.

With `--plain`, it runs without ftkit in one process, on the batches of all replicas together.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import signal
import sys

import torch
import torchmetrics
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from ftkit.lightning import FtkitStrategy

PACKAGE = "pytorch_lightning" if "--shard" in sys.argv else "lightning.pytorch"
lightning = importlib.import_module(PACKAGE)
callbacks = importlib.import_module(f"{PACKAGE}.callbacks")
CSVLogger = importlib.import_module(f"{PACKAGE}.loggers").CSVLogger


def say(**row: object) -> None:
    print(json.dumps(row), flush=True)


class Model(lightning.LightningModule):
    def __init__(self, die_at: str) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1))
        self.seen = nn.BatchNorm1d(4, affine=False)
        self.error = torchmetrics.MeanSquaredError()
        self.die_at = die_at

    def die_if(self, place: str) -> None:
        if self.die_at == f"{place}{self.global_step}":
            os.kill(os.getpid(), signal.SIGKILL)

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        inputs, targets = batch
        self.seen(inputs)  # this only updates the running statistics
        outputs = self.net(inputs)
        loss = (outputs - targets).square().mean()
        self.error(outputs, targets)
        self.log("error", self.error, on_step=False, on_epoch=True)
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.die_if("train")
        return loss

    def validation_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        inputs, targets = batch
        self.log("val_loss", (self.net(inputs) - targets).square().mean(), sync_dist=True)
        if not self.trainer.sanity_checking:
            self.die_if("validate")

    def configure_optimizers(self) -> object:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "monitor": "val_loss"}}


class Tell(callbacks.Callback):
    def on_train_batch_end(self, trainer: object, *_: object) -> None:
        say(
            step=trainer.global_step,
            epoch=trainer.current_epoch,
            loss=float(trainer.callback_metrics["loss_step"]),
        )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until")
    parser.add_argument("--folder")
    parser.add_argument("--die-at", default="")
    parser.add_argument("--plain", action="store_true")
    parser.add_argument("--shard", action="store_true")
    parser.add_argument("--accelerator", default="cpu")
    args = parser.parse_args()
    os.environ["NCCL_HOSTID"] = str(os.getpid())  # so that NCCL lets all ranks share one GPU
    lightning.seed_everything(1)
    torch.set_num_threads(1)
    model = Model(args.die_at)
    inputs = torch.randn(80, 4)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
    best = callbacks.ModelCheckpoint(monitor="val_loss", save_last=True)
    patient = callbacks.EarlyStopping(monitor="val_loss", patience=2, min_delta=0.01)
    trainer = lightning.Trainer(
        strategy="auto" if args.plain else FtkitStrategy(shard=args.shard),
        accelerator=args.accelerator,
        devices=1,
        max_epochs=5,
        accumulate_grad_batches=2,
        gradient_clip_val=0.5,
        callbacks=[best, patient, callbacks.Timer({"hours": 1}, interval="epoch"), Tell()],
        logger=CSVLogger(args.folder),
        log_every_n_steps=1,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    if args.plain:
        batches = DataLoader(data, batch_size=8, sampler=DistributedSampler(data, 1, 0, seed=1))
    else:
        batches = DataLoader(data, batch_size=2 if args.shard else 4, shuffle=True)
    everything = DataLoader(data, batch_size=32)
    trainer.fit(model, batches, everything)
    whole = [getattr(p, "full_tensor", lambda p=p: p)() for p in model.parameters()]
    weights = torch.cat([p.detach().flatten() for p in whole])
    say(
        done=True,
        step=trainer.global_step,
        committed=trainer.global_step if args.plain else trainer.strategy.manager.current_step(),
        epoch=trainer.current_epoch,
        rate=trainer.optimizers[0].param_groups[0]["lr"],
        waited=patient.wait_count,
        seen=model.seen.running_mean.tolist(),
        error=float(trainer.callback_metrics["error"]),
        best=best.best_model_path,
        score=float(best.best_model_score),
        weights=weights.tolist(),
        writes=trainer.is_global_zero,
        again=trainer.validate(model, everything, ckpt_path="best", verbose=False)[0]["val_loss"],
        last=trainer.validate(model, everything, ckpt_path="last", verbose=False)[0]["val_loss"],
    )


if __name__ == "__main__":
    main()
