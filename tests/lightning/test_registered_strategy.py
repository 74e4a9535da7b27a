"""The name that `register_strategy` returns serves every Trainer, as the name "ddp" does."""

import pytest
import torch
from torch.utils.data import DataLoader

from ftkit.lightning import FtkitStrategy, fabric, register_strategy

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # Lightning issues warnings

QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}


@pytest.fixture
def packages():
    return [pytest.importorskip(name) for name in ("lightning.pytorch", "pytorch_lightning")]


def module_of(package):
    class Module(package.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 1)

        def forward(self, batch):
            return self.layer(batch)

        def training_step(self, batch):
            return self(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    return Module()


def test_trainers_of_both_packages_fit_and_predict_with_the_same_arguments(packages):
    """Forecasting libraries build one Trainer to fit and another to predict, which cannot share an object."""
    arguments = {"strategy": register_strategy(alone=True), "accelerator": "cpu", "max_epochs": 1, **QUIET}
    data = torch.linspace(0, 1, 12).reshape(6, 2)
    for package in packages:
        module, trainer = module_of(package), package.Trainer(**arguments)
        trainer.fit(module, DataLoader(data, 2))
        assert trainer.strategy.manager.current_step() == 3
        predicted = package.Trainer(**arguments).predict(module, DataLoader(data, 2))
        torch.testing.assert_close(torch.cat(predicted), module(data))


def test_the_other_packages_refusal_of_a_strategy_names_the_remedy(packages):
    strategy = FtkitStrategy(alone=True)
    [other] = [package for package in packages if not isinstance(strategy, package.strategies.Strategy)]
    with pytest.raises(ValueError, match=r"FtkitStrategy for \S*lightning\S*; ftkit's register_strategy\(\)"):
        other.Trainer(strategy=strategy, **QUIET)


def test_both_packages_of_fabric_accept_the_name():
    packages = [pytest.importorskip(name) for name in ("lightning.fabric", "lightning_fabric")]
    name = fabric.register_strategy(alone=True)
    for package in packages:
        with package.Fabric(accelerator="cpu", strategy=name).strategy.manager as manager:
            assert manager.settings.alone
