"""A subclass of `DistributedSampler` keeps its samples if the job has more ranks than it was built for."""

import itertools

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from ftkit.errors import ConfigError
from tests.data.jobs import Script
from tests.support.batches import Job

DATA = range(24)


class Buckets(DistributedSampler):
    """Yields pairs from two buckets, which the constructor pads to whole steps."""

    first = 5

    def __init__(self, size, rank):
        super().__init__(DATA, size, rank)
        parts = [*DATA[: self.first]], [*DATA[self.first :]]
        self.buckets = [part + part[: -len(part) % (2 * size)] for part in parts]
        self.total_size = sum(map(len, self.buckets))
        self.num_samples = self.total_size // size

    def __len__(self):
        return self.num_samples // 2

    def __iter__(self):
        for bucket in self.buckets:
            own = bucket[self.rank :: self.num_replicas]
            yield from map(list, zip(own[::2], own[1::2], strict=True))


class EvenBuckets(Buckets):
    """Needs no padding for one rank, so its sizes are those of torch's class by chance."""

    first = 6


class Repeating(DistributedSampler):
    def __init__(self, size, rank):
        super().__init__(DATA, size, rank)
        self.num_samples *= 3
        self.total_size *= 3

    def __iter__(self):
        return (at // 3 for at in range(self.rank, self.total_size, self.num_replicas))


class Listed(DistributedSampler):
    def __init__(self, size, rank):
        super().__init__(DATA, size, rank)
        self.indices = DATA[rank::size]

    def __iter__(self):
        return iter(self.indices)


class Reshuffling(DistributedSampler):
    """Derives nothing from the number of ranks, but has a state that a trial must not advance."""

    def __init__(self, size, rank):
        super().__init__(DATA, size, rank)

    def __iter__(self):
        self.epoch += 1
        return super().__iter__()


def loader_of(kind, size, rank=0):
    sampler = kind(size, rank)
    if isinstance(sampler, Buckets):
        return DataLoader(DATA, batch_sampler=sampler)
    return DataLoader(DATA, 2, sampler=sampler)


def flat(*loaders):
    return sorted(torch.cat([*itertools.chain(*loaders)]).tolist())


@pytest.mark.parametrize("kind", [Buckets, EvenBuckets, Repeating, Listed])
def test_a_sampler_that_cannot_be_resized_is_refused_before_its_first_batch(kind):
    job = Job(lambda _: loader_of(kind, 1), is_plain=True)
    with pytest.raises(ConfigError, match="cannot adapt it to 2"):
        job.step()


@pytest.mark.parametrize(("kind", "size"), [(Buckets, 2), (Repeating, 2), (Reshuffling, 1)])
def test_a_sampler_that_can_be_resized_or_has_the_planned_size_gives_the_steps_of_ddp(kind, size):
    job = Job(lambda _: loader_of(kind, size), is_plain=True)
    steps = zip(loader_of(kind, 2, 0), loader_of(kind, 2, 1), strict=True)
    assert job.epoch() == [[batch.tolist() for batch in step] for step in steps]


@pytest.mark.parametrize("kind", [Buckets, Repeating])
def test_an_evaluation_reads_the_samples_of_all_ranks_from_a_sampler_with_its_own_sizes(kind):
    script = Script(loader_of(kind, 2))
    with script.manager, torch.no_grad():
        batches = [*script.loader]
        assert len(script.loader) == len(batches)
    assert flat(batches) == flat(loader_of(kind, 2, 0), loader_of(kind, 2, 1))
