"""Train with a fault: `sick_script.py FAULT lm ARGUMENTS...`, or `sick_script.py FAULT lightning|trainer`.

With `nan` or `huge`, rank 0 of trainer-1 is sick from its sixth pass. With `poison`, one sample is bad.
"""

import itertools
import math
import os
import sys
from pathlib import Path

import torch

import ftkit

FAULT, KIND, *ARGUMENTS = sys.argv[1:]
PASSES = itertools.count()
DATA = [{"x": torch.tensor([1 + i / 100])} for i in range(60)]
POISON = 7


def spoil(loss):
    is_sick = (os.environ["FTKIT_REPLICA_ID"], os.environ["RANK"]) == ("trainer-1", "0") and next(PASSES) >= 5
    return loss * {"nan": math.nan, "huge": 1e6}.get(FAULT, 1.0) if is_sick else loss


def lm():
    sys.path.insert(0, str(Path(__file__).parents[2] / "examples"))
    import train_lm

    forward, loaders = train_lm.LanguageModel.forward, []

    class Loader(ftkit.DataLoader):
        def __iter__(self):
            loaders.append(self)
            return super().__iter__()

    def spoiled(self, batch):
        is_poisoned = FAULT == "poison" and POISON in loaders[0].indices
        return spoil(forward(self, batch)) * (math.nan if is_poisoned else 1.0)

    ftkit.DataLoader, train_lm.LanguageModel.forward = Loader, spoiled
    train_lm.main(ARGUMENTS)


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": spoil((super().forward(x) - 5).square().mean())}


def lightning(net):
    from lightning import LightningModule, Trainer
    from lightning.pytorch.plugins import MixedPrecision

    from ftkit.lightning import FtkitStrategy

    class Module(LightningModule):
        def training_step(self, batch):
            return self.net(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    module = Module()
    module.net = net
    half = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=2.0**14))
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    fitter = Trainer(strategy=FtkitStrategy(), accelerator="cpu", max_epochs=1, plugins=[half], **quiet)
    fitter.fit(module, torch.utils.data.DataLoader(DATA, 2))


def trainer(net):
    from transformers import Trainer, TrainingArguments

    from ftkit.transformers import FtkitCallback

    quiet = {"report_to": "none", "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
    arguments = TrainingArguments("out", per_device_train_batch_size=2, max_steps=12, **quiet)
    Trainer(net, arguments, train_dataset=DATA, callbacks=[FtkitCallback()]).train()


if KIND == "lm":
    lm()
else:
    model = Net(1, 1)
    {"lightning": lightning, "trainer": trainer}[KIND](model)
    print("finite:", bool(model.weight.isfinite().all()))
