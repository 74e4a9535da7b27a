"""A replica with another order stops before it contributes, and random augmentation stops nobody."""

import itertools
import random
import threading
from functools import partial

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, IterableDataset, Subset

import ftkit
from ftkit.data.discovery.fingerprints import agreement, record
from ftkit.errors import ConfigError, JobMismatch
from ftkit.runtime.step.channel import Channel
from tests.algorithms.conftest import replicas
from tests.data.jobs import Script
from tests.support.counters import plain

__all__ = ["replicas"]

SIZE = 48
TOKENS = torch.randint(1000, (4096, 64), generator=torch.Generator().manual_seed(0))


def masked(ids):
    mask = torch.rand(len(ids), 64) < 0.15
    tokens = TOKENS[ids]
    return {"x": tokens.masked_fill(mask, 0), "y": tokens.masked_fill(~mask, -100), "mask": tokens >= 0}


BATCHES = {
    "images": lambda ids: (torch.rand(len(ids), 3, 4, 4).bfloat16(), ids % 10),
    "masked tokens": masked,
    "records": lambda ids: [{"text": f"row {i}", "noise": random.random()} for i in ids.tolist()],
}


@pytest.mark.parametrize("kind", BATCHES)
def test_fingerprints_tell_augmentation_from_another_order(kind):
    def read(order):
        found = {}
        for position, ids in enumerate(order.split(8)):
            record(found, position, BATCHES[kind](ids))
        return found

    torch.manual_seed(0)
    for _ in range(10):
        order, other = torch.randperm(4096)[:128].chunk(2)
        assert max(agreement(read(order), read(order)).values()) > 0.6
        assert max(agreement(read(order), read(other)).values()) < 0.6


class Hidden(IterableDataset):
    """Takes the seed of each epoch from an iterator, which ftkit cannot restore."""

    def __init__(self, seeds):
        self.seeds = iter(seeds)

    def set_epoch(self, epoch):
        pass

    def __len__(self):
        return SIZE

    def __iter__(self):
        return iter(random.Random(next(self.seeds)).sample(range(SIZE), SIZE))


class Listed(Hidden):
    """Gives the same order whenever an epoch is opened.

    The test's threads share the global generators, so ftkit may suspect the sampler of a draw and rerun it.
    """

    def __init__(self, seeds):
        self.seeds, self.epoch = seeds, 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(Hidden([self.seeds[self.epoch]]))


def loader_of(role, seeds):
    return (
        DataLoader(Hidden(seeds), 4)
        if role == "stream"
        else DataLoader(range(SIZE), 4, sampler=Listed(seeds))
    )


