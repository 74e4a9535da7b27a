"""Train with torchao's stochastic rounding and without a seed. trainer-1 dies once, in step 3.

The last argument is the loop. Each replica reports its final weights.
"""

import json
import os
import signal
import sys
from contextlib import redirect_stdout
from pathlib import Path

import torch
from torchao.optim import AdamW8bit

import ftkit


def uncompiled(function=None, **_):
    return function or uncompiled


torch.compile = uncompiled

STEPS = 8
folder = Path(sys.argv[sys.argv.index("--until") + 1]).parent


class Net(torch.nn.Linear):
    def forward(self, x):
        has_died = folder / "has died"
        if os.environ["FTKIT_REPLICA_ID"] == "trainer-1" and step() == 3 and not has_died.exists():
            has_died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return {"loss": super().forward(x.bfloat16()).float().square().mean()}


def step():
    return int(optimizer.state[net.weight].get("step", 0)) if net.weight in optimizer.state else 0


net = Net(16, 16, dtype=torch.bfloat16)
optimizer = AdamW8bit(net.parameters(), 1e-3, bf16_stochastic_round=True)
rows = [{"x": torch.full((16,), number / 10)} for number in range(2 * STEPS)]
loader = torch.utils.data.DataLoader(rows)


def run(model, stepper, batches, epochs):
    for _ in epochs(1):
        for batch in batches:
            model(**batch)["loss"].backward()
            stepper.step()
            stepper.zero_grad()


def with_prepare():
    with ftkit.Manager() as manager:
        run(*ftkit.prepare(manager, net, optimizer, loader), manager.epochs)


def with_accelerate():
    from ftkit.accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    run(*accelerator.prepare(net, optimizer, loader), accelerator.epochs)
    accelerator.end_training()


def with_lightning():
    from lightning.pytorch import LightningModule, Trainer

    from ftkit.lightning import FtkitStrategy

    class Module(LightningModule):
        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.net = net
    Trainer(strategy=FtkitStrategy(), accelerator="cpu", max_epochs=1, barebones=True).fit(module, loader)


def with_trainer():
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    options = {"per_device_train_batch_size": 1, "max_steps": STEPS, "save_strategy": "no", "report_to": []}
    arguments = TrainingArguments(str(folder / "output"), use_cpu=True, disable_tqdm=True, **options)
    Trainer(
        net, arguments, train_dataset=rows, optimizers=(optimizer, None), callbacks=[FtkitCallback()]
    ).train()


with redirect_stdout(sys.stderr):  # The Trainer prints dicts that are no JSON.
    globals()[f"with_{sys.argv[-1]}"]()
print(json.dumps({"done": True, "steps": step(), "weights": net.weight.tolist()}))
