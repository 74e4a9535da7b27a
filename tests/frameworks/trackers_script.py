"""Log each step to TensorBoard and wandb as docs/monitoring.md says, from a loop of the given kind.

The script prints a row for each step that it has logged. ftkit's own lines go to stderr, at INFO.
"""

import argparse
import json
import logging
import os
import sys
import time

import torch
import wandb
from torch.utils.data import DataLoader
from torch.utils.tensorboard import SummaryWriter

import ftkit

NAME = "first"
STEPS_PER_EPOCH = 4
_OUT = os.fdopen(os.dup(1), "w")


def report(step, num_replicas):
    print(json.dumps({"logged": step, "n": num_replicas}), file=_OUT, flush=True)
    time.sleep(0.05)


def parts():
    model = torch.nn.Linear(1, 1)
    loader = DataLoader(torch.linspace(0, 1, 2 * STEPS_PER_EPOCH).unsqueeze(1), shuffle=True)
    return model, torch.optim.SGD(model.parameters(), 0.01), loader


def plain(epochs):
    manager = ftkit.Manager()
    model, optimizer, loader = ftkit.prepare(manager, *parts())
    is_main = manager.writer
    board = manager.writer.only(SummaryWriter, f"runs/{NAME}")
    manager.writer.only(wandb.init, id=NAME, resume="allow")
    for _ in manager.epochs(epochs):
        for batch in loader:
            optimizer.zero_grad()
            loss = model(batch).square().mean()
            loss.backward()
            optimizer.step()
            step = manager.current_step()
            if is_main:
                board.add_scalar("loss", loss, step)
                board.flush()
                wandb.log({"loss": loss, "step": step})
                report(step, manager.num_participants())


def accelerate(epochs):
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, log_with=["tensorboard", "wandb"], project_dir="runs")
    model, optimizer, loader = accelerator.prepare(*parts())
    if accelerator.is_main_process:
        accelerator.init_trackers(NAME, init_kwargs={"wandb": {"id": NAME, "resume": "allow"}})
        assert wandb.run is accelerator.get_tracker("wandb", unwrap=True)
    for _ in accelerator.epochs(epochs):
        for batch in loader:
            loss = model(batch).square().mean()
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            step = accelerator.manager.current_step()
            if accelerator.is_main_process:
                accelerator.get_tracker("tensorboard", unwrap=True).add_text("note", "before log", step)
            accelerator.log({"loss": loss.item(), "step": step}, step=step)
            if accelerator.trackers:
                report(step, accelerator.num_processes)
    accelerator.end_training()


def lightning(epochs):
    import hydra
    import lightning as L
    from lightning.pytorch.loggers import TensorBoardLogger, WandbLogger

    from ftkit.lightning import FtkitStrategy

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.optimizer, self.loader = parts()

        def training_step(self, batch):
            loss = self.net(batch).square().mean()
            self.log("loss", loss)
            return loss

        def on_train_batch_start(self, *_):
            if self.trainer.is_global_zero:
                report(self.global_step, self.trainer.world_size)

        def configure_optimizers(self):
            return self.optimizer

    @hydra.main(version_base=None)
    def main(_):
        folder = hydra.core.hydra_config.HydraConfig.get().runtime.output_dir
        loggers = [TensorBoardLogger(folder, name="", version="", max_queue=0), WandbLogger(id=NAME)]
        quiet = {"enable_progress_bar": False, "enable_model_summary": False, "log_every_n_steps": 1}
        module = Module()
        trainer = L.Trainer(strategy=FtkitStrategy(), logger=loggers, max_epochs=epochs, **quiet)
        trainer.fit(module, module.loader)

    sys.argv[1:] = [f"hydra.run.dir=runs/{NAME}"]
    main()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    for name in ("--until", "kind", "folder", "epochs"):
        parser.add_argument(name)
    arguments = parser.parse_args()
    os.chdir(arguments.folder)
    os.dup2(2, 1)  # Hydra logs to standard output.
    sys.stdout.reconfigure(line_buffering=True)
    logging.basicConfig(level=logging.INFO, format="[%(name)s][%(levelname)s] - %(message)s")
    globals()[arguments.kind](int(arguments.epochs))
    wandb.finish()
    print(json.dumps({"done": True}), file=_OUT, flush=True)
