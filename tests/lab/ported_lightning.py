"""A small Lightning program for `ftkit check-port`. Each word on its command line plants one mistake."""

import sys

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from ftkit.lightning import FtkitStrategy

WARM_UP = 5


class Decay:
    num_calls = 0


class Counts:
    batches = 0


decay, counts = Decay(), Counts()
"""Neither the module nor a callback holds these objects, so ftkit does not send them to a joiner."""


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Dropout(0.1), nn.Linear(16, 1))

    def on_train_batch_end(self, *_):
        decay.num_calls += 1

    def training_step(self, batch, _):
        step = decay.num_calls if "plain-object" in sys.argv else self.global_step
        return nn.functional.mse_loss(self.layers(batch[0]), batch[1]) / (1 + step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


class WarmUp(lightning.Callback):
    """Sets the rate in the first steps only, so that a later fault does no harm."""

    def on_train_batch_start(self, trainer, *_):
        if trainer.global_step < WARM_UP:
            step = counts.batches if "callback-counter" in sys.argv else trainer.global_step
            trainer.optimizers[0].param_groups[0]["lr"] = 0.01 * (step + 1) / WARM_UP

    def on_train_batch_end(self, *_):
        counts.batches += 1


torch.manual_seed(0)
points = torch.randn(128, 4)
loader = DataLoader(TensorDataset(points, points.sum(1, keepdim=True)), 8, shuffle=True)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy=FtkitStrategy(),
    max_epochs=3,
    callbacks=[WarmUp()],
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
)
trainer.fit(Net(), loader)
