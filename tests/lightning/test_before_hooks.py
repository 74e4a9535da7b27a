"""A hook that counts its calls to choose the next shard chooses the job's shard in a new process too."""

from contextlib import suppress

import lightning
import pytest
import torch
from torch.utils.data import DataLoader

from ftkit.lightning import FtkitStrategy
from tests.data.jobs import Crash

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # Lightning issues warnings


class Shards(lightning.LightningDataModule):
    def __init__(self):
        super().__init__()
        self.left = [300, 200, 100]
        self.calls = 0

    def train_dataloader(self):
        self.calls += 1
        self.rows = torch.full((6, 1), self.left.pop() + 10.0 * self.calls)
        return DataLoader(self.rows, 2)

    def state_dict(self):
        return {"left": self.left}

    def load_state_dict(self, state):
        self.left = state["left"]


class Module(lightning.LightningModule):
    def __init__(self, seen, stop):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.seen, self.stop = seen, stop
        self.heads = 0

    def on_train_epoch_start(self):
        self.heads += 1
        self.offset = torch.tensor(self.heads)

    def training_step(self, batch):
        self.seen[self.global_step] = int(batch[0] + self.offset)
        return self.layer(batch).mean()

    def on_train_batch_end(self, *_):
        if self.global_step == self.stop:
            assert self.trainer.strategy.manager.save_checkpoint()
            raise Crash

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.0)


def fit(seen, strategy, stop=None):
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(
        accelerator="cpu", strategy=strategy, max_epochs=5, reload_dataloaders_every_n_epochs=2, **quiet
    )
    with suppress(Crash):
        trainer.fit(Module(seen, stop), Shards())


def test_hooks_that_build_data_take_effect_once_through_several_resumes(tmp_path):
    expected, found = {}, {}
    fit(expected, "auto")
    for stop in (1, 7, 8, 10, None):
        fit(found, FtkitStrategy(alone=True, checkpoint_dir=tmp_path), stop)
    assert found == expected
    assert len(set(found.values())) == 5
