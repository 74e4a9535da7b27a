"""The batches of a framework's loader, compared with those that the framework gives its ranks under DDP."""

import multiprocessing
import random

import pytest
import torch
from accelerate import DataLoaderConfiguration
from torch.utils.data import (
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
)

from ftkit.core.place import StreamPosition
from ftkit.data.samples.stream import Stream
from ftkit.errors import ConfigError, JobMismatch
from tests.support.batches import CASES, DATA, LIGHTNING, SIZE, Job, Process, case, samples, under_ddp


class Shuffled(IterableDataset):
    """Shuffles with the global generator."""

    def __iter__(self):
        return iter(random.sample(DATA, SIZE))


@pytest.mark.parametrize(("framework", "name"), CASES)
def test_each_step_has_the_batches_of_ddp(framework, name):
    job, expected = case(framework, name)
    assert [job.epoch() for _ in range(4)] == expected
    assert expected[0] != expected[1]
    if "stream" not in name:
        assert len(job.batches) == len(expected[0])


@pytest.mark.parametrize("num_before", [0, 1])
@pytest.mark.parametrize(("framework", "name"), CASES)
def test_a_replica_that_is_replaced_at_once_changes_no_step(framework, name, num_before):
    job, expected = case(framework, name)
    found = [job.epoch(), [job.step() for _ in range(num_before)]]
    job.kill(0)
    job.join(0)
    found[1] += job.epoch()
    assert [*found, job.epoch(), job.epoch()] == expected


@pytest.mark.parametrize(("framework", "name"), CASES)
def test_no_sample_is_lost_or_repeated_while_the_number_of_replicas_changes(framework, name):
    job, expected = case(framework, name)
    found = [[job.step()]]
    job.kill(1)
    found[0] += job.epoch()
    found.append([job.step()])
    job.join(1)
    found[1] += job.epoch()
    job.join(2)
    found += [job.epoch(), job.epoch()]
    assert [*map(samples, found)] == [*map(samples, expected)]


def test_the_batch_of_a_replica_that_dies_in_a_committed_step_is_assigned_again():
    job, expected = case("lightning", "shuffled")
    first, lost = job.draw()
    job.world.lose(job.replicas.pop(1).manager)
    job.replicas[0].manager.commit()
    rest = job.epoch()
    assert rest[0] == [lost]
    assert samples([[first], *rest]) == samples(expected[0])


def test_the_last_step_of_an_epoch_is_repeated_if_a_replica_has_died():
    job, _ = case("lightning", "drop_last")
    job.step()
    survivor = job.replicas[0]
    survivor.manager.start_step()
    job.world.lose(job.replicas[1].manager)
    next(survivor.batches)
    assert "has died" in str(survivor.manager.errors[0])


def test_a_filler_has_no_weight():
    job = Job(LIGHTNING["drop_last"])
    job.join(2)
    job.step()
    assert job.draw()[1:] == [None, None]
    assert [process.manager.weight for process in job.replicas.values()] == [1.0, 0.0, 0.0]


def test_a_filler_that_follows_a_real_batch_in_its_step_counts_like_padding():
    """The rank's gradient includes the filler, so a smaller weight would also shrink its real batch."""
    job = Job(LIGHTNING["drop_last"])
    job.join(2)
    assert None not in job.draw()
    assert job.draw()[1:] == [None, None]
    assert [process.manager.weight for process in job.replicas.values()] == [2.0, 2.0, 2.0]


def test_a_stream_that_shuffles_with_the_global_generator_keeps_all_samples_after_a_kill():
    job = Job(lambda _: DataLoader(Shuffled(), 3), splits=DataLoaderConfiguration())
    found = [job.epoch(), [job.step()]]
    job.kill(0)
    job.join(0)
    with job.replicas[0].running():
        random.seed(99)
    found[1] += job.epoch()
    found += [job.epoch(), job.epoch()]
    for steps in found:  # Accelerate pads the last step with the first sample
        assert samples(steps) == sorted([*DATA, steps[0][0][0]])
    assert len({str(steps) for steps in found}) == 4


@pytest.mark.parametrize(
    "make",
    [lambda: DataLoader(DATA, 4, shuffle=True), lambda: DataLoader(Shuffled(), 4)],
    ids=["map", "stream"],
)
def test_a_loader_that_is_not_sharded_is_read_whole_and_a_joiner_skips_to_the_position(make):
    expected = under_ddp(lambda _: make(), lambda loader, epoch: None)
    job = Job(lambda _: make())
    found = [job.epoch(), [job.step()]]
    job.kill(1)
    job.join(1)
    found[1] += job.epoch()
    assert [*found, job.epoch(), job.epoch()] == expected


def test_a_seed_that_a_stream_changes_in_each_epoch_takes_effect():
    class Reseeded(IterableDataset):
        def __init__(self):
            self.set_epoch(0)

        def set_epoch(self, epoch):
            self.seed = epoch

        def __iter__(self):
            return iter(random.Random(self.seed).sample(DATA, 12))

    job = Job(lambda _: DataLoader(Reseeded(), 3), splits=DataLoaderConfiguration())
    for epoch in range(3):
        assert [x for step in job.epoch() for batch in step for x in batch] == random.Random(epoch).sample(
            DATA, 12
        )


