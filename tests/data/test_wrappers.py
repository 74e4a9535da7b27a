"""A rank loads only its own batches through a wrapper, if the wrapper treats each batch by itself."""

import copy
import queue
import random
import threading
from collections import Counter
from contextlib import suppress
from itertools import count

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import ftkit
from ftkit.data import epochs
from ftkit.data.discovery.wrappers import attribute_of_loader, outputs_of
from ftkit.errors import ConfigError
from tests.algorithms.conftest import replicas
from tests.support.planned import ROWS, Augmented, among, assert_equal, network, plain_torch, train

__all__ = ["replicas"]


class Ahead:
    """Changes the next batch before it yields the present one, as timm's default loader does."""

    def __init__(self, loader, change=lambda batch: batch):
        self.loader, self.change = loader, change

    def __len__(self):
        return len(self.loader)

    def __iter__(self):
        ready = []
        for batch in self.loader:
            ready.append(self.change(batch))
            if len(ready) == 2:
                yield ready.pop(0)
        yield from ready


def with_noise(batch):
    return batch + 0.1 * (torch.randn(3) + random.random())


@pytest.mark.parametrize("present", [1, 2, 3])
def test_any_number_of_replicas_trains_on_the_batches_of_ddp(replicas, present):
    start = network()

    def run(manager, _):
        loader = DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS, 1, 0, shuffle=False))
        return train(manager, copy.deepcopy(start), Ahead(loader, torch.Tensor.neg))

    found = replicas(present, run, **among(present))
    expected = plain_torch(start, zip(*((-ROWS[rank::3]).split(4) for rank in range(3)), strict=True))
    for state in found:
        assert_equal(state, expected)


def test_two_replicas_load_each_sample_of_a_later_epoch_once(replicas):
    def run(manager, _):
        loaded = []

        def collate(numbers):
            loaded.extend(numbers)
            return ROWS[numbers]

        def forget_first_epoch():
            if manager.current_step() == 6:
                loaded.clear()

        loader = Ahead(DataLoader(range(len(ROWS)), 4, collate_fn=collate))
        train(manager, network(), loader, epochs=2, after=forget_first_epoch)
        return loaded

    first, second = replicas(2, run, planned_batch=True, expected_replicas=2, min_replicas=2)
    assert sorted(first + second) == [*range(len(ROWS))]


class Crash(Exception):
    pass


def train_alone(workers, folder=None, *, at_step=None, do=None):
    """Train a plan of three on augmented data, and call `do(manager)` once after a step."""
    net, calls = network(), [do]

    def after():
        if manager.current_step() == at_step and calls:
            calls.pop()(manager)

    loader = Ahead(DataLoader(Augmented(), 2, shuffle=True, num_workers=workers), with_noise)
    with suppress(Crash), ftkit.Manager(alone=True, planned_world_size=3, checkpoint_dir=folder) as manager:
        train(manager, net, loader, epochs=2, after=after)
    return net.state_dict()


def save_and_crash(manager):
    assert manager.save_checkpoint()
    raise Crash


@pytest.mark.parametrize("workers", [0, pytest.param(2, marks=pytest.mark.slow)])
def test_random_numbers_of_the_dataset_and_the_wrapper_follow_the_batch(workers, tmp_path):
    """A resume begins a new pass of the wrapper, which then reads ahead at other times."""
    expected = train_alone(0)
    train_alone(workers, tmp_path, at_step=3, do=save_and_crash)
    assert_equal(train_alone(workers, tmp_path), expected)


@pytest.mark.parametrize("begins_as_stream", [True, False])
def test_a_job_keeps_the_way_in_which_it_has_begun_to_read_its_wrapper(
    begins_as_stream, tmp_path, monkeypatch
):
    """The checkpoints of 0.9.0 have read each wrapper as a stream."""

    def choose(is_stream):
        monkeypatch.setattr(epochs, "outputs_of", (lambda *_: []) if is_stream else outputs_of)

    choose(begins_as_stream)
    expected = train_alone(0)
    train_alone(0, tmp_path, at_step=3, do=save_and_crash)
    choose(not begins_as_stream)
    assert_equal(train_alone(0, tmp_path), expected)
    assert not torch.allclose(train_alone(0)["0.weight"], expected["0.weight"])


