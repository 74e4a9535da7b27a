"""One training on a stream in lanes for each framework; test_lanes_live runs it.

Each sample has a weight of its own, and the optimizer adds 1 to the weights with a gradient. The final
weights therefore count how often each sample was trained.
"""

import argparse
import json
import os
import signal
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import torch
from torch import nn
from torch.utils.data import DataLoader

import ftkit

sys.path.append(str(Path(__file__).parents[2]))
from scripts.lanes import stream_of

SIZES, EPOCHS = [21, 8, 30, 13, 17, 25, 6], 2
WATCH = SimpleNamespace(pause_at=-1, resumed_with=None)
"""What only this process knows. The adapters would restore it if it were an attribute of the model."""


class Model(nn.Module):
    def __init__(self, die_at, pause_at=-1):
        super().__init__()
        self.uses, self.die_at = nn.Parameter(torch.zeros(sum(SIZES))), die_at
        WATCH.pause_at = pause_at

    def forward(self, cls):
        self.die_at -= 1
        if self.die_at == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        WATCH.pause_at -= 1
        if WATCH.pause_at == 0:
            print(json.dumps({"paused": True}), file=sys.__stdout__, flush=True)
            threading.Event().wait()
        if WATCH.resumed_with is None:
            WATCH.resumed_with = self.uses.sum().item()
        return {"loss": self.uses[cls].sum()}


class Count(torch.optim.SGD):
    def step(self, closure=None):
        loss = closure and closure()
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.data += parameter.grad.sign()
        return loss


def loop(epochs, backward, model, optimizer, loader):
    for _ in epochs(EPOCHS):
        for batch in loader:
            optimizer.zero_grad()
            backward(model(batch["cls"])["loss"])
            optimizer.step()


def with_plain(model, loader, args):
    if args.ranks > 1:
        torch.distributed.init_process_group("gloo")
    with ftkit.Manager() as manager:
        if args.shard:
            ftkit.fully_shard(manager, model)
        parts = ftkit.prepare(manager, model, Count(model.parameters()), loader, tensor_parallel=args.twins)
        loop(manager.epochs, torch.Tensor.backward, *parts)


def with_accelerate(model, loader, args):
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator()
    loop(
        accelerator.epochs,
        accelerator.backward,
        *accelerator.prepare(model, Count(model.parameters()), loader),
    )


def with_fabric(model, loader, args):
    import lightning

    from ftkit.lightning.fabric import FtkitStrategy

    fabric = lightning.Fabric(strategy=FtkitStrategy(), devices=args.ranks)
    fabric.launch()
    parts = fabric.setup(model, Count(model.parameters()))
    loop(fabric.strategy.epochs, fabric.backward, *parts, fabric.setup_dataloaders(loader))


def with_lightning(model, loader, args):
    import lightning

    from ftkit.lightning import FtkitStrategy

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(batch["cls"])

        def train_dataloader(self):
            return DataLoader(loader.dataset, loader.batch_size, num_workers=loader.num_workers)

        def configure_optimizers(self):
            return Count(self.parameters())

    module = Module()
    module.model = model
    options = {"max_epochs": EPOCHS, "reload_dataloaders_every_n_epochs": 1, "default_root_dir": args.folder}
    options["accumulate_grad_batches"] = args.accumulate
    lightning.Trainer(strategy=FtkitStrategy(), devices=args.ranks, **options).fit(module)


def with_transformers(model, loader, args):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from ftkit.transformers import FtkitCallback

    class Stop(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= bool(model.uses.sum() >= EPOCHS * sum(SIZES))

    arguments = TrainingArguments(
        str(args.folder),
        per_device_train_batch_size=loader.batch_size,
        dataloader_num_workers=loader.num_workers,
        gradient_accumulation_steps=args.accumulate,
        max_steps=500,
        report_to="none",
        use_cpu=True,
    )
    options = {"optimizer_cls_and_kwargs": (Count, {}), "callbacks": [FtkitCallback(), Stop()]}
    Trainer(model, arguments, train_dataset=loader.dataset, **options).train()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("framework")
    parser.add_argument("--until")
    parser.add_argument("--folder", type=Path)
    parser.add_argument("--die-at", type=int, default=-1)
    parser.add_argument("--pause-at", type=int, default=-1)
    parser.add_argument("--accumulate", type=int, default=1)
    parser.add_argument("--lanes", type=int)
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--twins", type=int, default=1)
    parser.add_argument("--shard", action="store_true")
    args = parser.parse_args()
    args.ranks = int(os.environ.get("WORLD_SIZE", 1))
    if args.ranks > 1:
        os.environ |= {"LOCAL_RANK": os.environ["RANK"], "LOCAL_WORLD_SIZE": "2"}
    sys.stdout = sys.stderr  # the test parses stdout
    model = Model(args.die_at, args.pause_at)
    lanes = ftkit.Lanes(stream_of(sorted(map(str, args.folder.glob("part-*")))), args.lanes)
    globals()[f"with_{args.framework}"](model, DataLoader(lanes, 3, num_workers=args.workers), args)
    uses = model.uses.full_tensor() if args.shard else model.uses
    found = {"done": True, "uses": uses.tolist(), "resumed_with": WATCH.resumed_with}
    print(json.dumps(found), file=sys.__stdout__, flush=True)


if __name__ == "__main__":
    main()
