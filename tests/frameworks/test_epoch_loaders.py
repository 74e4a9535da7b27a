"""A script may prepare a new loader in each epoch, as a curriculum does, and trains as in plain torch."""

import copy
import gc
import weakref
from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset

import ftkit
from ftkit.errors import ConfigError
from ftkit.manager import state_of
from tests.algorithms.conftest import replicas
from tests.support.loop_calls import save_and_crash, sgd, weights
from tests.support.loops import Crash, fail, once, run, script

__all__ = ["replicas", "script"]

SAMPLES = torch.arange(24.0)[:, None] / 24


def train_on(manager, hook):
    """Train on more samples and with larger batches in each epoch. Without a manager, use plain torch."""
    torch.manual_seed(0)
    model = net = nn.Linear(1, 1)
    optimizer, stats = sgd(net), {"seen": []}
    prepare = (lambda loader: ftkit.prepare(manager, loader)) if manager else (lambda loader: loader)
    if manager:
        manager.register_state({"stats": stats})
        model, optimizer = ftkit.prepare(manager, net, optimizer)
    for epoch in manager.epochs(3) if manager else range(3):
        generator = torch.Generator().manual_seed(epoch)
        loader = prepare(DataLoader(SAMPLES[: 8 * (epoch + 1)], epoch + 1, True, generator=generator))
        for index, x in ftkit.enumerate(loader) if manager else enumerate(loader):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            stats["seen"].append(x.flatten().tolist())
            hook(manager, ("before", epoch, index))
            optimizer.step()
            hook(manager, ("after", epoch, index))
        with torch.no_grad():
            assert len([*prepare(DataLoader(SAMPLES, 12))]) == 2
        hook(manager, ("tail", epoch))
    return weights(net), stats


def train(hook=None, **settings):
    with ftkit.Manager(alone=True, **settings) if hook else nullcontext() as manager:
        return train_on(manager, hook or (lambda *_: None))


def test_failed_steps_change_nothing():
    assert train(once(("before", 0, 0), ("before", 1, 0), ("before", 1, 7), do=fail)) == train()


@pytest.mark.parametrize("point", [("after", 1, 2), ("after", 1, 7), ("tail", 1)])
def test_a_resume_continues_within_the_new_loader(point, tmp_path):
    with pytest.raises(Crash):
        train(once(point, do=save_and_crash), checkpoint_dir=tmp_path)
    assert train(once(("after", 1, 0), do=pytest.fail), checkpoint_dir=tmp_path) == train()


@pytest.mark.parametrize("source", [("after", 0, 5), ("after", 2, 3), ("tail", 1)])
def test_a_suspended_replica_continues_in_the_loader_of_the_jobs_epoch(source):
    states = []
    train(once(source, do=lambda manager: states.append(copy.deepcopy(state_of(manager).save()))))
    assert train(once(("after", 0, 1), do=lambda manager: state_of(manager).load(states[0]))) == train()


def test_a_replica_that_has_missed_epochs_does_not_shuffle_as_in_the_first_one():
    def orders(state=None):
        torch.manual_seed(0)
        net, found, states = nn.Linear(1, 1), [], []
        with ftkit.Manager(alone=True) as manager:
            model, optimizer = ftkit.prepare(manager, net, sgd(net))
            if state:
                manager.join()
                state_of(manager).load(state)
            for _ in manager.epochs(3):
                states.append(copy.deepcopy(state_of(manager).save()))
                for x in ftkit.prepare(manager, DataLoader(SAMPLES, 24, shuffle=True)):
                    run(model, optimizer, [x])
                    found.append(tuple(x.flatten().tolist()))
        return found, states

    first, states = orders()
    later, _ = orders(states[1])
    assert len(later) == 2
    assert len({first[0], *later}) == 3


def test_the_data_of_earlier_epochs_is_released(script):
    manager, model, optimizer = script[0], *ftkit.prepare(*script)
    datasets = []
    for _ in manager.epochs(4):
        dataset = Subset(SAMPLES, range(2))
        datasets.append(weakref.ref(dataset))
        run(model, optimizer, ftkit.prepare(manager, DataLoader(dataset)))
    gc.collect()
    assert [dataset() is None for dataset in datasets[:3]] == [True] * 3


def test_training_on_the_loader_of_an_earlier_epoch_is_refused(script):
    """A replica that restarts in the later epoch would skip the line that has created it."""
    manager, model, optimizer = script[0], *ftkit.prepare(*script)
    epochs = manager.epochs(2)
    next(epochs)
    loader = ftkit.prepare(manager, DataLoader(SAMPLES, 12))
    run(model, optimizer, loader)
    next(epochs)
    with pytest.raises(ConfigError, match="in each epoch"):
        run(model, optimizer, loader)


@pytest.mark.slow
def test_replicas_share_each_new_loader_through_a_failed_step(replicas):
    def train_rank(manager, rank):
        return train_on(manager, once(("before", 1, 1), do=fail) if rank else lambda *_: None)

    first, second = replicas(2, train_rank)
    assert first[0] == second[0]
    seen = sorted(x for _, stats in (first, second) for batch in stats["seen"] for x in batch)
    assert seen == sorted(x for size in (8, 16, 24) for x in SAMPLES[:size].flatten().tolist())


@pytest.mark.parametrize("trains_on_new_ones", [True, False])
def test_an_unread_first_loader_is_no_mistake_if_the_epochs_have_their_own(trains_on_new_ones, caplog):
    """A script may prepare its first loader only for the length. One for validation does not replace it."""
    original, net = DataLoader(SAMPLES, 4), nn.Linear(1, 1)
    with ftkit.Manager(alone=True) as manager:
        model, optimizer, _ = ftkit.prepare(manager, net, sgd(net), original)
        for _ in manager.epochs(2):
            for x in ftkit.prepare(manager, DataLoader(SAMPLES, 4)) if trains_on_new_ones else original:
                optimizer.zero_grad()
                model(x).mean().backward()
                optimizer.step()
            with torch.no_grad():
                assert len([*ftkit.prepare(manager, DataLoader(SAMPLES, 12))]) == 2
    assert ("without reading the prepared loader" in caplog.text) != trains_on_new_ones
