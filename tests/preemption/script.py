"""An endless training for each front end, which waits for a preemption at a given moment.

Each epoch ends with one update of an average and a validation. Each committed step reports its samples, and
by how much the number of those updates differs from the epoch. A filler at an epoch's end reports no samples.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.utils.data import DataLoader

import ftkit
from ftkit.checkpoint.store import CheckpointStore
from ftkit.manager import passes_of

SAMPLES, BATCH, EPOCHS = 48, 4, 10**4
DATA = [{"index": index} for index in range(SAMPLES)]


def say(**row: object) -> None:
    print(json.dumps(row), flush=True, file=sys.__stdout__)


def build() -> nn.Module:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 2))


class Run:
    """The parts that all front ends share. As an object in the state, it holds the average."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args, self.net, self.average = args, build(), build()
        self.average.register_buffer("count", torch.tensor(0))
        self.inputs, self.samples, self.epoch = torch.randn(SAMPLES, 4), [], 0
        self.workers = {"num_workers": 1, "multiprocessing_context": args.workers} if args.workers else {}
        self.workers |= {"persistent_workers": args.workers not in ("", "fork")}  # The others start slowly.
        self.loaders = DataLoader(DATA, BATCH, **self.workers), DataLoader(DATA, 2, **self.workers)
        self.has_waited = False

    def reach(self, moment: str) -> None:
        """At the chosen moment, wait until the test has sent its signals."""
        if moment == self.args.moment and not self.has_waited:
            self.has_waited = True
            say(event="moment")
            while not self.args.until.exists():
                time.sleep(0.01)

    def state_dict(self) -> dict[str, Any]:
        return self.average.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.reach("heal")
        self.average.load_state_dict(state)

    def watch(self, manager: ftkit.Manager) -> None:
        def report(step: int) -> None:
            row = {"samples": self.samples, "surplus": int(self.average.count) - self.epoch}
            say(ok=True, step=step, n=manager.num_participants(), t=time.monotonic(), **row)

        def write_late(*args: Any, **kwargs: Any) -> Any:
            self.reach("save")
            return write(*args, **kwargs)

        self.manager = manager
        write, CheckpointStore.write = CheckpointStore.write, write_late
        manager.register_state({"run": self})
        manager.on_commit(report)
        manager.on_event(lambda event: say(event=event.kind, step=event.step))
        self.reach("setup")

    def begin_validation(self) -> None:
        self.average.count += 1
        with torch.no_grad():
            self.average[0].weight.mul_(0.9)

    def loss(self, net: nn.Module, index: torch.Tensor, epoch: int) -> torch.Tensor:
        if torch.is_grad_enabled():
            self.samples = [] if passes_of(self.manager).stands_in else index.tolist()
            self.epoch = epoch
            time.sleep(0.1)
        is_first = not torch.is_grad_enabled() and index[0] < BATCH  # One replica may evaluate that alone.
        if self.manager.current_step() >= self.args.step and not is_first:
            self.reach("step" if torch.is_grad_enabled() else "validation")
        if self.has_waited and self.args.moment == "validation" and not torch.is_grad_enabled():
            time.sleep(0.4)
        return (net(self.inputs[index]) - 1).square().mean()

    def loop(self, epochs: Any, model: nn.Module, optimizer: Any, loader: Any, backward: Any) -> None:
        for epoch in epochs(EPOCHS):
            for batch in loader:
                optimizer.zero_grad()
                backward(self.loss(model, batch["index"], epoch))
                optimizer.step()
            self.begin_validation()
            with torch.no_grad():
                for batch in self.loaders[1]:
                    self.loss(model, batch["index"], epoch)


def with_plain(run: Run) -> None:
    if run.args.shard:
        torch.distributed.init_process_group("gloo")
    with ftkit.Manager() as manager:
        if run.args.shard:
            for model in (run.net, run.average):
                torch.distributed.fsdp.fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
            ftkit.replicate(manager, run.net)
        run.watch(manager)
        parts = ftkit.prepare(manager, run.net, torch.optim.AdamW(run.net.parameters()), run.loaders[0])
        run.loop(manager.epochs, *parts, torch.Tensor.backward)


def with_fabric(run: Run) -> None:
    from lightning.fabric import Fabric

    from ftkit.lightning.fabric import FtkitStrategy

    strategy = FtkitStrategy(shard=run.args.shard)
    fabric = Fabric(strategy=strategy, accelerator="cpu", devices=1)
    fabric.launch()
    run.watch(strategy.manager)
    parts = fabric.setup(run.net, torch.optim.AdamW(run.net.parameters()))
    run.loop(strategy.epochs, *parts, fabric.setup_dataloaders(run.loaders[0]), fabric.backward)


def with_accelerate(run: Run) -> None:
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    run.watch(accelerator.manager)
    parts = accelerator.prepare(run.net, torch.optim.AdamW(run.net.parameters()), run.loaders[0])
    run.loop(accelerator.epochs, *parts, accelerator.backward)


def with_lightning(run: Run) -> None:
    import lightning

    from ftkit.lightning import FtkitStrategy

    class Model(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = run.net

        def on_validation_start(self) -> None:
            if self.trainer.sanity_checking:  # Lightning has installed its signal handlers by now.
                run.watch(self.trainer.strategy.manager)

        def training_step(self, batch: Any) -> torch.Tensor:
            return run.loss(self.net, batch["index"], self.current_epoch)

        def validation_step(self, batch: Any, number: int) -> None:
            if not (number or self.trainer.sanity_checking):
                run.begin_validation()
            self.training_step(batch)

        def configure_optimizers(self) -> Any:
            return torch.optim.AdamW(self.parameters())

    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    strategy = FtkitStrategy(shard=run.args.shard)
    trainer = lightning.Trainer(strategy=strategy, accelerator="cpu", devices=1, max_epochs=EPOCHS, **options)
    trainer.fit(Model(), *run.loaders)


def with_trainer(run: Run) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from ftkit.transformers import FtkitCallback

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.net = run.net

        def forward(self, index: torch.Tensor, return_loss: bool = True) -> dict[str, torch.Tensor]:
            if not self.training and index[0] == 2 * run.manager.settings.group_rank:
                run.begin_validation()
            return {"loss": run.loss(self.net, index, int(trainer.state.epoch))}

    class Watching(TrainerCallback):
        def on_train_begin(self, *_: object, **__: object) -> None:
            run.watch(callback.manager)

    callback = FtkitCallback()
    torch.multiprocessing.set_start_method(run.args.workers or "fork", force=True)
    arguments = TrainingArguments(
        str(run.args.until.parent / "output"),
        per_device_train_batch_size=BATCH,
        per_device_eval_batch_size=2,
        dataloader_num_workers=int(bool(run.args.workers)),
        dataloader_persistent_workers=run.workers["persistent_workers"],
        num_train_epochs=EPOCHS,
        eval_strategy="epoch",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    callbacks = [Watching(), callback]
    trainer = Trainer(Model(), arguments, train_dataset=DATA, eval_dataset=DATA, callbacks=callbacks)
    trainer.train()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", type=Path, help="the file that exists once the signals were sent")
    parser.add_argument("--front-end", default="plain")
    parser.add_argument("--workers", default="", help="the start method of the loaders' workers")
    parser.add_argument("--shard", action="store_true")
    parser.add_argument("--moment")
    parser.add_argument("--step", type=int, default=1, help="the moment follows this many steps")
    chosen = parser.parse_args()
    sys.stdout = sys.stderr  # The test parses stdout.
    globals()[f"with_{chosen.front_end}"](Run(chosen))
