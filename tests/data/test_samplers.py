"""Samplers are read lazily, and give the batches that they give without ftkit."""

import itertools
import random
import tracemalloc

import numpy as np
import pytest
import torch
from accelerate.data_loader import BatchSamplerShard
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, RandomSampler, Sampler

from ftkit.data.randomness import Randomness, decode, encode
from ftkit.data.sources import order, ranks
from ftkit.data.sources.streamed import StreamedSource
from tests.data.jobs import Script
from tests.support.batches import CASES, Job, case


def in_turn(of_ranks):
    return [batch for row in itertools.zip_longest(*of_ranks) for batch in row if batch is not None]


@settings(deadline=None)
@given(st.integers(1, 40), st.integers(1, 7), st.integers(1, 5), st.booleans(), st.booleans())
def test_one_shuffle_gives_the_batches_of_all_ranks(length, world_size, size, cuts, drop_last):
    def make(number, rank):
        return BatchSampler(DistributedSampler(range(length), number, rank, drop_last=cuts), size, drop_last)

    own = make(2, 1)
    total, indices = ranks.strided(own, own.sampler, world_size)
    assert [*map(indices, range(total))] == in_turn(make(world_size, rank) for rank in range(world_size))


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(st.lists(st.sampled_from([6, 6, 6, 1, 4]), min_size=1, max_size=12), st.integers(1, 3), st.data())
def test_one_run_of_a_batch_sampler_gives_the_batches_of_accelerates_shards(sizes, world_size, data):
    splits, evens, drops, is_sized = (data.draw(st.booleans()) for _ in range(4))

    class Uneven:
        batch_size, drop_last = 6 if is_sized or splits else None, drops

        def __iter__(self):
            return ([*range(10 * number, 10 * number + size)] for number, size in enumerate(sizes))

    shards = [BatchSamplerShard(Uneven(), world_size, rank, splits, evens) for rank in range(world_size)]
    assert [*ranks.of_batch_shard(shards[0], world_size)] == in_turn(map(iter, shards))


def test_a_death_costs_no_shuffle(monkeypatch):
    job = Job(lambda rank: DataLoader(range(999), 2, sampler=DistributedSampler(range(999), 4, rank)), size=4)
    job.step()
    monkeypatch.setattr(torch, "randperm", None)
    job.kill(1)
    assert len({str(batch) for _ in range(9) for batch in job.step()}) == 27


@pytest.fixture
def tiny_chunks(monkeypatch):
    monkeypatch.setattr(order, "CHUNK", 1)
    monkeypatch.setattr(order, "_AT_ONCE", 1)


@pytest.mark.parametrize(("framework", "name"), [one for one in CASES if "stream" not in one[1]])
def test_a_sampler_that_is_read_in_chunks_gives_the_steps_of_ddp_after_a_join(tiny_chunks, framework, name):
    job, expected = case(framework, name)
    found = [job.epoch(), [job.step()]]
    job.kill(0)
    job.join(0)
    found[1] += job.epoch()
    assert [*found, job.epoch(), job.epoch()] == expected


class Endless(Sampler):
    def __iter__(self):
        while True:
            yield random.randrange(50)


class WithLength(Endless):
    def __len__(self):
        return 50


class Cycling(DistributedSampler):
    def __iter__(self):
        while True:
            yield from super().__iter__()
            self.epoch += 1


class Counted:
    num_read = 0

    def __len__(self):
        return 50

    def __getitem__(self, index):
        self.num_read += 1
        return index


ENDLESS = {
    "without a length": Endless,
    "with a length": WithLength,
    "with a huge length": lambda: RandomSampler(range(50), True, 10**15, torch.Generator().manual_seed(1)),
    "distributed": lambda: Cycling(range(50), 1, 0),
}


@pytest.mark.parametrize("kind", ENDLESS)
def test_an_endless_sampler_resumes_and_with_a_length_loads_no_earlier_samples(
    tmp_path, tiny_chunks, caplog, kind
):
    random.seed(0)
    caplog.set_level("INFO", "ftkit.data")
    expected, seen = [*itertools.islice(ENDLESS[kind](), 500)], []
    for seed, stop in enumerate((15, 20)):
        random.seed(seed)
        data = Counted()
        seen += Script(
            DataLoader(data, 25, sampler=ENDLESS[kind]()), stop=stop, checkpoint_dir=tmp_path
        ).run()
    assert seen == expected
    is_stream = kind == "without a length"
    assert data.num_read == (525 if is_stream else 125)
    assert caplog.text.count("Give the sampler a __len__") == 2 * is_stream


@pytest.mark.parametrize("augments", [False, True])
def test_a_sampler_without_a_length_keeps_its_released_order_after_a_break(augments):
    """Release bb7f926 gives these orders."""

    class Data:
        def __getitem__(self, index):
            return index + int(augments and random.random())

    random.seed(0)
    seen = Script(DataLoader(Data(), 2, sampler=Endless())).run(wrap=lambda it: itertools.islice(it, 2))
    assert seen == ([24, 48, 32, 31, 13, 32, 6, 39] if augments else [24, 48, 26, 2, 31, 25, 19, 30])


def test_each_rank_of_an_endless_distributed_sampler_counts_its_own_epochs():
    def make(rank):
        return DataLoader(range(50), 5, sampler=Cycling(range(50), 2, rank))

    job = Job(make)
    for expected in itertools.islice(zip(make(0), make(1), strict=True), 200):
        assert job.step() == [batch.tolist() for batch in expected]


@pytest.mark.parametrize("kind", [Endless, WithLength])
def test_an_endless_sampler_does_not_repeat_itself_after_a_break(tiny_chunks, kind):
    seen = Script(DataLoader(range(50), 8, sampler=kind())).run(wrap=lambda it: itertools.islice(it, 5))
    assert len({tuple(seen[at : at + 8]) for at in range(0, 80, 8)}) == 10


@pytest.mark.parametrize("kind", [Endless, WithLength])
def test_a_position_from_when_an_endless_sampler_counted_as_a_stream_resumes(tmp_path, kind):
    random.seed(0)
    expected = [*itertools.islice(Endless(), 12)]
    random.seed(0)
    script = Script(DataLoader(range(50), 2, sampler=Endless()), stop=3, checkpoint_dir=tmp_path)
    assert isinstance(script.loader.batches._epochs.source, StreamedSource)
    seen = script.run()
    random.seed(1)
    seen += Script(DataLoader(range(50), 2, sampler=kind()), stop=6, checkpoint_dir=tmp_path).run()
    assert seen == expected


def test_the_order_of_ten_million_samples_takes_little_memory():
    script = Script(DataLoader(range(10**7), 16))
    with script.manager:
        script.manager.join()
        tracemalloc.start()
        try:
            next(iter(script.loader))
            assert tracemalloc.get_traced_memory()[1] < 20e6
        finally:
            tracemalloc.stop()


@pytest.mark.parametrize("kind", [np.random.MT19937, np.random.PCG64, np.random.Philox])
def test_numpys_global_state_is_restored_with_any_bit_generator(kind, request):
    before = np.random.get_bit_generator()
    request.addfinalizer(lambda: np.random.set_bit_generator(before))
    np.random.set_bit_generator(kind(0))
    saved, drawn = encode(Randomness(()).get()), np.random.random()
    Randomness(()).set(decode(saved))
    assert np.random.random() == drawn
