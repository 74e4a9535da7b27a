"""A small job with a planned batch, and plain torch's result for it."""

import random
from contextlib import nullcontext

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

import ftkit

ROWS = torch.randn(48, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
THREE = {"planned_batch": True, "expected_replicas": 3, "min_replicas": 1, "join_timeout": 0.2}
"""The settings of one replica that stands in for three."""


def among(present):
    """Return the settings with which exactly `present` of the three planned replicas start."""
    return THREE | {"min_replicas": min(present, 2), "join_timeout": {1: 0.2, 2: 3, 3: 30}[present]}


def network(*layers):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), *layers, nn.Tanh(), nn.Linear(4, 1)).double()


def loss_of(model, batch):
    return (model(batch) - batch[:, :1]).square().mean()


def plain_torch(model, draws, accumulate=1):
    """Train on the mean gradient of each draw's batches. The buffers follow each draw's first batch."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for number, (first, *others) in enumerate(draws, 1):
        for batch in others:
            buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
            loss = (torch.func.functional_call(model, buffers, batch) - batch[:, :1]).square().mean()
            (loss / (1 + len(others))).backward()
        (loss_of(model, first) / (1 + len(others))).backward()
        if number % accumulate == 0:
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()


def train(manager, net, loader, *, epochs=1, accumulate=1, syncs=True, body=None, after=lambda: None):
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    model, optimizer, loader = ftkit.prepare(manager, net, optimizer, loader)
    for _ in manager.epochs(epochs):
        for number, item in ftkit.enumerate(loader, 1):
            is_last = number % accumulate == 0
            with nullcontext() if is_last or syncs else model.no_sync():
                for batch in ftkit.parts(item):
                    body(model, optimizer, batch) if body else loss_of(model, batch).backward()
            if is_last:
                nn.utils.clip_grad_norm_(model.parameters(), 0.5)
                optimizer.step()
                optimizer.zero_grad()
                after()
    return net.state_dict()


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


class Augmented(Dataset):
    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        return ROWS[index] + 0.1 * (torch.randn(3) + random.random() - np.random.rand())
