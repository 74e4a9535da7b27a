"""The number of replicas and the goodput reach the user's logger, together with the script's own metrics."""

from __future__ import annotations

import csv

import pytest
import torch

from tests.support.hugging_face import make_trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # Lightning issues warnings


def test_lightning_logs_them_in_the_rows_of_the_training_loss(tmp_path):
    lightning = pytest.importorskip("lightning", reason="needs the extra `lightning`")
    from ftkit.lightning import FtkitStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(1, 1)

        def training_step(self, batch, _):
            loss = self.net(batch).square().mean()
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    trainer = lightning.Trainer(
        strategy=FtkitStrategy(alone=True),
        logger=lightning.pytorch.loggers.CSVLogger(tmp_path),
        max_steps=6,
        log_every_n_steps=3,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(20, 1)))
    (path,) = tmp_path.rglob("metrics.csv")
    rows = list(csv.DictReader(path.read_text().splitlines()))
    assert [(row["step"], bool(row["loss"]), row["ftkit/replicas"]) for row in rows] == [
        ("2", True, "1"),
        ("5", True, "1"),
    ]
    assert all(0 < float(row["ftkit/goodput"]) <= 1 for row in rows)
    assert list(trainer.logged_metrics) == ["loss"]


def test_the_trainer_logs_them_with_each_loss_and_a_checkpoint_lowers_the_goodput(tmp_path):
    pytest.importorskip("transformers", reason="needs the extra `transformers`")
    trainer = make_trainer(tmp_path, logging_steps=2, max_steps=6, save_steps=4)
    trainer.train()
    rows = [row for row in trainer.state.log_history if "loss" in row]
    assert [row["ftkit/replicas"] for row in rows] == [1, 1, 1]
    assert 0 < rows[-1]["ftkit/goodput"] < 1
