"""A Lightning module whose steps fail once."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import nn

lightning = pytest.importorskip("lightning", reason="needs the extra `lightning`")

FAILS = (1, 6, 7)
"""The steps that fail once."""


class Module(lightning.LightningModule):
    """Makes the steps in FAILS fail once when it runs with ftkit."""

    def __init__(self, schedule: Callable[..., object] | None) -> None:
        super().__init__()
        import torchmetrics

        self.net = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
        self.error = torchmetrics.MeanSquaredError()
        self.seen = torchmetrics.SumMetric()
        self.schedule = schedule
        self.failed: set[int] = set()
        self.validated: list[tuple[int, int]] = []
        self.rates: list[float] = []

    def loss(self, batch: list[torch.Tensor]) -> torch.Tensor:
        inputs, targets = batch
        loss: torch.Tensor = (self.net(inputs) - targets).square().mean()
        manager = getattr(self.trainer.strategy, "manager", None)
        if manager is not None and self.global_step in FAILS and self.global_step not in self.failed:
            self.failed.add(self.global_step)
            manager.report_error(RuntimeError("on purpose"))
        return loss

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        self.seen.update(len(batch[0]))
        loss = self.all_gather(self.loss(batch), sync_grads=True).mean()
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        return loss

    def on_train_batch_end(self, *_: object) -> None:
        self.rates.append(self.trainer.optimizers[0].param_groups[0]["lr"])

    def on_validation_start(self) -> None:
        self.validated.append((self.trainer.current_epoch, self.global_step))

    def validation_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        inputs, targets = batch
        self.error(self.net(inputs), targets)
        self.log("error", self.error)

    def configure_optimizers(self) -> object:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        if self.schedule is None:
            return optimizer
        return {"optimizer": optimizer, "lr_scheduler": self.schedule(optimizer)}
