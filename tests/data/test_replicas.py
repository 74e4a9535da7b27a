"""Replicas with their own parts of the data stop before they train, and those with random data do not."""

import random
import threading
from contextlib import nullcontext

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Subset

import ftkit
from ftkit.data.batches import Batches
from ftkit.errors import ConfigError
from tests.algorithms.conftest import replicas
from tests.data.jobs import Script
from tests.support.number_stream import Numbers

__all__ = ["replicas"]

pytestmark = pytest.mark.slow

DATA = torch.arange(48)


@pytest.fixture(autouse=True)
def unseeded(monkeypatch):
    """Give each replica its own seed, as a process has. The test's threads share torch's generator."""
    monkeypatch.setattr(torch, "initial_seed", threading.get_ident)


class Computed:
    def __init__(self, rank, stride):
        self.rank, self.stride = rank, stride

    def __len__(self):
        return 24

    def __getitem__(self, index):
        return index + self.rank * self.stride


class Shuffled(IterableDataset):
    def __init__(self, seed):
        self.shuffle = lambda: random.Random(seed).sample(range(24), 24)

    def __iter__(self):
        return iter(self.shuffle())


SLICES = {
    "view": lambda rank: DataLoader(DATA[rank::2], 4),
    "subset": lambda rank: DataLoader(Subset(DATA, range(rank, 48, 2)), 4),
    "with a sampler": lambda rank: DataLoader(DATA[rank::2], 4, sampler=DistributedSampler(range(24), 1, 0)),
    "ftkit's loader": lambda rank: lambda manager: ftkit.DataLoader(manager, DATA[rank::2], 4),
}
"""Under different seeds, only their places tell these from the result of `randn` or `random_split`."""
PARTS = SLICES | {
    "uneven list": lambda rank: DataLoader([*range(rank, 49, 2)], 4),
    "computed": lambda rank: DataLoader(Computed(rank, 24), 4),
    "stream": lambda rank: DataLoader(Numbers(range(rank, 48, 2)), 4),
}
OPEN = {
    "random subset": lambda rank: DataLoader(Subset(DATA, random.Random(rank).sample(range(48), 24)), 4),
    "random tensor": lambda _: DataLoader(torch.tensor([random.Random().random() for _ in range(24)]), 4),
    "random stream": lambda _: DataLoader(Numbers(range(24), noise=0.5), 4),
    "one other sample": lambda rank: DataLoader([-rank, *range(1, 24)], 4),
}
UNORDERED = {
    "generator": lambda rank: iter(DATA[rank::2].split(4)),
    "stream": lambda rank: DataLoader(Shuffled(rank), 4),
}
RIGHT = {
    "declared stream": lambda rank: (
        lambda manager: ftkit.prepare(manager, UNORDERED["stream"](rank), divided=False)
    ),
    "an unused rank": lambda rank: DataLoader(Computed(rank, 0), 4),
    "declared": lambda rank: lambda manager: ftkit.prepare(manager, PARTS["view"](rank), divided=False),
}


@pytest.mark.parametrize("name", PARTS)
def test_data_that_is_sliced_by_replica_is_refused_before_the_first_commit(replicas, name):
    def run(manager, rank):
        script = Script(PARTS[name](rank), manager=manager)
        with pytest.raises(ConfigError, match=r"already divided .*the replicas read different samples"):
            script.run()
        return script.seen

    assert replicas(2, run) == [[], []]


@pytest.mark.parametrize("name", OPEN | RIGHT)
def test_data_that_may_differ_by_chance_trains_on_with_a_warning(replicas, caplog, name):
    seen = replicas(2, lambda manager, rank: Script((OPEN | RIGHT)[name](rank), manager=manager).run(1))
    assert [*map(len, seen)] == [12, 12]
    assert ("DIVIDED TWICE" in caplog.text) == (name in OPEN)


@pytest.mark.parametrize("name", UNORDERED)
def test_replicas_that_read_in_different_orders_are_refused_before_the_first_commit(replicas, name):
    def run(manager, rank):
        script = Script(UNORDERED[name](rank), manager=manager)
        with pytest.raises(ConfigError, match="read it in different orders"):
            script.run()
        return script.seen

    assert replicas(2, run) == [[], []]


def test_a_loop_over_the_original_loader_is_refused_before_the_first_commit(replicas):
    def run(manager, _):
        original = DataLoader(DATA, 4, shuffle=True)
        script = Script(original, manager=manager)
        with pytest.raises(ConfigError, match="Use the loader that prepare"):
            script.run(wrap=lambda _: original)
        return script.seen

    assert replicas(2, run) == [[], []]


def test_a_second_optimizer_that_is_not_prepared_is_refused_before_the_first_commit(replicas):
    def run(manager, _):
        net = torch.nn.Linear(1, 1)
        model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD([net.weight], 0.1))
        for _ in manager.steps(1):
            model(torch.ones(1)).backward()
            torch.optim.SGD([net.bias], 0.1).step()
            optimizer.step()
            pytest.fail("the step was committed")

    with pytest.raises(ConfigError, match="is not prepared itself"):
        replicas(2, run)


@pytest.mark.parametrize("stride", [0, 24])
def test_replicas_that_repeat_a_frameworks_undivided_data_are_refused(replicas, stride):
    def run(manager, rank):
        next(Batches(manager, DataLoader(Computed(rank, stride), 4), lambda _: None, name="data"))

    with nullcontext() if stride else pytest.raises(ConfigError, match="ON THE SAME SAMPLES"):
        replicas(2, run)
