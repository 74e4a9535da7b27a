"""Under Lightning, a batch with several updates and the head of an epoch each take effect exactly once."""

import pytest
import torch

import ftkit
from ftkit.core import rank

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

lightning = pytest.importorskip("lightning", reason="needs the extra `lightning`")


class Sums(lightning.LightningModule):
    """Makes two updates per batch. Each weight is the sum of the samples on which it has trained."""

    def __init__(self, num_models, fault=None, at=None):
        super().__init__()
        self.automatic_optimization = False
        self.sums = torch.nn.ParameterList(torch.zeros(1) for _ in range(num_models))
        self.register_buffer("num_heads", torch.zeros(()))
        self.faults = {at: fault}

    def configure_optimizers(self):
        return [torch.optim.SGD([one], lr=1) for one in self.sums]

    def on_train_epoch_start(self):
        self.num_heads += 1

    def training_step(self, batch):
        for turn in (0, -1):
            optimizer = self.optimizers()[turn] if len(self.sums) > 1 else self.optimizers()
            self.toggle_optimizer(optimizer)
            if fault := self.faults.pop(self.global_step, None):
                fault(self.trainer.strategy.manager)
            optimizer.zero_grad()
            self.manual_backward(-(self.sums[turn] * batch).sum())
            optimizer.step()
            self.untoggle_optimizer(optimizer)


def fit(module, epochs=2, **settings):
    from ftkit.lightning import FtkitStrategy

    strategy = FtkitStrategy(alone=True, **settings)
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", max_epochs=epochs, barebones=True)
    trainer.fit(module, torch.utils.data.DataLoader(torch.arange(1.0, 4.0)))
    return [one.item() for one in module.sums], trainer.global_step, module.num_heads.item()


def expected(num_models):
    return [24 / num_models] * num_models, 12, 2


@pytest.mark.parametrize("at", [0, 1, 5])
@pytest.mark.parametrize("num_models", [1, 2])
def test_a_failed_update_repeats_its_batch(num_models, at):
    def fail(manager):
        manager.start_step()
        manager.report_error(RuntimeError("on purpose"))

    assert fit(Sums(num_models, fail, at)) == expected(num_models)


@pytest.mark.parametrize("at", [1, 3, 5, 11])
@pytest.mark.parametrize("num_models", [1, 2])
def test_a_resume_repeats_a_batch_that_was_left_between_two_updates(num_models, at, tmp_path, monkeypatch):
    monkeypatch.setattr(rank, "ITERATION_S", 0.0)
    leaver = Sums(num_models, lambda manager: manager._engine.step.leave("on purpose"), at)
    with pytest.raises(ftkit.Left):
        fit(leaver, checkpoint_dir=tmp_path)
    assert fit(Sums(num_models), checkpoint_dir=tmp_path) == expected(num_models)


def test_a_finished_fit_that_gets_a_further_epoch_keeps_that_epochs_head(tmp_path):
    fit(Sums(2), epochs=1, checkpoint_dir=tmp_path)
    assert fit(Sums(2), checkpoint_dir=tmp_path) == expected(2)
