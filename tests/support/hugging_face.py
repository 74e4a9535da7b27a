"""A Hugging Face Trainer in a single process."""

from __future__ import annotations

import torch
from torch import nn

SAMPLES = [{"x": torch.tensor([i / 16])} for i in range(16)]


class Model(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(1, 1)
        self.num_forwards = 0

    def forward(self, x):
        self.num_forwards += 1
        return {"loss": super().forward(x).square().mean()}


def make_trainer(folder, *, plain=False, callbacks=(), **options):
    from transformers import Trainer, TrainingArguments  # takes seconds

    from ftkit.transformers import FtkitCallback

    usual = {"per_device_train_batch_size": 2, "max_steps": 4, "save_steps": 2, "learning_rate": 0.1}
    quiet = {"report_to": "none", "use_cpu": True, "disable_tqdm": True}
    arguments = TrainingArguments(str(folder), **usual | quiet | options)
    ours = [] if plain else [FtkitCallback(alone=True, min_replicas=1)]
    return Trainer(Model(), arguments, train_dataset=SAMPLES, callbacks=[*ours, *callbacks])
