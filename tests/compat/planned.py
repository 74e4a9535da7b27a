"""Small training programs with `planned_batch`, whose weights depend on the random numbers of each batch.

Two replicas write their checkpoints, and the process that resumes computes the batches of both. The programs
must not be adapted to later changes of ftkit: they stand for the scripts that users have.
"""

import random
from functools import partial
from unittest.mock import patch

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

import ftkit
from tests.compat import programs
from tests.compat.programs import BATCH, SIZE, Net, adam

EPOCHS = 3


class NetWithDropout(Net):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Dropout(0.5), nn.Linear(8, 1))

    def result(self):
        """Leave out the samples, because the setting promises the weights and not the order of the passes."""
        return {"weights": super().result()["weights"]}


class Augmented(Dataset):
    """Gives each sample a weight that depends on all three global generators."""

    def __len__(self):
        return SIZE

    def __getitem__(self, row):
        return row, torch.rand(()) + random.random() + np.random.rand()


def with_parts(path, resume):
    net = NetWithDropout()
    with ftkit.Manager() as manager:
        loader = DataLoader(Augmented(), BATCH, shuffle=True)
        model, optimizer, schedule, loader = ftkit.prepare(manager, net, *adam(net), loader)
        for _ in manager.epochs(EPOCHS):
            for batch in loader:
                optimizer.zero_grad()
                for rows, weights in ftkit.parts(batch):
                    (model(rows)["loss"] * weights.mean()).backward()
                optimizer.step()
                schedule.step()
        return net.result() | {"step": manager.current_step()}


def with_dropout(program, path, resume):
    with patch.object(programs, "Net", NetWithDropout):
        return program(path, resume)


KINDS = {
    "planned_batch": with_parts,
    "planned_batch_lightning": partial(with_dropout, programs.lightning),
    "planned_batch_transformers": partial(with_dropout, programs.transformers),
}
