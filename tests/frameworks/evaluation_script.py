"""A short job that evaluates after each of two epochs, beside the same evaluation in plain torch.

A line on stdout reports each evaluated batch, so that counting leaves no trace in the script's objects.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import ftkit

SAMPLES, BATCH = 37, 4
X = torch.randn(24 + SAMPLES, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, :3] + X[:, 3:]).argmax(1)
TRAINING = [{"x": x, "labels": y} for x, y in zip(X[:24], Y[:24], strict=True)]
HELD_OUT = [{"x": x, "labels": y, "number": n} for n, (x, y) in enumerate(zip(X[24:], Y[24:], strict=True))]

parser = argparse.ArgumentParser()
parser.add_argument("--until")
parser.add_argument("--interface")
parser.add_argument("--folder")
parser.add_argument("--dies", action="store_true", help="in the first evaluation, or in the test afterwards")
parser.add_argument("--by-hand", action="store_true", help="the model collects its outputs")
parser.add_argument("--afterwards", type=int, help="this many processes also evaluate after the training")
parser.add_argument(
    "--by-rank", action="store_true", help="a sampler divides the evaluation within a replica"
)
parser.add_argument("--draws", action="store_true", help="one late batch draws a random number")
parser.add_argument("--in-state", action="store_true", help="a dict in the state counts the samples")
args = parser.parse_args()
tally = {"samples": 0}
calls = []
"""The names of the calls that the script has begun after its training."""


def say(**row):
    print(json.dumps(row), flush=True, file=sys.__stdout__)


def after_training(net, *, is_writer, **methods):
    """Run each method on all replicas. The writer first runs one alone, while its peers wait for it."""
    with torch.no_grad():
        logits = net.layer(X[24:])
    loss = nn.functional.cross_entropy(logits, Y[24:])
    metrics = [float(loss), float((logits.argmax(1) == Y[24:]).float().mean())]

    def run(name, method):
        calls.append(name)
        say(call=name, result=method(), expected=logits.argmax(1).tolist() if "predict" in name else metrics)

    if is_writer:
        run("predict alone", methods["predict"])
    Path(args.folder, f"ready-{os.getpid()}").touch()
    while len([*Path(args.folder).glob("ready-*")]) < args.afterwards:
        time.sleep(0.01)
    for name, method in methods.items():
        run(name, method)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(6, 3)
        self.collected = []

    def forward(self, x, labels, number=None):
        logits = self.layer(x)
        if number is not None:
            if args.dies and (calls[-1:] == ["test"] if args.afterwards else number[0] > 16):
                os.kill(os.getpid(), signal.SIGKILL)
            if calls:
                time.sleep(0.1)  # The peers' results need time to arrive.
            say(evaluated=number.tolist(), during=calls[-1] if calls else None)
            if args.draws and 20 in number:
                torch.rand(())
            tally["samples"] += len(number)
            if args.by_hand:
                self.collected += number.tolist()
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}

    def report(self, loss, accuracy):
        """Print the metrics that the framework has found, and those of plain torch."""
        with torch.no_grad():
            logits = self.layer(X[24:])
        true = nn.functional.cross_entropy(logits, Y[24:]), (logits.argmax(1) == Y[24:]).float().mean()
        say(found=[float(loss), float(accuracy)], true=[*map(float, true)], collected=self.collected)
        self.collected = []


def with_trainer(net):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from ftkit.transformers import FtkitCallback

    class Report(TrainerCallback):
        def on_evaluate(self, args, state, control, metrics, **_):
            if calls:
                return
            net.report(metrics["eval_loss"], metrics["eval_accuracy"])
            if state.is_world_process_zero and "WORLD_SIZE" not in os.environ:  # No peer waits for this one.
                assert len(trainer.predict(TRAINING).predictions) == len(TRAINING)

    sizes = {"per_device_train_batch_size": 2, "per_device_eval_batch_size": BATCH, "num_train_epochs": 2}
    quiet = {"report_to": "none", "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
    trainer = Trainer(
        net,
        TrainingArguments(args.folder, eval_strategy="epoch", learning_rate=0.1, **sizes, **quiet),
        train_dataset=TRAINING,
        eval_dataset=HELD_OUT,
        preprocess_logits_for_metrics=lambda logits, _: logits.argmax(1),
        compute_metrics=lambda found: {"accuracy": (found.predictions == found.label_ids).mean()},
        callbacks=[FtkitCallback(), Report()],
    )
    trainer.train()
    if args.afterwards:
        after_training(
            net,
            is_writer=trainer.is_world_process_zero() and "WORLD_SIZE" not in os.environ,
            validate=lambda: [*map(trainer.evaluate().get, ("eval_loss", "eval_accuracy"))],
            test=lambda: [*map(trainer.predict(HELD_OUT).metrics.get, ("test_loss", "test_accuracy"))],
            predict=lambda: trainer.predict(HELD_OUT).predictions.tolist(),
        )


def with_lightning(net):
    import lightning
    from torchmetrics import MetricCollection
    from torchmetrics.classification import MulticlassAccuracy, MulticlassRecall

    from ftkit.lightning import FtkitStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net
            self.accuracy = MulticlassAccuracy(3, average="micro")
            # These two equal the accuracy, and share their totals.
            self.scores = MetricCollection({name: MulticlassRecall(3, average="micro") for name in "ab"})

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def validation_step(self, batch):
            found = self.net(**batch)
            self.log("loss", found["loss"], sync_dist=True)
            self.log("samples", float(len(batch["x"])), reduce_fx=torch.sum)
            self.log("mean_of_batches", self.accuracy(found["logits"], batch["labels"]))
            self.log("accuracy", self.accuracy)
            self.scores.update(found["logits"], batch["labels"])
            self.log_dict(self.scores)

        test_step = validation_step

        def predict_step(self, batch):
            return {"classes": self.net(**batch)["logits"].argmax(1)}

        def on_train_epoch_end(self):
            found = self.trainer.callback_metrics
            assert found["samples"] == SAMPLES
            assert all(abs(found[name] - found["accuracy"]) < 1e-6 for name in ("a", "b", "mean_of_batches"))
            net.report(found["loss"], found["accuracy"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    quiet = {"logger": False, "enable_checkpointing": False, "enable_model_summary": False}
    trainer = lightning.Trainer(
        accelerator="cpu", strategy=FtkitStrategy(), max_epochs=2, num_sanity_val_steps=0, **quiet
    )
    module = Module()
    held_out = DataLoader(HELD_OUT, BATCH, num_workers=int(not args.dies))
    trainer.fit(module, DataLoader(TRAINING, 2), held_out)

    def metrics(method):
        return [*map(method(module, held_out)[0].get, ("loss", "accuracy"))]

    if args.afterwards:
        after_training(
            net,
            is_writer=trainer.is_global_zero,
            validate=partial(metrics, trainer.validate),
            test=partial(metrics, trainer.test),
            predict=lambda: torch.cat([one["classes"] for one in trainer.predict(module, held_out)]).tolist(),
        )


def own_loop(net, manager, epochs, model, optimizer, training, held_out, backward=torch.Tensor.backward):
    for _ in epochs:
        model.train()
        for item in training:
            optimizer.zero_grad()
            for batch in ftkit.parts(item):
                backward(model(**batch)["loss"])
            optimizer.step()
        model.eval()
        losses, correct, unused = (ftkit.PlannedSum(manager) for _ in range(3))
        with torch.no_grad():
            for batch in ftkit.parts(held_out):
                found = model(**batch)
                losses.add(found["loss"].item() * len(batch["x"]))
                correct.add((found["logits"].argmax(1) == batch["labels"]).sum())
        assert unused.total() == 0
        net.report(losses.total() / SAMPLES, correct.total() / SAMPLES)


def objects(net):
    return net, torch.optim.SGD(net.parameters(), 0.1), DataLoader(TRAINING, 2), DataLoader(HELD_OUT, BATCH)


def with_loop(net):
    *trained, held_out = objects(net)
    with ftkit.Manager(state={"tally": tally} if args.in_state else None) as manager:
        own_loop(net, manager, manager.epochs(2), *ftkit.prepare(manager, *trained), held_out)


def with_fsdp2(net):
    torch.distributed.init_process_group("gloo")
    by_rank = DistributedSampler(HELD_OUT, shuffle=False) if args.by_rank else None
    training = DataLoader(TRAINING, 2, sampler=DistributedSampler(TRAINING))
    with ftkit.Manager() as manager:
        mesh = torch.distributed.init_device_mesh("cpu", (torch.distributed.get_world_size(),))
        ftkit.fully_shard(manager, net, units=[net.layer], mesh=mesh)
        trained = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 0.1), training)
        own_loop(net, manager, manager.epochs(2), *trained, DataLoader(HELD_OUT, BATCH, sampler=by_rank))


def with_accelerate(net):
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    prepared = accelerator.prepare(*objects(net))
    own_loop(net, accelerator.manager, accelerator.epochs(2), *prepared, accelerator.backward)


def with_fabric(net):
    import lightning

    from ftkit.lightning.fabric import FtkitStrategy

    fabric = lightning.Fabric(accelerator="cpu", strategy=FtkitStrategy())
    fabric.launch()
    _, optimizer, *loaders = objects(net)
    prepared = *fabric.setup(net, optimizer), *fabric.setup_dataloaders(*loaders)
    own_loop(net, fabric.strategy.manager, fabric.strategy.epochs(2), *prepared, fabric.backward)


sys.stdout = sys.stderr
globals()[f"with_{args.interface}"](Net())
say(done=True, tally=tally["samples"])
