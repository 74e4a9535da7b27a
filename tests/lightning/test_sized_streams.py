"""A stream with a length has the epochs and validations that Lightning gives it without ftkit."""

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from ftkit.lightning import FtkitStrategy
from tests.support.lightning_module import Module, lightning

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]

BATCHES = [(torch.full((2, 4), number / 8), torch.ones(2, 1)) for number in range(6)]


class Sized(IterableDataset):
    def __init__(self, length):
        self.length = length

    def __len__(self):
        return self.length

    def __iter__(self):
        return iter(BATCHES)


@pytest.mark.parametrize(
    ("length", "options"),
    [(6, {"val_check_interval": 0.5}), (5, {"accumulate_grad_batches": 2}), (8, {"limit_val_batches": 0})],
)
def test_an_epoch_ends_with_the_declared_length_or_with_the_stream(length, options):
    def fit(strategy):
        torch.manual_seed(0)
        module, loader = Module(None), DataLoader(Sized(length), None)
        trainer = lightning.Trainer(
            accelerator="cpu", strategy=strategy, max_epochs=2, barebones=True, **options
        )
        trainer.fit(module, loader, DataLoader(BATCHES, None))
        return module.state_dict(), module.validated, trainer.global_step

    torch.testing.assert_close(fit(FtkitStrategy(alone=True)), fit("auto"))
