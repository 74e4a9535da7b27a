"""One training for each framework, which test_checkpoint_dir stops and starts again.

The scripts contain no code for `checkpoint_dir`. With `--own`, they also write the framework's own checkpoint
after each epoch, and resume from the newest one. An epoch of two replicas has five steps of two batches.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit

SAMPLES, BATCH = 80, 4
SCALING = {"init_scale": 4.0, "growth_interval": 7}


def say(**row: object) -> None:
    print(json.dumps(row), flush=True, file=sys.__stdout__)


def build() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 1))


class Run:
    """The parts that all frameworks share. It reports each step, and injects the faults."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.net = args, build()
        self.inputs = torch.randn(SAMPLES, 4)
        self.data = [{"index": index} for index in range(SAMPLES)]
        self.loader = DataLoader(self.data, BATCH, shuffle=True, generator=torch.Generator().manual_seed(2))
        self.optimizer = torch.optim.AdamW(self.net.parameters(), lr=0.02)
        self.samples: list[int] = []

    def watch(self, manager: ftkit.Manager) -> None:
        def report(step: int) -> None:
            say(ok=True, step=step, n=manager.num_participants(), t=time.monotonic(), samples=self.samples)
            self.samples.clear()

        self.manager = manager
        manager.on_commit(report)
        manager.on_abort(self.samples.clear)
        manager.on_event(lambda event: say(event=event.kind, step=event.step))

    def loss(self, net: nn.Module, index: torch.Tensor) -> torch.Tensor:
        if torch.is_grad_enabled():
            self.disturb(self.manager.current_step() + 1)
            self.samples += index.tolist()
        elif self.args.slow_validation == self.manager.current_step():
            say(event="validating")
            time.sleep(2)
        inputs = self.inputs[index]
        return (net(inputs) - inputs.sum(1, keepdim=True).sin()).float().square().mean()

    def disturb(self, step: int) -> None:
        rank = self.manager._engine.step.rank
        if step == self.args.sigterm_in and not rank.leaving:
            os.kill(os.getpid(), signal.SIGTERM)
            while not rank.leaving:
                time.sleep(0.01)
        if step == self.args.hold_in:
            say(event="held")
            time.sleep(3600)


class Count:
    """A state that only the script knows."""

    steps = 0

    def state_dict(self) -> dict[str, int]:
        return {"steps": self.steps}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.steps = state["steps"]


