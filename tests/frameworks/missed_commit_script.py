"""Train with a tail whose collectives steer the learning rate, while `trainer-0` misses one commit.

Each replica contributes its own number to the tail's average, so the result shows who has taken part.
"""

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader

import ftkit
from ftkit.errors import GroupError
from ftkit.runtime.step.training_step import TrainingStep

parser = argparse.ArgumentParser()
parser.add_argument("front")
parser.add_argument("--until", type=Path)
parser.add_argument("--miss", type=int, nargs="+", help="the steps whose commits are missed")
parser.add_argument("--before", type=float, default=0, help="the first tail's seconds before its average")
parser.add_argument("--after", type=float, default=0, help="the first tail's seconds after its average")
parser.add_argument("--die", action="store_true", help="the peers die after the first tail's average")
parser.add_argument("--stop", action="store_true", help="stop early, instead of at the limit of epochs")
args = parser.parse_args()

EPOCHS, STEPS = 3, 2
NUMBER, RANKS = int(os.environ["FTKIT_REPLICA_ID"][-1]), int(os.environ.get("WORLD_SIZE", "1"))
output, sys.stdout = sys.stdout, sys.stderr
torch.manual_seed(0)
data = torch.randn(STEPS * RANKS * int(os.environ["FTKIT_EXPECTED_REPLICAS"]), 4)
net = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
cast = TrainingStep._cast


def say(**row):
    print(json.dumps(row), file=output, flush=True)


def cast_and_miss(step, ballot):
    result, number = cast(step, ballot), step.current_step + 1
    say(event="vote", step=number, replicas=step.num_replicas())
    if number not in args.miss:
        return result
    args.miss.remove(number)
    (args.until.parent / f"voted-{number}-{os.getpid()}").touch()
    if NUMBER or int(os.environ.get("RANK", "0")) < RANKS - 1:
        return result
    while len(list(args.until.parent.glob(f"voted-{number}-*"))) < len(data) // STEPS:
        time.sleep(0.01)  # An earlier abort could make a peer miss the commit too.
    step.quorums.fail(GroupError("a planned fault"))
    step.quorums.abort_collectives()
    return None, ballot.across


def tail(manager, epoch):
    is_slow = epoch == 0 and NUMBER > 0
    time.sleep(is_slow * (args.before + NUMBER / 4))
    mean = manager.average_metrics({"number": NUMBER}, by_all_ranks=True)["number"]
    if is_slow and args.die:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(is_slow * args.after)
    say(event="tail", epoch=epoch, mean=mean, first=manager.broadcast(NUMBER))
    optimizer.param_groups[0]["lr"] /= 2 + mean


def own_loop(*, logs=False):
    with ftkit.Manager() as manager:
        model, stepper, loader = ftkit.prepare(manager, net, optimizer, DataLoader(data))
        for epoch in manager.epochs(EPOCHS):
            for rows in loader:
                stepper.zero_grad()
                model(rows).square().mean().backward()
                stepper.step()
                if logs and stepper.committed:
                    manager.average_metrics({"loss": 1.0})
            tail(manager, epoch)


def logging_loop():
    own_loop(logs=True)


def lightning():
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.plugins import TorchCheckpointIO

    from ftkit.lightning import FtkitStrategy

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def configure_optimizers(self):
            return optimizer

        def training_step(self, rows):
            return net(rows).square().mean()

        def on_train_epoch_end(self):
            tail(self.trainer.strategy.manager, self.current_epoch)
            self.trainer.should_stop = args.stop and self.current_epoch == EPOCHS - 1

    class Saver(TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, *more, **options):
            say(event="save", step=checkpoint["global_step"])
            super().save_checkpoint(checkpoint, *more, **options)

    Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy=FtkitStrategy(),
        max_epochs=EPOCHS + args.stop,
        callbacks=[ModelCheckpoint(args.until.parent / "output")],
        plugins=[Saver()],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    ).fit(Module(), DataLoader(data))


def hugging_face():
    import transformers

    from ftkit.transformers import FtkitCallback

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            return model(inputs["rows"]).square().mean()

        def _save(self, *more, **options):
            say(event="save", step=self.state.global_step)
            super()._save(*more, **options)

    class Tail(transformers.TrainerCallback):
        def on_epoch_end(self, _, state, control, **__):
            tail(callback.manager, state.global_step // STEPS - 1)
            control.should_training_stop |= args.stop and state.global_step == EPOCHS * STEPS

    callback = FtkitCallback()
    arguments = transformers.TrainingArguments(
        str(args.until.parent / "output"),
        use_cpu=True,
        num_train_epochs=EPOCHS + args.stop,
        per_device_train_batch_size=1,
        save_strategy="epoch",
        disable_tqdm=True,
        report_to=[],
    )
    Trainer(
        net,
        arguments,
        data_collator=lambda rows: {"rows": torch.stack(rows)},
        train_dataset=data,
        optimizers=(optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0)),
        callbacks=[callback, Tail()],
    ).train()


TrainingStep._cast = cast_and_miss
globals()[args.front]()
say(done=True, weights=net.weight.tolist(), rate=optimizer.param_groups[0]["lr"])
