"""A training that is killed during a validation resumes there, and ends like an undisturbed one."""

from __future__ import annotations

import copy
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from ftkit.errors import Left
from ftkit.runtime import validation
from tests.support.resuming import stored
from tests.support.validating import Killed

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]  # Lightning issues warnings

SAMPLES = [{"x": torch.tensor([index / 16, 1.0])} for index in range(16)]


class Run:
    """The model, and the preemption in the second batch of the validation after the step `step`."""

    def __init__(self, folder: Path, step: int = -1, *, is_plain: bool = False) -> None:
        torch.manual_seed(0)
        self.net, self.is_plain = nn.Linear(2, 1), is_plain
        self.settings = {"alone": True, "checkpoint_dir": str(folder / "saved")}
        self.folder, self._step, self._batches = folder, step, 0

    def loss(self, x: torch.Tensor, step: int) -> torch.Tensor:
        if step == self._step and not torch.is_grad_enabled():
            self._batches += 1
            if self._batches == 2:
                os.kill(os.getpid(), signal.SIGTERM)
            if stored(self.folder / "saved"):
                raise Killed
            time.sleep(0.3 * (self._batches > 1))
        return (self.net(x) - 3).square().mean()

    def clamp(self) -> None:
        self.net.bias.data.clamp_(max=0.01)

    def shrink(self) -> None:
        for weight in self.net.parameters():
            weight.data.mul_(0.9)

    def swap_in(self) -> None:
        """Put other weights into the model, and keep the trained ones where no checkpoint finds them."""
        self._trained = copy.deepcopy(self.net.state_dict())
        self.shrink()

    def swap_out(self) -> None:
        self.net.load_state_dict(self._trained)


def with_lightning(run: Run, *, needs_outputs: bool = False, edit: str = "", **options: Any) -> object:
    import lightning

    from ftkit.lightning import FtkitStrategy

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net, self.outputs = run.net, []
            self.begun = self.ended = self.validated = 0

        def on_train_epoch_start(self) -> None:
            self.begun += 1

        def training_step(self, batch: Any) -> torch.Tensor:
            assert self.net.training
            self.outputs.append(run.loss(batch["x"], -2))
            self.log("trained", self.outputs[-1], on_step=False, on_epoch=True, batch_size=4)
            return self.outputs[-1]

        def on_train_batch_end(self, *_: object) -> None:
            if edit == "clamp":
                run.clamp()
            if edit == "early swap" and self.trainer.is_last_batch:
                run.swap_in()

        def on_validation_start(self) -> None:
            if edit == "clamp":
                run.swap_in()

        def on_validation_end(self) -> None:
            if edit:
                run.swap_out()

        def validation_step(self, batch: Any) -> None:
            self.validated += 1
            self.log("loss", run.loss(batch["x"], self.global_step), batch_size=1, sync_dist=True)

        def on_train_epoch_end(self) -> None:
            self.ended += 1
            if needs_outputs:
                torch.stack(self.outputs)

        def configure_optimizers(self) -> Any:
            optimizer = torch.optim.AdamW(self.parameters(), lr=0.1)
            kinds = torch.optim.lr_scheduler
            plateaus = [
                {"scheduler": kinds.ReduceLROnPlateau(optimizer, "max", 0.8, 0), "monitor": name}
                for name in ("loss", "trained") * (not needs_outputs)
            ]
            return [optimizer], [kinds.ExponentialLR(optimizer, 0.9), *plateaus]

    stopping = {"min_delta": 100, "patience": 50, "check_on_train_epoch_end": not needs_outputs}
    patient, model = lightning.pytorch.callbacks.EarlyStopping("loss", **stopping), Model()
    trainer = lightning.Trainer(
        strategy="auto" if run.is_plain else FtkitStrategy(**run.settings),
        accelerator="cpu",
        max_epochs=3,
        callbacks=[patient],
        num_sanity_val_steps=0,
        use_distributed_sampler=False,
        enable_checkpointing=False,
        logger=False,
        enable_model_summary=False,
        **options,
    )
    trainer.fit(model, DataLoader(SAMPLES, 4), DataLoader(SAMPLES))
    counts = model.begun, model.ended, model.validated, patient.wait_count
    return counts, trainer.global_step, trainer.current_epoch, trainer.optimizers[0].param_groups[0]["lr"]


