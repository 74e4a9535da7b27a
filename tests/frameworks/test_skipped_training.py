"""A replica that starts while its peers are in a later training gets the result of the one that it skips."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit

DATA = torch.arange(8.0)[:, None] / 8


def with_accelerate(net, folder, settings):
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, **settings)
    model, optimizer, loader = accelerator.prepare(net, torch.optim.Adam(net.parameters()), DataLoader(DATA))
    for _ in accelerator.epochs(1):
        for x in loader:
            accelerator.backward(model(x).mean())
            optimizer.step()
    accelerator.wait_for_everyone()
    accelerator.end_training()


def with_lightning(net, folder, settings):
    import lightning

    from ftkit.lightning import FtkitStrategy

    class Module(lightning.LightningModule):
        def training_step(self, x):
            return net(x).mean()

        def configure_optimizers(self):
            return torch.optim.Adam(net.parameters())

    module = Module()
    module.net = net
    trainer = lightning.Trainer(strategy=FtkitStrategy(**settings), max_epochs=1, barebones=True)
    trainer.fit(module, DataLoader(DATA))


def with_trainer(net, folder, settings):
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    class Regression(Trainer):
        def compute_loss(self, model, inputs, **_):
            return model(inputs["input"]).mean()

    arguments = TrainingArguments(folder, max_steps=3, use_cpu=True, save_strategy="no", report_to=[])
    rows = [{"input": x} for x in DATA]
    Regression(net, arguments, train_dataset=rows, callbacks=[FtkitCallback(**settings)]).train()


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("train", [with_accelerate, with_lightning, with_trainer])
def test_a_skipped_training_leaves_the_trained_weights(train, etcd_url, job, tmp_path, monkeypatch, caplog):
    """The later training is a plain loop, whatever has run the first."""

    def begin_process():
        if train is with_lightning:  # A fit changes these globals.
            monkeypatch.setattr("lightning.pytorch.utilities.rank_zero_only.rank", 0)
            monkeypatch.setattr("ftkit.lightning.past.fits", [])

    begin_process()
    common = {"etcd": etcd_url, "job": job, "handle_sigterm": False}
    first = {**common, "checkpoint_dir": tmp_path / "first"}
    trained, skipped = nn.Linear(1, 1), nn.Linear(1, 1)
    train(trained, tmp_path, {**first, "replica_id": "peer"})
    with ftkit.Manager(**common, replica_id="peer") as second:
        second.join()
        begin_process()
        train(skipped, tmp_path, {**first, "replica_id": "late"})
    assert "the peers have finished this training" in caplog.text
    assert skipped(DATA).equal(trained(DATA))
