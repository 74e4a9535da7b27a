"""Small training programs, one for each kind of loader, which `directories.py` stops in mid-epoch.

The programs must not be adapted to later changes of ftkit: they stand for the scripts that users have.
"""

import random
from functools import partial
from unittest.mock import patch

import numpy as np
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    Sampler,
    WeightedRandomSampler,
)

import ftkit
from tests.compat import programs
from tests.compat.programs import BATCH, SIZE, Net

EPOCHS = 3
"""The checkpoint is from the second epoch, so the third shows whether later orders stay the same too."""


class Stream(IterableDataset):
    def __init__(self, shuffles):
        self.shuffles = shuffles

    def __iter__(self):
        return iter(torch.randperm(SIZE).tolist() if self.shuffles else range(SIZE))


def with_sampler():
    return DataLoader(range(SIZE), BATCH, sampler=DistributedSampler(range(SIZE), 1, 0, seed=7))


def with_global_generator():
    return DataLoader(range(SIZE), BATCH, shuffle=True)


def with_batch_sampler():
    sampler = WeightedRandomSampler(range(1, SIZE + 1), SIZE, generator=torch.Generator().manual_seed(4))
    return DataLoader(range(SIZE), batch_sampler=BatchSampler(sampler, BATCH, drop_last=False))


def with_stream(shuffles=True):
    return DataLoader(Stream(shuffles), BATCH)


class CountingSampler(Sampler):
    """Chooses each epoch's order from a counter, a seed and generators that it does not declare."""

    def __init__(self):
        self.passes = 0
        self.seed = 11
        self.python = random.Random(1)
        self.generator = torch.Generator().manual_seed(2)

    def __len__(self):
        return SIZE

    def __iter__(self):
        self.passes += 1
        rows = torch.randperm(SIZE, generator=self.generator).tolist()
        random.Random(self.seed + self.passes + self.python.random()).shuffle(rows)
        return iter(rows)


class Shuffler:
    def __init__(self):
        self.generator = np.random.default_rng(5)

    def shuffle(self, rows):
        return self.generator.permutation(rows).tolist()


class CountingStream(IterableDataset):
    """Hides a counter, and a generator in a helper. With `set_epoch`, no resume repeats the missed epochs."""

    passes = 0

    def __init__(self):
        self.transforms = [{"shuffle": partial(Shuffler().shuffle)}]

    def set_epoch(self, epoch):
        pass

    def __iter__(self):
        self.passes += 1
        rows = [(row + self.passes) % SIZE for row in range(SIZE)]
        return iter(self.transforms[0]["shuffle"](rows))


def with_counting_sampler():
    return DataLoader(range(SIZE), BATCH, sampler=CountingSampler())


def with_counting_stream():
    return DataLoader(CountingStream(), BATCH)


class Lane:
    """A part of the data that can continue from its `state_dict`."""

    def __init__(self, lane, num_lanes):
        self.rows, self.at = range(SIZE)[lane::num_lanes], 0

    def __iter__(self):
        while self.at < len(self.rows):
            self.at += 1
            yield self.rows[self.at - 1]

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def with_lanes(open_lane):
    return DataLoader(ftkit.Lanes(open_lane, 2), BATCH)


def replayed_lane(lane, num_lanes):
    return (lane + num_lanes * torch.randperm(SIZE // num_lanes)).tolist()


def train(model, optimizer, rows):
    optimizer.zero_grad()
    model(rows)["loss"].backward()
    optimizer.step()


def in_epochs(make_loader, path, resume, **settings):
    net = Net()
    counts = {"steps": 0}
    with ftkit.Manager(state={"counts": counts}, **settings) as manager:
        adam = torch.optim.AdamW(net.parameters(), lr=0.05)
        model, optimizer, loader = ftkit.prepare(manager, net, adam, make_loader())
        for epoch in manager.epochs(EPOCHS):
            if isinstance(loader.sampler, DistributedSampler):
                loader.sampler.set_epoch(epoch)
            for rows in loader:
                train(model, optimizer, rows)
                counts["steps"] += 1
        return net.result() | {"step": manager.current_step(), "counted": counts["steps"]}


def in_steps(path, resume):
    def endless(loader):
        while True:
            yield from loader

    net = Net()
    with ftkit.Manager() as manager:
        model, optimizer, schedule, loader = ftkit.prepare(manager, net, *programs.adam(net), with_sampler())
        batches = endless(loader)
        for _ in manager.steps(12):
            train(model, optimizer, next(batches))
            schedule.step()
        return net.result() | {"step": manager.current_step()}


def global_batch(path, resume):
    net = Net()
    with ftkit.Manager() as manager:
        model, optimizer = ftkit.prepare(manager, net, torch.optim.AdamW(net.parameters(), lr=0.05))
        loader = ftkit.DataLoader(manager, range(SIZE), 2, global_batch_size=2 * BATCH, epochs=EPOCHS)
        for batches in loader:
            optimizer.zero_grad()
            for rows in batches:
                (model(rows)["loss"] * loader.loss_scale).backward()
            optimizer.step()
        return net.result() | {"step": manager.current_step()}


def on_a_stream(program, path, resume):
    with patch.object(programs, "shuffled", partial(with_stream, shuffles=False)):
        return program(path, resume)


KINDS = {
    "prepared_sampler": partial(in_epochs, with_sampler),
    "prepared_shuffle": partial(in_epochs, with_global_generator),
    "prepared_batch_sampler": partial(in_epochs, with_batch_sampler),
    "prepared_stream": partial(in_epochs, with_stream),
    "counting_sampler": partial(in_epochs, with_counting_sampler),
    "counting_stream": partial(in_epochs, with_counting_stream),
    "lanes": partial(in_epochs, partial(with_lanes, Lane)),
    "replayed_lanes": partial(in_epochs, partial(with_lanes, replayed_lane)),
    "planned_epochs": partial(in_epochs, with_sampler),  # Releases up to 0.9.0 have had that setting.
    "prepared_steps": in_steps,
    "global_batch": global_batch,
    "lightning_stream": partial(on_a_stream, programs.lightning),
    "accelerate_stream": partial(on_a_stream, programs.accelerate),
}