def with_trainer(run: Run, *, patience: int = 50, edit: str = "", **options: Any) -> object:
    from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

    from ftkit.transformers import FtkitCallback

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net = run.net

        def forward(self, x: torch.Tensor, return_loss: bool = True) -> dict[str, torch.Tensor]:
            return {"loss": run.loss(x, trainer.state.global_step)}

    class Counting(TrainerCallback):
        def __init__(self) -> None:
            self.begun = self.ended = 0

        def on_epoch_begin(self, *_: object, **__: object) -> None:
            self.begun += 1

        def on_step_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
            if edit:
                run.clamp()
            if edit == "swap" and control.should_evaluate:
                run.swap_in()

        def on_evaluate(self, *_: object, **__: object) -> None:
            if edit == "swap":
                run.swap_out()

        def on_epoch_end(self, args: Any, state: Any, control: Any, **_: object) -> None:
            self.ended += 1
            if edit == "shrink":
                run.shrink()
            if edit == "swap" and control.should_evaluate:
                run.swap_in()

    arguments = TrainingArguments(
        str(run.folder / "output"),
        per_device_train_batch_size=4,
        per_device_eval_batch_size=1,
        num_train_epochs=3,
        learning_rate=0.1,
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"mode": "max", "factor": 0.8, "patience": 0},
        metric_for_best_model="loss",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
        **{"eval_strategy": "epoch", "save_strategy": "epoch", **options},
    )
    count = Counting()
    callbacks = [FtkitCallback(**run.settings), EarlyStoppingCallback(patience, 100), count]
    trainer = Trainer(Model(), arguments, train_dataset=SAMPLES, eval_dataset=SAMPLES, callbacks=callbacks)
    trainer.train()
    evaluated = [(row["step"], row["eval_loss"]) for row in trainer.state.log_history if "eval_loss" in row]
    saved = sorted(path.name for path in (run.folder / "output").glob("checkpoint-*"))
    return evaluated, saved, count.begun, min(count.ended, count.begun)  # The last epoch may end twice.


def own_loop(run: Run, epochs: Any, loaders: Any, optimizer: Any, manager: Any) -> object:
    for _ in epochs(3):
        for batch in loaders[0]:
            run.loss(batch["x"], -2).backward()
            optimizer.step()
            optimizer.zero_grad()
        with torch.no_grad():
            for batch in loaders[1]:
                run.loss(batch["x"], manager.current_step())
    return manager.current_step()


def with_fabric(run: Run) -> object:
    from lightning.fabric import Fabric

    from ftkit.lightning.fabric import FtkitStrategy

    strategy = FtkitStrategy(**run.settings)
    fabric = Fabric(strategy=strategy, accelerator="cpu", devices=1)
    fabric.launch()
    try:
        _, optimizer = fabric.setup(run.net, torch.optim.AdamW(run.net.parameters(), lr=0.1))
        loaders = fabric.setup_dataloaders(DataLoader(SAMPLES, 4), DataLoader(SAMPLES))
        return own_loop(run, strategy.epochs, loaders, optimizer, strategy.manager)
    finally:
        strategy.teardown()


def with_accelerate(run: Run) -> object:
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, **run.settings)
    with accelerator.manager as manager:
        parts = run.net, torch.optim.AdamW(run.net.parameters(), lr=0.1)
        _, optimizer, *loaders = accelerator.prepare(*parts, DataLoader(SAMPLES, 4), DataLoader(SAMPLES))
        return own_loop(run, accelerator.epochs, loaders, optimizer, manager)


def rare(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.extended)


EVERY_TWO = {"eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps", "save_steps": 2}


@pytest.mark.parametrize(
    ("training", "step", "options"),
    [
        (with_lightning, 8, {}),
        (with_lightning, 6, {"val_check_interval": 2}),
        rare(with_lightning, 4, {}),
        rare(with_lightning, 12, {}),
        rare(with_lightning, 3, {"limit_train_batches": 3}),
        rare(with_lightning, 6, {"max_steps": 6, "val_check_interval": 2}),
        rare(with_lightning, 4, {"needs_outputs": True}),
        (with_trainer, 8, {}),
        (with_trainer, 4, EVERY_TWO),
        rare(with_trainer, 6, EVERY_TWO),
        rare(with_trainer, 12, {}),
        rare(with_trainer, 8, {"patience": 1}),
        (with_lightning, 8, {"edit": "clamp"}),
        (with_trainer, 6, {**EVERY_TWO, "edit": "clamp"}),
        (with_trainer, 4, {**EVERY_TWO, "edit": "swap"}),
        (with_trainer, 4, {"edit": "shrink"}),
        rare(with_trainer, 12, {**EVERY_TWO, "edit": "swap"}),
        rare(with_trainer, 12, {"edit": "shrink"}),
        rare(with_trainer, 8, {"edit": "swap"}),
        rare(with_trainer, 8, {"edit": "clamp"}),
        (with_fabric, 4, {}),
        (with_accelerate, 4, {}),
    ],
)
def test_a_training_that_is_killed_in_a_validation_ends_like_an_undisturbed_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, training: Callable[..., object], step: int, options: dict
) -> None:
    """Plateau schedulers and early stopping must see each validation exactly once."""
    monkeypatch.setattr(validation, "PAUSE_S", 0.0)
    undisturbed, resumed = Run(tmp_path / "undisturbed", is_plain=True), Run(tmp_path)
    expected = training(undisturbed, **options)
    with pytest.raises(Killed):
        training(Run(tmp_path, step), **options)
    assert stored(tmp_path / "saved") == [step]
    assert training(resumed, **options) == expected
    torch.testing.assert_close(resumed.net.state_dict(), undisturbed.net.state_dict(), rtol=0, atol=0)


def test_lightning_saves_no_weights_that_were_all_replaced_before_the_validation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A resume would not call that hook again, and would go on to train the moving average."""
    monkeypatch.setattr(validation, "PAUSE_S", 0.0)
    with pytest.raises(Left):
        with_lightning(Run(tmp_path, 4), edit="early swap")
    assert "cannot save during the validation" in caplog.text