@pytest.mark.slow
@pytest.mark.parametrize("role", ["stream", "sampler"])
def test_a_replica_that_begins_an_epoch_in_another_order_stops_and_no_sample_is_lost(replicas, role):
    def head(loader, epoch):
        if role == "sampler":
            loader.sampler.set_epoch(epoch)

    def run(manager, rank):
        script = Script(loader_of(role, [0, 1 + rank]), manager=manager)
        if rank == 0:
            return script.run(head=head)
        with pytest.raises(JobMismatch, match="r1 yields other batches in epoch 1 than r0"):
            script.run(head=head)
        return script.seen

    first, second = replicas(2, run, min_replicas=1, expected_replicas=2)
    assert len(second) == SIZE // 2
    assert sorted(first[: SIZE // 2] + second) == [*range(SIZE)]
    assert first[SIZE // 2 :] == [*Hidden([1])][: SIZE // 2]  # The epoch keeps its number of steps.


@pytest.mark.slow
def test_a_joiner_with_another_order_commits_nothing_and_its_peer_trains_on(replicas, etcd_url, job):
    class Endless(Hidden):
        def __iter__(self):
            generator = random.Random(next(self.seeds))
            return (generator.randrange(1000) for _ in itertools.count())

    has_stopped = threading.Event()

    def run(manager, rank):
        script = Script(DataLoader(Endless([0]), 4), manager=manager)
        batches = iter(script.loader)
        for _ in range(3):
            script.train(next(batches))
        if rank == 0:
            while not has_stopped.wait(0.02):
                script.train(next(batches))
            before = len(script.seen)
            for _ in range(3):
                script.train(next(batches))
            return len(script.seen) > before
        with pytest.raises(OSError, match="on purpose"), manager:
            raise OSError("on purpose")
        again = ftkit.Manager(etcd=etcd_url, job=job, replica_id="r2", handle_sigterm=False)
        script = Script(DataLoader(Endless([1]), 4), manager=again)
        with pytest.raises(JobMismatch, match="r2 yields other batches"), again:
            [script.train(batch) for batch in itertools.islice(script.loader, 20)]
        has_stopped.set()
        return script.seen

    assert replicas(2, run, min_replicas=1, expected_replicas=2) == [True, []]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_a_resume_of_augmented_data_stops_only_for_another_order(
    replicas, tmp_path, job, caplog, monkeypatch, seed
):
    def run(seeds, **options):
        loader = DataLoader(
            Hidden(seeds), 4, collate_fn=lambda ids: (random.Random().random(), torch.tensor(ids))
        )
        return Script(loader, **options).run(wrap=lambda batches: (ids for _, ids in batches))

    steps, all_gather = set(), Channel.all_gather

    def counted(self, *args, **kwargs):
        steps.add(self._step.rank.version.step)
        return all_gather(self, *args, **kwargs)

    monkeypatch.setattr(Channel, "all_gather", counted)
    replicas(2, lambda manager, _: run([0, 1], manager=manager, stop=9), checkpoint_dir=str(tmp_path))
    assert steps == {0, 6}, "only the first step of an epoch compares"
    if seed == 1:
        assert run([seed], checkpoint_dir=tmp_path, job=job) == [*Hidden([1])][24:]
        assert not any(words in caplog.text for words in ("differ", "changed", "could not check"))
    else:
        with pytest.raises(JobMismatch, match=r"other batches in epoch 1 .*batch\[1\]"):
            run([seed], checkpoint_dir=tmp_path, job=job)


class Shift:
    """Adds a random multiple of `SIZE` to each value, so that no field of a batch stays as it was."""

    def __init__(self, generator):
        self.generator = generator

    def apply(self, value):
        is_torch = isinstance(self.generator, torch.Generator)
        drawn = torch.rand((), generator=self.generator) if is_torch else self.generator.random()
        return value + SIZE * int(1000 * drawn)


class Augmented(IterableDataset):
    def __init__(self, *transforms):
        self.transforms = transforms

    def set_epoch(self, epoch):
        pass

    def __iter__(self):
        values = iter(range(SIZE))
        for transform in self.transforms:
            values = map(transform, values)
        return values


def collate(values, shift):
    return torch.tensor([*map(shift.apply, values)])


AUGMENTED = {
    "python": lambda: DataLoader(Augmented(Shift(random.Random(0)).apply), 4),
    "torch": lambda: DataLoader(Augmented(Shift(torch.Generator().manual_seed(0)).apply), 4),
    "numpy": lambda: DataLoader(
        Augmented(), 4, collate_fn=partial(collate, shift=Shift(np.random.default_rng(0)))
    ),
}


@pytest.mark.slow
def test_a_seeded_transform_that_changes_every_field_stops_nobody(replicas, tmp_path, job, caplog):
    """The first replicas agree on each value, because they have read equally often. A new process has not."""
    create = AUGMENTED["python"]
    replicas(2, lambda one, _: Script(create(), manager=one, stop=9).run(), checkpoint_dir=str(tmp_path))
    assert Script(create(), checkpoint_dir=tmp_path, job=job).run() == plain(create(), 2)[SIZE + 24 :]
    assert "other batches" not in caplog.text


@pytest.mark.parametrize("kind", AUGMENTED)
def test_the_generator_of_a_transform_continues_as_in_plain_torch(kind, tmp_path):
    create = AUGMENTED[kind]
    runs = [Script(create(), stop=stop, checkpoint_dir=tmp_path).run(3) for stop in (15, 24, None)]
    assert [*itertools.chain(*runs)] == plain(create(), 3)


def test_a_generator_that_the_stream_does_not_use_is_left_alone(tmp_path):
    for stop in (15, None):
        stream = Augmented()
        stream.model = Shift(random.Random(stop))
        before = stream.model.generator.getstate()
        Script(DataLoader(stream, 4), stop=stop, checkpoint_dir=tmp_path).run()
        assert stream.model.generator.getstate() == before


def test_batches_that_cannot_be_compared_are_reported_once(tmp_path, caplog):
    for stop in (3, None):
        loader = DataLoader(Hidden([0, 0]), 4, collate_fn=iter)
        script = Script(loader, stop=stop, checkpoint_dir=tmp_path)
        script.run(wrap=lambda batches: (torch.tensor([*ids]) for ids in batches))
    assert caplog.text.count("could not check") == 1


@pytest.mark.slow
def test_replicas_whose_samplers_divide_the_data_all_stop_before_the_first_commit(replicas):
    def run(manager, rank):
        script = Script(DataLoader(range(SIZE), 4, sampler=range(rank, SIZE, 2)), manager=manager)
        with pytest.raises(ConfigError, match="already divided the loader 'data0'"):
            script.run()
        return script.seen

    assert replicas(2, run) == [[], []]


class Files:
    def __init__(self, folder, first):
        self.paths = [f"{folder}/{number}.jpg" for number in range(first, first + SIZE)]

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return index


DATASETS = {
    "subset": lambda folder, first: Subset(range(1000), range(first, first + SIZE)),
    "files": Files,
    "joined": lambda folder, first: ConcatDataset([torch.arange(2), Files(folder, first)]),
}


@pytest.mark.parametrize("first", [0, 100])
@pytest.mark.parametrize("kind", DATASETS)
def test_equal_indices_do_not_hide_another_dataset(kind, first, tmp_path, caplog):
    for stop, dataset in (3, DATASETS[kind]("/one", 0)), (None, DATASETS[kind]("/other", first)):
        Script(DataLoader(dataset, 4, collate_fn=torch.tensor), stop=stop, checkpoint_dir=tmp_path).run(1)
    assert ("other values in: dataset" in caplog.text) == bool(first)


def test_one_matching_part_of_a_batch_does_not_hide_the_other(tmp_path, caplog):
    for seed, stop in enumerate((5, None)):
        streams = (DataLoader(Hidden([own]), 4) for own in (7, seed))
        batches = [({"ids": one}, {"ids": other}) for one, other in zip(*streams, strict=True)]
        Script(batches, stop=stop, checkpoint_dir=tmp_path).run(1, wrap=lambda it: (a["ids"] for a, _ in it))
    assert "other values in: batch[1]." in caplog.text
