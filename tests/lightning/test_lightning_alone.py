"""The Trainer's features give the same result with FtkitStrategy, even when steps are repeated."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from ftkit.config import lightning_seed
from tests.support.lightning_module import Module, lightning

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # Lightning issues warnings


class Manual(Module):
    """Steps its optimizer and its scheduler manually."""

    def __init__(self, schedule: Callable[..., object] | None) -> None:
        super().__init__(schedule)
        self.automatic_optimization = False

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        optimizer = self.optimizers()
        loss = self.loss(batch)
        optimizer.zero_grad()
        self.manual_backward(loss)
        self.clip_gradients(optimizer, gradient_clip_val=0.1, gradient_clip_algorithm="norm")
        optimizer.step()
        self.lr_schedulers().step()
        return loss


class EveryOther(Manual):
    """Accumulates the gradients of two batches by hand."""

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> None:
        self.manual_backward(self.loss(batch))
        if batch_idx % 2:
            self.optimizers().step()
            self.optimizers().zero_grad()


class Quasi(Module):
    """Uses an optimizer that evaluates the loss several times per step."""

    def configure_optimizers(self) -> object:
        return torch.optim.LBFGS(self.parameters(), lr=0.05, max_iter=2)


class EveryThird(Manual):
    """Steps after every third batch. An epoch has ten batches, so a step spans two epochs."""

    def training_step(self, batch: list[torch.Tensor], batch_idx: int) -> torch.Tensor:
        inputs, targets = batch
        loss: torch.Tensor = (self.net(inputs) - targets).square().mean()
        self.manual_backward(loss)
        if batch_idx % 3 == 2:
            self.optimizers().step()
            self.optimizers().zero_grad()
        return loss


def each(interval: str, frequency: int = 1) -> Callable[..., object]:
    def make(optimizer: torch.optim.Optimizer) -> object:
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, gamma=0.9)
        return {"scheduler": schedule, "interval": interval, "frequency": frequency}

    return make


def one_cycle(optimizer: torch.optim.Optimizer) -> object:
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.05, total_steps=30)
    return {"scheduler": schedule, "interval": "step"}


def plateau(optimizer: torch.optim.Optimizer) -> object:
    schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
    return {"scheduler": schedule, "monitor": "error"}


def half() -> dict[str, Any]:
    """Return a float16 precision plugin with a loss scale, which Lightning only sets up on GPUs."""
    from lightning.pytorch.plugins import MixedPrecision

    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**18, growth_interval=4)
    return {"plugins": MixedPrecision("16-mixed", "cpu", scaler)}


def fit(
    plain: bool, kind: type[Module], schedule: Callable[..., object] | None, **arguments: Any
) -> tuple[Module, Any]:
    from ftkit.lightning import FtkitStrategy

    checkpoint = arguments.pop("ckpt_path", None)
    if callable(arguments.get("plugins")):
        arguments |= arguments["plugins"]()
    torch.manual_seed(1)
    inputs = torch.randn(40, 4)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
    module = kind(schedule)
    settings: dict[str, Any] = {"max_epochs": 3, "logger": False, "enable_checkpointing": False}
    trainer = lightning.Trainer(
        strategy="auto" if plain else FtkitStrategy(alone=True, min_replicas=1),
        accelerator="cpu",
        num_sanity_val_steps=0,
        enable_progress_bar=False,
        enable_model_summary=False,
        **settings | arguments,
    )
    order: dict[str, Any] = (
        {"sampler": DistributedSampler(data, 1, 0, seed=lightning_seed())} if plain else {}
    )
    trainer.fit(module, DataLoader(data, 4, **order), DataLoader(data, 20), ckpt_path=checkpoint)
    return module, trainer


@pytest.mark.parametrize(
    ("kind", "schedule", "arguments"),
    [
        pytest.param(Module, each("step"), {}, id="a schedule per step"),
        pytest.param(Module, each("step", 2), {"accumulate_grad_batches": 2}, id="every other step"),
        pytest.param(Module, one_cycle, {"gradient_clip_val": 0.1}, id="one cycle, clipped"),
        pytest.param(Module, each("epoch"), {"precision": "bf16-mixed"}, id="per epoch, bfloat16"),
        pytest.param(Module, each("step"), {"plugins": half}, id="16 bits"),
        pytest.param(
            Module,
            plateau,
            {"gradient_clip_val": 0.01, "gradient_clip_algorithm": "value"},
            id="by a metric, clipped by value",
        ),
        pytest.param(Module, each("step"), {"val_check_interval": 0.5}, id="validation twice an epoch"),
        pytest.param(
            Module,
            each("epoch"),
            {"val_check_interval": 7, "check_val_every_n_epoch": None},
            id="validation every 7 batches",
        ),
        pytest.param(Module, each("epoch"), {"max_epochs": -1, "max_steps": 23}, id="max_steps"),
        pytest.param(Module, each("step"), {"accumulate_grad_batches": 3}, id="a short last step"),
        pytest.param(Module, each("step"), {"limit_train_batches": 0.5}, id="half of each epoch"),
        pytest.param(Manual, each("step"), {}, id="manual"),
        pytest.param(EveryOther, each("step"), {}, id="manual accumulation"),
        pytest.param(Quasi, None, {"max_epochs": 1}, id="LBFGS"),
    ],
)
def test_a_fit_with_repeated_steps_equals_a_plain_fit(
    kind: type[Module], schedule: Callable[..., object] | None, arguments: dict[str, Any]
) -> None:
    plain, before = fit(True, kind, schedule, **arguments)
    module, trainer = fit(False, kind, schedule, **arguments)
    assert module.failed, "steps have failed"
    assert (trainer.global_step, trainer.current_epoch) == (before.global_step, before.current_epoch)
    assert module.validated == plain.validated
    assert trainer.optimizers[0].param_groups[0]["lr"] == before.optimizers[0].param_groups[0]["lr"]
    assert module.rates == plain.rates
    for name, value in before.callback_metrics.items():
        assert float(trainer.callback_metrics[name]) == pytest.approx(float(value), rel=1e-3), name
    assert module.seen.sum_value == plain.seen.sum_value
    same_weights(module, plain)
    assert pickle.dumps(module.error), "the whole model can be saved"


def same_weights(module: Module, plain: Module) -> None:
    for (name, one), other in zip(module.state_dict().items(), plain.state_dict().values(), strict=True):
        assert torch.allclose(one, other, atol=1e-4), name


def test_a_step_may_span_two_epochs() -> None:
    plain, before = fit(True, EveryThird, each("step"))
    module, trainer = fit(False, EveryThird, each("step"))
    assert trainer.global_step == before.global_step == 9
    same_weights(module, plain)


def test_a_fit_resumes_from_a_checkpoint_in_the_middle_of_an_epoch(tmp_path: Path) -> None:
    from lightning.pytorch.callbacks import ModelCheckpoint

    plain, before = fit(True, Module, each("step"))
    saves = ModelCheckpoint(tmp_path, every_n_train_steps=13, save_top_k=-1, filename="{step}")
    fit(False, Module, each("step"), enable_checkpointing=True, callbacks=[saves], max_steps=14)
    module, trainer = fit(False, Module, each("step"), ckpt_path=tmp_path / "step=13.ckpt")
    assert (trainer.global_step, trainer.current_epoch) == (before.global_step, before.current_epoch)
    for one, other in zip(module.parameters(), plain.parameters(), strict=True):
        assert torch.allclose(one, other, atol=1e-4)


def test_a_joining_replica_learns_of_the_last_checkpoint() -> None:
    """Otherwise it would save after another batch than its peers, which wait for each other there."""
    from lightning.pytorch.callbacks import ModelCheckpoint

    from ftkit.lightning.state import load_place, save_place

    trainers = [lightning.Trainer(callbacks=[ModelCheckpoint()], logger=False) for _ in range(2)]
    known = {
        "_last_global_step_saved": 7,
        "_last_checkpoint_saved": "7.ckpt",
        "_defer_save_until_validation": True,
    }
    vars(trainers[0].checkpoint_callback).update(known)
    load_place(trainers[1], save_place(trainers[0]))
    assert vars(trainers[1].checkpoint_callback).items() >= known.items()


@pytest.mark.parametrize("changes", [False, True])
def test_a_checkpoint_entry_that_cannot_be_sent_is_refused_only_if_it_changes(tmp_path, changes):
    from ftkit.errors import ConfigError
    from ftkit.lightning import FtkitStrategy

    class Own:
        count = 0

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            return self.net(batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

        def on_save_checkpoint(self, checkpoint):
            checkpoint["own"] = Own()
            checkpoint["own"].count = self.global_step * changes

    strategy = FtkitStrategy(alone=True, checkpoint_dir=tmp_path, checkpoint_every=2)
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", max_epochs=1, barebones=True)
    with pytest.raises(ConfigError, match="entry 'own'") if changes else nullcontext():
        trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(8, 1)))


def test_a_metric_that_spans_validations_survives_a_resume(tmp_path):
    import torchmetrics

    from ftkit.lightning import FtkitStrategy

    class Best(lightning.LightningModule):
        def __init__(self, crashes):
            super().__init__()
            self.net, self.crashes = torch.nn.Linear(1, 1), crashes
            self.best, self.trained = torchmetrics.MaxMetric(), torchmetrics.SumMetric()

        def on_train_start(self):
            self.best.reset()

        def training_step(self, batch):
            if self.crashes and self.global_step == 7:
                raise ZeroDivisionError
            self.trained.update(1)
            return self.net(batch).sum()

        def validation_step(self, batch):
            pass

        def on_validation_epoch_end(self):
            self.best.update(100 - self.current_epoch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    def fit(module):
        strategy = FtkitStrategy(alone=True, checkpoint_dir=tmp_path, checkpoint_every=5)
        trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", max_epochs=3, barebones=True)
        trainer.fit(module, DataLoader(torch.ones(4, 1)), DataLoader(torch.ones(2, 1)))
        return module

    with pytest.raises(ZeroDivisionError):
        fit(Best(True))
    resumed = fit(Best(False))
    assert resumed.trained.compute() < 12, "it has resumed, and has received no share of the training"
    assert resumed.best.compute() == 100