def alone(loader, **options):
    return Job(lambda _: loader, size=1, **options)


class Scaled(DataLoader):
    factor = 2
    num_ended = 0

    def __iter__(self):
        for batch in super().__iter__():
            yield batch * self.factor
        self.num_ended += 1


def test_a_subclass_keeps_its_type_its_attributes_and_its_iter():
    loader = Scaled(DATA, 5, sampler=DistributedSampler(DATA, 1, 0))
    job = alone(loader)
    assert isinstance(job.batches, Scaled)
    assert samples(job.epoch()) == [2 * x for x in DATA]
    job.batches.factor = 3
    assert samples(job.epoch()) == [3 * x for x in DATA]
    assert (loader.factor, job.batches.num_ended, job.batches.batch_size) == (3, 2, 5)
    assert job.batches.batch_sampler.sampler is vars(job.batches)["sampler"] is loader.sampler


def test_an_iter_that_drops_batches_is_refused():
    class Filtered(DataLoader):
        def __iter__(self):
            return (batch for batch in super().__iter__() if 0 not in batch)

    with pytest.raises(ConfigError, match=r"Filtered\.__iter__"):
        alone(Filtered(DATA, 5, sampler=DistributedSampler(DATA, 1, 0))).epoch()


class Offset(Dataset):
    offset = 0

    def __len__(self):
        return SIZE

    def __getitems__(self, indices):
        return [index + self.offset for index in indices]


@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("persistent", [False, True])
def test_workers_see_a_change_to_the_dataset_in_the_next_epoch_unless_they_are_persistent(persistent):
    data, before = Offset(), set(multiprocessing.active_children())
    sampler = DistributedSampler(data, 1, 0)
    job = alone(DataLoader(data, 4, sampler=sampler, num_workers=1, persistent_workers=persistent))
    first = [job.step()]
    for _ in range(5):  # each failed step discards prefetched batches, also after the sampler has ended
        failed = job.draw()
        job.replicas[0].manager.abort()
        first.append(job.step())
        assert first[-1] == failed
    assert samples(first) == DATA
    assert len(set(multiprocessing.active_children()) - before) == persistent
    data.offset = 100
    assert samples(job.epoch()) == [x + 100 * (not persistent) for x in DATA]
    job.batches._epochs.close()
    assert set(multiprocessing.active_children()) <= before


def test_the_global_generator_advances_as_under_ddp():
    job = Job(LIGHTNING["shuffled"])
    job.step()
    job.kill(1)
    job.epoch()
    plain = Process(LIGHTNING["shuffled"], 0)
    with plain.running():
        list(plain.loader)
    assert torch.equal(job.replicas[0].states[0], plain.states[0])


@pytest.mark.parametrize("by_framework", [False, True])
def test_after_a_truncated_epoch_the_next_epoch_starts_from_its_beginning(by_framework):
    _, expected = case("lightning", "shuffled")
    epoch = 0
    job = Job(LIGHTNING["shuffled"], **({"epoch_of": lambda: epoch} if by_framework else {"restarts": True}))
    for epoch in range(3):
        for process in job.replicas.values():
            iter(process.batches)
        assert job.step() == expected[epoch][0]


def test_a_loader_that_is_rebuilt_after_the_heal_continues_in_the_order_of_the_peers():
    job, expected = case("lightning", "weighted")
    found = [job.epoch(), [job.step()]]
    job.kill(1)
    job.join(1)
    job.replicas[1].batches.replace(LIGHTNING["weighted"](1))
    found[1] += job.epoch()
    assert found == expected[:2]


def test_a_checkpoint_that_counts_samples_resumes_in_its_own_order():
    stream = Stream(SIZE, seed=11)
    state = stream.state_dict(StreamPosition(SIZE + 12, holes=((SIZE + 2, SIZE + 5),)), batch_size=5)
    job = Job(LIGHTNING["shuffled"])
    for process in job.replicas.values():
        process.batches.load_state_dict(state)
    steps = [job.step()]
    job.kill(1)
    job.join(1)
    steps += job.epoch() + job.epoch()
    found = [x for step in steps for batch in step if batch is not None for x in batch]
    assert found == stream.indices([(SIZE + 2, SIZE + 5), (SIZE + 12, 3 * SIZE)])


def test_a_checkpoint_that_counts_the_batches_of_a_stream_resumes_there():
    class Plain(IterableDataset):
        def __iter__(self):
            return iter(DATA)

    job = Job(lambda _: DataLoader(Plain(), 2), splits=DataLoaderConfiguration())
    for process in job.replicas.values():
        process.batches.load_state_dict({"read": 4})
    assert job.step() == [[8, 9], [10, 11]]


def test_a_checkpoint_resumes_with_another_planned_size_and_refuses_other_data():
    job, expected = case("lightning", "shuffled")
    first = job.step()
    state = job.batches.state_dict()
    resumed = alone(DataLoader(DATA, 5, sampler=DistributedSampler(DATA, 1, 0)))
    resumed.batches.load_state_dict(state)
    assert samples([first, *resumed.epoch()]) == samples(expected[0])
    other = alone(DataLoader(DATA * 2, 5, sampler=DistributedSampler(DATA * 2, 1, 0)))
    other.batches.load_state_dict(state)
    with pytest.raises(JobMismatch, match="same dataset"):
        other.step()