def mixes(self):
    before = 0
    for batch in self.loader:
        yield batch + before
        before = batch


def counts(self):
    for number, batch in enumerate(self.loader):
        yield batch * (1 + number // 4)


def counts_far(self):
    for number, batch in enumerate(self.loader):
        yield batch * (1 + number // 500)


def counts_in_a_helper(self):
    yield from counts_far(self)


def counts_in_a_tensor(self):
    progress = torch.tensor(0.5)
    for batch in self.loader:
        progress += 1e-6  # The tensor's text stays the same.
        yield batch * (1 + (progress > 0.51))


def counts_with_an_iterator(self):
    numbers = count()
    for batch in self.loader:
        yield batch * (1 + next(numbers) // 500)


def counts_deep_inside(self):
    nested = [[[[[[Counter()]]]]]]
    for batch in self.loader:
        nested[0][0][0][0][0][0]["batches"] += 1
        yield batch * (1 + nested[0][0][0][0][0][0]["batches"] // 500)


class CountingIterator:
    def __init__(self, wrapper):
        self.batches, self.seen = iter(wrapper.loader), {"rows": 0}

    def __iter__(self):
        return self

    def __next__(self):
        self.seen["rows"] += 4
        return next(self.batches) * (1 + self.seen["rows"] // 500)


def counts_in_its_iterator(self):
    return CountingIterator(self)


def swaps(self):
    batches = iter(self.loader)
    for first in batches:
        yield from [*filter(torch.is_tensor, [next(batches, None)]), first]


def draws_late(self):
    yield from map(with_noise, Ahead(self.loader))


def reads_all(self):
    yield from [*self.loader]


def counts_epochs(self):
    self.epoch = getattr(self, "epoch", 0) + 1
    yield from self.loader


def asks_the_sampler(self):
    assert self.loader.sampler
    yield from self.loader


def uses_a_thread(self):
    ready = queue.Queue(1)
    threading.Thread(target=lambda: [*map(ready.put, self.loader), ready.put(None)], daemon=True).start()
    while (batch := ready.get()) is not None:
        yield batch


def hides_the_values(self):
    for _ in self.loader:
        yield None


@pytest.mark.parametrize(
    "method",
    [
        mixes,
        counts,
        counts_far,
        counts_in_a_helper,
        counts_in_a_tensor,
        counts_with_an_iterator,
        counts_deep_inside,
        counts_in_its_iterator,
        swaps,
        draws_late,
        reads_all,
        counts_epochs,
        asks_the_sampler,
        uses_a_thread,
        hides_the_values,
    ],
)
def test_any_other_wrapper_is_read_as_a_stream_and_the_trial_leaves_no_trace(method):
    wrapper = type("Other", (Ahead,), {"__iter__": method})(DataLoader(ROWS, 4, shuffle=True))
    before = dict(vars(wrapper)), random.getstate(), torch.get_rng_state().tolist()
    assert attribute_of_loader(wrapper) == "loader"
    assert not outputs_of(wrapper, "loader")
    assert outputs_of(Ahead(wrapper.loader, with_noise), "loader")
    assert (vars(wrapper), random.getstate(), torch.get_rng_state().tolist()) == before


@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_a_dataset_with_a_generator_of_its_own_is_read_as_a_stream(workers):
    class Private(Augmented):
        def __init__(self):
            self.generator = random.Random(0)

        def __getitem__(self, index):
            return ROWS[index] + self.generator.random()

    assert not outputs_of(Ahead(DataLoader(Private(), 4, num_workers=workers)), "loader")
    assert outputs_of(Ahead(DataLoader(Augmented(), 4, num_workers=workers)), "loader")


def test_a_wrapper_that_drops_a_late_batch_is_told_what_to_do():
    class Filter(Ahead):
        def __iter__(self):
            return (batch for batch in self.loader if not batch.equal(ROWS[40:44]))

    with (
        pytest.raises(ConfigError, match=r"Filter.__iter__.*in the sampler"),
        ftkit.Manager(alone=True) as manager,
    ):
        train(manager, network(), Filter(DataLoader(ROWS, 4)))
