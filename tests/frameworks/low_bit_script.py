"""Train a quantized model with a low-bit optimizer. trainer-1 dies in step 3, and all replicas in step 6.

The last arguments are the loop and the kind of model. All replicas read the same input, so the job must equal
one process with plain torch.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.distributed.device_mesh import init_device_mesh

import ftkit
from ftkit.checkpoint.store import CheckpointStore

sys.path.append(str(Path(__file__).parents[2]))
from tests.support.low_bit import INPUT, build, train, uncompiled

STEPS = 8
loop, kind = sys.argv[-2:]
saved, replica = os.environ["FTKIT_CHECKPOINT_DIR"], os.environ["FTKIT_REPLICA_ID"]
torch.compile = uncompiled
life = Path(saved).with_name("life").read_text()
model, optimizer = build(kind, 0 if (replica, life) == ("trainer-0", "first") else 1)
loader = torch.utils.data.DataLoader([INPUT] * 2 * STEPS)


def loss_of(model, manager):
    step = manager.current_step()
    if (step, replica, life) == (3, "trainer-1", "first") or (step == 6 and life != "last"):
        while step == 6 and all(one.step != 5 for one in CheckpointStore(saved).checkpoints()):
            time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGKILL)
    return model(INPUT).square().mean()


def with_own_functions():
    def load(state):
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    def save():
        return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}

    with ftkit.Manager(load_state_dict=load, state_dict=save) as manager:
        run(manager, ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer))


def with_fsdp():
    torch.distributed.init_process_group("gloo")
    with ftkit.Manager() as manager:
        ftkit.fully_shard(manager, model[1], mesh=init_device_mesh("cpu", (2,)))
        sharded = type(optimizer)(model[1].parameters(), lr=0.01)
        manager.register_state({"model": model, "optimizer": sharded})
        run(manager, model, ftkit.Optimizer(manager, sharded))
        assert "OptimState" in type(sharded.state[model[1].weight]["exp_avg"].to_local()).__name__


def run(manager, model, optimizer):
    for _ in manager.steps(STEPS):
        optimizer.zero_grad()
        loss_of(model, manager).backward()
        optimizer.step()


def with_accelerate():
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    wrapped, stepper, batches = accelerator.prepare(model, optimizer, loader)
    for _ in accelerator.epochs(1):
        for _ in batches:
            accelerator.backward(loss_of(wrapped, accelerator.manager))
            stepper.step()
            stepper.zero_grad()
    accelerator.end_training()


def with_lightning():
    from lightning.pytorch import LightningModule, Trainer

    from ftkit.lightning import FtkitStrategy

    class Module(LightningModule):
        def training_step(self, *_):
            return loss_of(self.model, self.trainer.strategy.manager)

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.model = model
    Trainer(strategy=FtkitStrategy(), accelerator="cpu", max_epochs=1, barebones=True).fit(module, loader)


globals()[f"with_{loop}"]()
error = train(model, None, ()) - train(*build(kind, 0), range(STEPS))
print(json.dumps({"done": True, "error": error.abs().max().item()}))
