"""Looking at a batch is not training on it."""

import itertools
import queue
import threading

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import ftkit
from ftkit.errors import ConfigError
from tests.algorithms.conftest import replicas
from tests.data.jobs import Script

__all__ = ["replicas"]

DATA = torch.arange(8)


class Rotating(IterableDataset):
    seed = 0

    def set_epoch(self, epoch):
        self.seed = epoch

    def __iter__(self):
        return iter(DATA.roll(self.seed))


LOADERS = {
    "distributed": lambda _: DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 1, 0)),
    "shuffled": lambda _: DataLoader(DATA, 2, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "stream": lambda _: DataLoader(Rotating(), 2),
    "ftkit": lambda manager: ftkit.DataLoader(manager, DATA, 2),
}


def set_epoch(loader, epoch):
    for part in (getattr(loader, "sampler", None), getattr(loader, "dataset", None)):
        if hasattr(part, "set_epoch"):
            part.set_epoch(10 + epoch)


def peek(loader):
    return next(iter(loader))


@pytest.mark.parametrize("stop", [5, 7, 8, None], ids=["middle", "last batch", "end of epoch", "finished"])
@pytest.mark.parametrize("kind", LOADERS)
def test_a_peek_before_the_loop_moves_nothing_after_a_resume(tmp_path, kind, stop):
    runs = (Script(LOADERS[kind], stop=at, checkpoint_dir=tmp_path) for at in (stop, None))
    seen = [x for script in runs for x in script.run(3, before=peek, head=set_epoch)]
    assert seen == Script(LOADERS[kind]).run(3, head=set_epoch)


@pytest.mark.parametrize("look", [peek, list, lambda loader: [*loader, *loader]], ids=["one", "all", "twice"])
def test_a_look_before_the_loop_leaves_a_sampler_without_set_epoch_as_it_is(tmp_path, look):
    make = LOADERS["distributed"]
    runs = (Script(make, stop=at, fails=[0, 5], checkpoint_dir=tmp_path) for at in (5, None))
    assert [x for script in runs for x in script.run(3, before=look)] == [*make(None).sampler] * 3


def test_a_peek_at_the_head_of_each_epoch_moves_nothing(tmp_path):
    def head(loader, epoch):
        peek(loader)
        set_epoch(loader, epoch)

    make = LOADERS["distributed"]
    runs = (Script(make, stop=at, checkpoint_dir=tmp_path) for at in (5, 7, None))
    assert [x for script in runs for x in script.run(3, head=head)] == Script(make).run(3, head=set_epoch)


def test_a_peek_that_cuts_the_running_loop_short_is_an_error():
    def peeking(loader):
        for batch in loader:
            yield batch
            peek(loader)

    with pytest.raises(ConfigError, match="no_grad"):
        Script(LOADERS["shuffled"]).run(wrap=peeking)


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 4], ids=["two steps", "one step"])
def test_one_replica_may_peek_alone(replicas, size):
    def run(manager, rank):
        generator = torch.Generator().manual_seed(rank)
        script = Script(DataLoader(DATA, size, shuffle=True, generator=generator), manager=manager)
        manager.on_abort(lambda: pytest.fail("a step has failed"))
        return script.run(1, before=peek if rank else id)

    assert sorted(itertools.chain(*replicas(2, run))) == DATA.tolist()


class Ahead:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return (batch for batch, _ in itertools.pairwise(itertools.chain(self.loader, [None])))


class Threaded(Ahead):
    def __iter__(self):
        found = queue.Queue()
        threading.Thread(target=lambda: [*map(found.put, self.loader), found.put(None)]).start()
        while (batch := found.get()) is not None:
            yield batch


@pytest.mark.parametrize("wrapper", [Ahead, Threaded])
def test_a_wrapper_that_reads_ahead_is_refused_until_it_is_prepared(tmp_path, wrapper):
    make = LOADERS["shuffled"]
    with pytest.raises(ConfigError, match="prepare the wrapper"):
        Script(make).run(1, wrap=wrapper)
    runs = (Script(wrapper(make(None)), stop=at, fails=[2, 7], checkpoint_dir=tmp_path) for at in (5, None))
    assert [x for script in runs for x in script.run(3)] == Script(make).run(3)


@pytest.mark.parametrize(
    "wrap",
    [
        lambda loader: itertools.islice(loader, 1, None),
        lambda it: map(torch.cat, zip(*[iter(it)] * 2, strict=True)),
    ],
    ids=["discards", "joins"],
)
def test_a_script_may_discard_or_join_batches(wrap):
    assert Script(DataLoader(DATA, 2)).run(wrap=wrap) == torch.cat([*wrap(DATA.split(2))] * 2).tolist()


def test_a_prepared_wrapper_must_read_all_data():
    with ftkit.Manager(alone=True) as manager:
        with pytest.raises(ConfigError, match="num_replicas=1"):
            ftkit.prepare(manager, Ahead(DataLoader(DATA, sampler=DistributedSampler(DATA, 2, 0))))
        with pytest.raises(ConfigError, match="only the wrapper"):
            ftkit.prepare(manager, Ahead(ftkit.prepare(manager, DataLoader(DATA))))


def test_a_wrapper_that_reads_ahead_of_ftkits_own_loader_is_refused():
    script = Script(lambda manager: ftkit.DataLoader(manager, DATA, 2, epochs=1))
    with pytest.raises(ConfigError, match="prepare the wrapper"), script.manager:
        [*map(script.train, Ahead(script.loader))]


def cycle(loader):
    while True:
        yield from loader


ENDLESS = {
    "sampler": lambda _: DataLoader(DATA, 2, sampler=itertools.cycle(range(8))),
    "lanes": lambda _: DataLoader(ftkit.Lanes(lambda *_: range(8), 1, repeat=True), 2),
    "cycled": LOADERS["shuffled"],
    "ftkit": lambda manager: ftkit.DataLoader(manager, DATA, 2, epochs=None),
}


@pytest.mark.parametrize("kind", ENDLESS)
def test_a_wrapper_that_reads_ahead_of_endless_data_is_refused(kind):
    script = Script(ENDLESS[kind])
    batches = iter(Ahead(cycle(script.loader)))
    with pytest.raises(ConfigError, match="prepare the wrapper"), script.manager:
        [script.train(next(batches)) for _ in script.manager.steps(9)]
    assert len(script.seen) == 4


@pytest.mark.parametrize("kind", ENDLESS)
def test_looks_before_an_endless_loop_are_not_taken_for_a_wrapper(kind):
    script = Script(ENDLESS[kind])
    other = ftkit.prepare(script.manager, DataLoader(DATA, 2))
    with script.manager:
        peek(script.loader)
        batches = cycle(script.loader)
        for step in script.manager.steps(6):
            batch = next(batches)
            if step == 0:
                peek(other)
            script.train(batch)
    assert len(script.seen) == 12
