"""Replicas that draw batches in lockstep, and the batches that DDP would draw."""

import dataclasses
import json
import random
from contextlib import contextmanager

import datasets
import torch
from accelerate import DataLoaderConfiguration, PartialState
from accelerate.data_loader import prepare_data_loader
from lightning.fabric.utilities.distributed import DistributedSamplerWrapper
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    Sampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from ftkit.data.batches import Batches
from tests.algorithms.scripted import ScriptedManager, World

SIZE = 23
DATA = list(range(SIZE))


class Process:
    """One process with its own global random state, and a loader that `make` builds for its rank."""

    def __init__(self, make, rank):
        self.states = torch.manual_seed(1).get_state(), random.Random(1).getstate()
        with self.running():
            self.loader = make(rank)

    @contextmanager
    def running(self):
        torch.set_rng_state(self.states[0])
        random.setstate(self.states[1])
        yield
        self.states = torch.get_rng_state(), random.getstate()


class Job:
    """Replicas that train in lockstep, and die or join when the test says so."""

    def __init__(self, make, size=2, **options):
        PartialState(cpu=True)
        self.make, self.size, self.options = make, size, options
        self.world, self.replicas = World(), {}
        for rank in range(size):
            self.join(rank)

    def join(self, rank):
        manager = ScriptedManager(self.world)
        manager.replica_id = f"replica-{rank}"
        manager.settings = dataclasses.replace(manager.settings, expected_replicas=self.size)
        manager.gather = lambda number: [number]
        process = Process(self.make, rank % self.size)
        with process.running():
            process.batches = Batches(manager, process.loader, lambda _: None, name="data", **self.options)
        process.manager = manager
        source = next((p for p in self.replicas.values() if p.manager.step), None)
        if source is not None:
            with source.running():
                state = json.dumps(source.batches.state_dict())
            with process.running():
                process.batches.load_state_dict(json.loads(state))
            manager.step = source.manager.step
        self.replicas = dict(sorted({**self.replicas, rank: process}.items()))
        self.world.form([p.manager for p in self.replicas.values()])

    def draw(self):
        """Return each replica's batch, or None for a filler."""
        found = []
        for process in self.replicas.values():
            with process.running():
                if process.batches.is_at_end:
                    iter(process.batches)
                batch = as_list(next(process.batches))
            found.append(None if process.batches.stands_in else batch)
        return found

    def step(self):
        found = self.draw()
        for process in self.replicas.values():
            process.manager.commit()
        return found

    def kill(self, rank):
        """Kill a replica in the middle of a step, which fails."""
        self.draw()
        del self.replicas[rank]
        for process in self.replicas.values():
            process.manager.abort()
        self.world.form([p.manager for p in self.replicas.values()])

    @property
    def batches(self):
        return next(iter(self.replicas.values())).batches

    def epoch(self):
        """Return the steps of the rest of the epoch."""
        steps, number = [], self.batches.data_epoch
        while self.batches.data_epoch == number:
            steps.append(self.step())
        return steps


def as_list(batch):
    batch = batch["x"] if isinstance(batch, dict) else batch
    return batch.tolist() if isinstance(batch, torch.Tensor) else batch


def samples(steps):
    return sorted(x for step in steps for batch in step if batch is not None for x in batch)


class Counting(Sampler):
    """Shuffles with a generator of its own, and is not told the epoch."""

    def __init__(self):
        self.random = random.Random(3)

    def __len__(self):
        return SIZE

    def __iter__(self):
        return iter(self.random.sample(DATA, SIZE))


class ByEpoch(Counting):
    def set_epoch(self, epoch):
        self.random = random.Random(epoch)


class Uneven(BatchSampler):
    """Joins the first two batches."""

    def __iter__(self):
        first, second, *rest = super().__iter__()
        return iter([first + second, *rest])

    def __len__(self):
        return super().__len__() - 1


