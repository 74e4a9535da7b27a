"""The model and the data of all scripts, and the journal that shows their work.

The journal needs no call from a script, so it measures the frameworks' loops and the plain ones alike.
"""

from __future__ import annotations

import importlib
import json
import os
import resource
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader, Dataset, DistributedSampler

from scripts.bench.interfaces.plan import SLOW_MARK, Plan

FLAGS = json.loads(sys.argv[1])
PLAN = Plan(*FLAGS["plan"])
WITH_FTKIT: bool = FLAGS["system"] == "ftkit"
FOLDER = Path(FLAGS["folder"])
SAVED = FOLDER / "saved"
"""Where a script saves under torchrun. ftkit gets its directory from the launcher."""
WORKERS = 1
TOKENS = 16
VOCABULARY = 1000
WIDTH = 384
Batch = dict[str, Tensor]

_seen: dict[str, list[int]] = {"trained": [], "evaluated": []}
"""The samples since the last step. In an attribute of the model, ftkit would treat them as state."""


class Samples(Dataset[Batch]):
    """Random tokens, each with a vector that the model should predict."""

    def __init__(self, steps: int) -> None:
        length = steps * PLAN.ranks * PLAN.batch_size
        generator = torch.Generator().manual_seed(length)
        self._tokens = torch.randint(VOCABULARY, (length, TOKENS), generator=generator)
        self._labels = torch.rand(length, WIDTH, generator=generator)
        self._delay_s = PLAN.slow_batch_s / PLAN.batch_size if (FOLDER / SLOW_MARK).exists() else 0

    def __len__(self) -> int:
        return len(self._tokens)

    def __getitem__(self, index: int) -> Batch:
        if self._delay_s:
            time.sleep(self._delay_s)
        return {"index": torch.tensor(index), "tokens": self._tokens[index], "labels": self._labels[index]}


def datasets() -> tuple[Samples, Samples]:
    """Return the data for training and for evaluation."""
    return Samples(PLAN.epoch_steps), Samples(2 * PLAN.epoch_steps)


def loaders(**place: Any) -> tuple[DataLoader[Batch], DataLoader[Batch]]:
    """Return the loaders for training and for evaluation. `place` gives them a `DistributedSampler`."""

    def loader(data: Samples, shuffle: bool) -> DataLoader[Batch]:
        order: dict[str, Any] = {"shuffle": shuffle}
        if place:
            order = {"sampler": DistributedSampler(data, shuffle=shuffle, **place)}
        return DataLoader(data, PLAN.batch_size, num_workers=WORKERS, **order)

    training, validation = datasets()
    return loader(training, shuffle=True), loader(validation, shuffle=False)


class Model(nn.Module):
    """An encoder that turns tokens into one vector, with the loss of a regression."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        if PLAN.model:
            transformers = importlib.import_module("transformers")  # The small input spares this import.
            self.encoder = transformers.AutoModel.from_pretrained(PLAN.model).train()
        else:
            layers = nn.Linear(TOKENS * 16, 256), nn.ReLU(), nn.Linear(256, WIDTH)
            self.encoder = nn.Sequential(nn.Embedding(VOCABULARY, 16), nn.Flatten(), *layers)

    def blocks(self) -> list[nn.Module]:
        """Return the modules that FSDP2 gathers one at a time."""
        return [*self.encoder.encoder.layer] if PLAN.model else [self.encoder[2], self.encoder[4]]

    def forward(self, index: Tensor, tokens: Tensor, labels: Tensor) -> Batch:
        """Return the loss and the vectors, and note the samples for the journal."""
        _seen["trained" if self.training else "evaluated"] += index.tolist()
        vectors = self.encoder(tokens).pooler_output if PLAN.model else self.encoder(tokens)
        return {"loss": nn.functional.mse_loss(vectors, labels), "vectors": vectors}


def new_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    """Return the optimizer whose updates count as steps."""
    return torch.optim.AdamW(model.parameters(), lr=1e-5)


def _log_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    # torch's DCP initializes an optimizer with an update that follows no batch.
    if isinstance(optimizer, torch.optim.AdamW) and _seen["trained"]:
        peak_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        with (FOLDER / f"{os.getpid()}.jsonl").open("a") as journal:
            print(json.dumps({"at": time.monotonic(), "peak_kib": peak_kib, **_seen}), file=journal)
        for samples in _seen.values():
            samples.clear()


register_optimizer_step_post_hook(_log_step)
