"""A framework's training with dropout resumes from `checkpoint_dir` as if it had not been interrupted."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
from torch.utils.data import DataLoader

from ftkit.lightning import FtkitStrategy


class Model(lightning.LightningModule):
    def __init__(self, dropout: float, crash_at: int) -> None:
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Dropout(dropout), torch.nn.Linear(8, 1))
        self.crash_at = crash_at

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        if self.global_step == self.crash_at:
            self.trainer.strategy.manager._engine.checkpoints._saver.wait(60)
            raise ZeroDivisionError
        return (self.net(batch) - 1).square().mean()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.05)


def fit(folder: Path, dropout: float, *, is_divided: bool, crash_at: int = -1) -> torch.Tensor:
    """Train for three epochs of four steps, with a checkpoint at the step of the crash."""
    torch.manual_seed(0)
    model, loader = Model(dropout, crash_at), DataLoader(torch.randn(8, 8), 2, shuffle=True)
    trainer = lightning.Trainer(
        strategy=FtkitStrategy(alone=True, checkpoint_dir=folder, checkpoint_every=max(crash_at, 0)),
        accelerator="cpu",
        devices=1,
        max_epochs=3,
        use_distributed_sampler=is_divided,
        barebones=True,
    )
    with suppress(ZeroDivisionError):
        trainer.fit(model, loader)
    return model.net[1].weight


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")  # Lightning issues them.
@pytest.mark.parametrize(
    ("dropout", "is_divided", "step"),
    [(0.5, True, 6), (0.5, True, 8), (0.5, False, 8), (0.0, False, 6)],
    ids=["in an epoch", "between epochs", "own sampler between epochs", "own sampler in an epoch"],
)
def test_lightning_continues_with_the_same_masks_and_order(
    tmp_path: Path, dropout: float, is_divided: bool, step: int
) -> None:
    """A sampler that ftkit does not divide finds its order again by repeating its draws from the seed."""
    fit(tmp_path / "a", dropout, is_divided=is_divided, crash_at=step)
    resumed = fit(tmp_path / "a", dropout, is_divided=is_divided)
    assert resumed.equal(fit(tmp_path / "b", dropout, is_divided=is_divided))
