"""Data whose order depends on how often it was read keeps plain torch's order through joins and resumes."""

import random

import numpy as np
import pytest
from accelerate import DataLoaderConfiguration
from torch.utils.data import ChainDataset, DataLoader, IterableDataset, Sampler

from tests.data.jobs import Script
from tests.support.batches import Job
from tests.support.counters import plain

SIZE = 16


class AtStart:
    calls = 0

    def __len__(self):
        return SIZE

    def __iter__(self):
        self.calls += 1
        return iter(random.Random(self.calls).sample(range(SIZE), SIZE))


class WithUnusedSetter(AtStart):
    def set_epoch(self, epoch):
        pass


class AtEnd(AtStart):
    def __iter__(self):
        yield from random.Random(self.calls).sample(range(SIZE), SIZE)
        self.calls += 1


class InPlace(AtStart):
    def __init__(self):
        self.items, self.generator = [*range(SIZE)], random.Random(1)

    def __iter__(self):
        self.generator.shuffle(self.items)
        return iter(self.items.copy())


class Drawing(WithUnusedSetter):
    def __init__(self):
        self.one, self.two, self.three = random.Random(1), np.random.default_rng(2), np.random.RandomState(3)

    def __iter__(self):
        left = [*range(SIZE)]
        while left:
            yield left.pop(
                int(99 * (self.one.random() + self.two.random() + self.three.random())) % len(left)
            )


def loader_of(kind, role):
    part = type(kind.__name__, (kind, Sampler if role == "sampler" else IterableDataset), {})()
    if role == "sampler":
        return DataLoader(range(SIZE), 2, sampler=part)
    return DataLoader(ChainDataset([part]) if role == "nested" else part, 2)


each_kind = pytest.mark.parametrize("kind", [AtStart, WithUnusedSetter, AtEnd, InPlace, Drawing])


@each_kind
@pytest.mark.parametrize("role", ["stream", "nested", "sampler"])
@pytest.mark.parametrize("options", [{"is_plain": True}, {"splits": DataLoaderConfiguration()}])
@pytest.mark.parametrize("at", [1, 4, 7, 8, 10])
def test_a_joiner_reads_the_order_of_its_peer(kind, role, options, at):
    job = Job(lambda _: loader_of(kind, role), **options)
    steps = [job.step() for _ in range(at)]
    if at == 8:  # The peer has not opened the next epoch.
        del job.replicas[0]
    else:
        job.kill(0)
    job.join(0)
    steps += [job.step() for _ in range(at, 16)]
    assert [x for step in steps for batch in step for x in batch] == plain(loader_of(kind, role))


@each_kind
@pytest.mark.parametrize("role", ["stream", "sampler"])
def test_resumes_within_an_epoch_and_at_its_end_change_no_batch(tmp_path, caplog, kind, role):
    seen = []
    for stop in (11, 16, None):
        seen += Script(loader_of(kind, role), stop=stop, checkpoint_dir=tmp_path).run(4)
    assert seen == plain(loader_of(kind, role))
    assert "could not check" not in caplog.text


def test_a_replica_with_its_own_stream_keeps_its_own_seed():
    class Own(IterableDataset):
        def __init__(self, rank):
            self.seed = 100 * rank

        def __iter__(self):
            yield from [self.seed] * 2
            self.seed += 1

    job = Job(lambda rank: DataLoader(Own(rank), None))
    job.epoch()
    job.kill(1)
    job.join(1)
    assert job.epoch() + job.epoch() == [[1, 101]] * 2 + [[2, 102]] * 2