def seeded():
    return torch.Generator().manual_seed(5)


def wrapped(sampler, rank):
    return DataLoader(DATA, 3, sampler=DistributedSamplerWrapper(sampler, num_replicas=2, rank=rank))


def streaming(num_shards):
    rows = datasets.Dataset.from_dict({"x": [*DATA, SIZE]}).to_iterable_dataset(num_shards=num_shards)
    return rows.shuffle(seed=2, buffer_size=8)


LIGHTNING = {
    "shuffled": lambda rank: DataLoader(DATA, 5, sampler=DistributedSampler(DATA, 2, rank, seed=7)),
    "drop_last": lambda rank: DataLoader(DATA, 5, sampler=DistributedSampler(DATA, 2, rank), drop_last=True),
    "unbatched": lambda rank: DataLoader(
        [[x] for x in DATA], None, sampler=DistributedSampler(DATA, 2, rank, drop_last=True)
    ),
    "weighted": lambda rank: wrapped(WeightedRandomSampler([1.0] * SIZE, 20, generator=seeded()), rank),
    "global generator": lambda rank: wrapped(SubsetRandomSampler(DATA), rank),
    "stateful sampler": lambda rank: wrapped(Counting(), rank),
    "sampler with set_epoch": lambda rank: wrapped(ByEpoch(), rank),
    "batch sampler": lambda rank: DataLoader(
        DATA, batch_sampler=Uneven(DistributedSampler(DATA, 2, rank), 3, False)
    ),
}

ACCELERATE = {
    "shuffled": (lambda: DataLoader(DATA, 3, shuffle=True), {}),
    "seedable": (lambda: DataLoader(DATA, 5, shuffle=True), {"use_seedable_sampler": True, "data_seed": 4}),
    "drop_last": (lambda: DataLoader(DATA, 3, shuffle=True, generator=seeded(), drop_last=True), {}),
    "split_batches": (lambda: DataLoader(DATA, 6, shuffle=True), {"split_batches": True}),
    "weighted": (lambda: DataLoader(DATA, 3, sampler=WeightedRandomSampler([1.0] * SIZE, 20)), {}),
    "stateful sampler": (lambda: DataLoader(DATA, 3, sampler=Counting()), {}),
    "sampler with set_epoch": (lambda: DataLoader(DATA, 3, sampler=ByEpoch()), {}),
    "batch sampler": (
        lambda: DataLoader(
            DATA, batch_sampler=BatchSampler(RandomSampler(DATA, generator=seeded()), 4, False)
        ),
        {},
    ),
    "stream by samples": (lambda: DataLoader(streaming(1), 5), {"dispatch_batches": False}),
    "stream by files": (lambda: DataLoader(streaming(4), 5), {"dispatch_batches": False}),
}


def under_ddp(make, set_epoch):
    """Return the steps of four epochs as two ranks read them."""
    ranks = []
    for rank in range(2):
        process = Process(make, rank)
        with process.running():
            ranks.append([set_epoch(process.loader, e) or [*map(as_list, process.loader)] for e in range(4)])
    return [[list(step) for step in zip(*epoch, strict=True)] for epoch in zip(*ranks, strict=True)]


def case(framework, name):
    """Return a job and the steps that DDP would make."""
    if framework == "lightning":

        def set_epoch(loader, epoch):
            (loader.batch_sampler or loader).sampler.set_epoch(epoch)

        return Job(LIGHTNING[name]), under_ddp(LIGHTNING[name], set_epoch)
    make, options = ACCELERATE[name]
    job = Job(lambda _: make(), splits=DataLoaderConfiguration(**options))
    prepare = lambda rank: prepare_data_loader(make(), num_processes=2, process_index=rank, **options)  # noqa: E731
    return job, under_ddp(prepare, lambda loader, epoch: None)


CASES = [*(("lightning", name) for name in LIGHTNING), *(("accelerate", name) for name in ACCELERATE)]