def with_lightning(run: Run, args: argparse.Namespace) -> dict[str, Any]:
    import lightning
    from lightning.pytorch import callbacks, plugins

    from ftkit.lightning import FtkitStrategy

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = run.net

        def on_fit_start(self) -> None:
            run.watch(self.trainer.strategy.manager)

        def training_step(self, batch: Any) -> torch.Tensor:
            return run.loss(self.net, batch["index"])

        def validation_step(self, batch: Any) -> None:
            self.log("loss", run.loss(self.net, batch["index"]), batch_size=SAMPLES, sync_dist=True)

        def on_train_epoch_end(self) -> None:
            self.trainer.should_stop = self.current_epoch + 1 == args.stop_after

        def configure_optimizers(self) -> Any:
            run.optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
            each_step = {
                "scheduler": torch.optim.lr_scheduler.StepLR(run.optimizer, 3, 0.9),
                "interval": "step",
            }
            plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(run.optimizer, "min", 0.8, 1, threshold=0.9)
            return [run.optimizer], [each_step, *[{"scheduler": plateau, "monitor": "loss"}] * args.plateau]

    class Counting(Count, callbacks.Callback):
        def on_before_optimizer_step(self, *_: object) -> None:
            self.steps += 1

    scaler = torch.amp.GradScaler("cpu", **SCALING)
    count, patient = Counting(), callbacks.EarlyStopping("loss", min_delta=10, patience=100)
    trainer = lightning.Trainer(
        strategy=FtkitStrategy(shard=args.shard, checkpoint_dir=args.directory),
        accelerator="cpu",
        devices=1,
        plugins=[] if args.shard else [plugins.MixedPrecision("16-mixed", "cpu", scaler)],
        max_epochs=args.epochs,
        accumulate_grad_batches=2,
        callbacks=[count, patient, *[callbacks.ModelCheckpoint(args.own, save_last=True)] * bool(args.own)],
        enable_checkpointing=bool(args.own),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    model, everything = Model(), DataLoader(run.data, args.eval_batch or SAMPLES)
    trainer.fit(model, run.loader, everything, ckpt_path="last" if args.own else None)
    if args.directory:
        nn.init.zeros_(run.net[0].bias)
        trainer.fit_loop.max_epochs += 1
        trainer.fit(model, run.loader, everything)
    return {
        "count": count.steps,
        "scale": scaler.get_scale(),
        "more": [patient.wait_count, trainer.current_epoch],
    }


def with_fabric(run: Run, args: argparse.Namespace) -> dict[str, Any]:
    from lightning.fabric import Fabric, plugins

    from ftkit.lightning.fabric import FtkitStrategy

    precision = plugins.MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", **SCALING))
    strategy = FtkitStrategy(shard=args.shard)
    fabric = Fabric(
        strategy=strategy, accelerator="cpu", devices=1, plugins=[] if args.shard else [precision]
    )
    fabric.launch()
    run.watch(strategy.manager)
    schedule, count = torch.optim.lr_scheduler.StepLR(run.optimizer, 3, 0.9), Count()
    model, optimizer, schedule = fabric.setup(run.net, run.optimizer, scheduler=schedule)
    loader = fabric.setup_dataloaders(run.loader)
    strategy.manager.register_state({"count": count})
    state = {"model": model, "optimizer": optimizer, "schedule": schedule, "count": count}
    state["scaler"] = precision.scaler
    if args.own and (args.own / "last.ckpt").exists():
        fabric.load(args.own / "last.ckpt", state)
    for epoch in strategy.epochs(args.epochs):
        for number, batch in enumerate(loader):
            with fabric.no_backward_sync(model, enabled=number % 2 == 0):
                fabric.backward(run.loss(model, batch["index"]) / 2)
            if number % 2:
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
                count.steps += optimizer.committed
        fabric.barrier()
        if args.own:
            args.own.mkdir(exist_ok=True)
            fabric.save(args.own / "last.ckpt", state)
        if epoch + 1 == args.stop_after:
            break
    return {"count": count.steps, "scale": precision.scaler.get_scale()}


def with_accelerate(run: Run, args: argparse.Namespace) -> dict[str, Any]:
    from accelerate.utils import ProjectConfiguration

    from ftkit.accelerate import Accelerator

    project = ProjectConfiguration(args.own, automatic_checkpoint_naming=True)
    accelerator = Accelerator(gradient_accumulation_steps=2, cpu=True, project_config=project)
    manager = accelerator.manager
    run.watch(manager)
    accelerator.scaler = ftkit.GradScaler(manager, "cpu", **SCALING)  # Accelerate makes one only for a GPU
    schedule, count = torch.optim.lr_scheduler.StepLR(run.optimizer, 6, 0.9), Count()
    model, optimizer, loader, schedule = accelerator.prepare(run.net, run.optimizer, run.loader, schedule)
    accelerator.register_for_checkpointing(count)
    manager.on_commit(lambda: setattr(count, "steps", count.steps + 1))
    if args.own and args.own.exists():
        accelerator.load_state()
    for epoch in accelerator.epochs(args.epochs):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(run.loss(model, batch["index"]))
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
        accelerator.wait_for_everyone()
        if args.own:
            accelerator.save_state()
        if epoch + 1 == args.stop_after:
            break
    accelerator.end_training()
    return {"count": count.steps, "scale": accelerator.scaler.get_scale()}


def with_trainer(run: Run, args: argparse.Namespace) -> dict[str, Any]:
    from transformers import Trainer, TrainerCallback, TrainingArguments
    from transformers.trainer_callback import ExportableState

    from ftkit.transformers import FtkitCallback

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net = run.net

        def forward(self, index: torch.Tensor, return_loss: bool = True) -> dict[str, torch.Tensor]:
            return {"loss": run.loss(self.net, index)}

    class Counting(TrainerCallback, ExportableState):
        steps = epochs = 0

        def state(self) -> dict[str, Any]:
            return {"args": {}, "attributes": {"steps": self.steps, "epochs": self.epochs}}

        def on_train_begin(self, *_: object, **__: object) -> None:
            run.watch(callback.manager)

        def on_step_end(self, *_: object, **__: object) -> None:
            self.steps += 1

        def on_epoch_end(self, _: object, state: Any, control: Any, **__: object) -> None:
            self.epochs += 1
            control.should_training_stop |= state.epoch == args.stop_after

    callback = FtkitCallback()
    arguments = TrainingArguments(
        str(args.own or Path(args.until).parent / "output"),
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=args.eval_batch or 8,
        gradient_accumulation_steps=2,
        num_train_epochs=args.epochs,
        learning_rate=0.02,
        eval_strategy="epoch",
        save_strategy="epoch" if args.own else "no",
        restore_callback_states_from_checkpoint=True,
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = Trainer(
        Model(),
        arguments,
        train_dataset=run.data,
        eval_dataset=run.data[:8],
        callbacks=[callback, Counting()],
    )
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu", **SCALING)  # Accelerate makes one only for a GPU
    trainer.train(resume_from_checkpoint=bool(args.own))
    run.optimizer = trainer.optimizer
    evaluated = [row["step"] for row in trainer.state.log_history if "eval_loss" in row]
    counted, scale = trainer.pop_callback(Counting), trainer.accelerator.scaler.get_scale()
    return {"count": counted.steps, "epochs": counted.epochs, "scale": scale, "more": evaluated}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--until")
    parser.add_argument("--framework", choices=["lightning", "fabric", "accelerate", "trainer"])
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--stop-after", type=int, default=-1, help="stop early after this many epochs")
    parser.add_argument("--own", type=Path, help="the folder for the framework's own checkpoints")
    parser.add_argument("--directory", help="Lightning: pass this checkpoint_dir, and fit twice")
    parser.add_argument("--sigterm-in", type=int, default=-1, help="receive SIGTERM in this step")
    parser.add_argument("--hold-in", type=int, default=-1, help="wait in this step to be killed")
    parser.add_argument("--slow-validation", type=int, default=-1, help="validate slowly after this step")
    parser.add_argument("--eval-batch", type=int, help="the default is one batch for each validation")
    parser.add_argument("--plateau", type=int, default=1, help="Lightning: 0 omits ReduceLROnPlateau")
    parser.add_argument("--shard", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    sys.stdout = sys.stderr  # the test parses stdout
    run = Run(args)
    result = globals()[f"with_{args.framework}"](run, args)
    whole = [getattr(p, "full_tensor", lambda p=p: p)() for p in run.net.parameters()]
    weights = torch.cat([p.detach().flatten() for p in whole]).tolist()
    say(done=True, weights=weights, rate=run.optimizer.param_groups[0]["lr"], **result)


if __name__ == "__main__":
    main()
