"""A script that plans its training from `len(loader)` gets DDP's number, and right means in evaluation."""

from contextlib import nullcontext

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import ftkit
from ftkit.errors import ConfigError
from ftkit.preparation.prepared import Prepared
from ftkit.runtime.step.refusals import Refusals

DATA = torch.arange(8.0)[:, None]


@pytest.fixture(params=["plain", "framework"])
def script(request, monkeypatch):
    """Yield the objects of a job that is planned for two replicas. The model is in eval mode."""
    monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: 2)
    model = torch.nn.Linear(1, 1).eval()
    optimizer = torch.optim.SGD(model.parameters())
    loaders = [DataLoader(DATA, sampler=DistributedSampler(DATA, 2, 0)) for _ in range(2)]
    with ftkit.Manager(alone=True) as manager:
        if request.param == "plain":
            yield manager, *ftkit.prepare(manager, model, optimizer, *loaders)
        else:
            prepared = Prepared(manager)
            prepared.model(model)
            yield manager, model, prepared.optimizer(optimizer), *map(prepared.loader, loaders)


def train(model, optimizer, loader):
    model.train()
    for x in loader:
        model(x).mean().backward()
        optimizer.step()
    model.eval()


def test_a_training_loader_has_ddps_length_in_every_mode(script):
    manager, model, optimizer, loader, validation = script
    assert len(loader) == 4
    with torch.no_grad():
        next(iter(loader))
        assert len(loader) == 4
    for _ in manager.epochs(2):
        assert len(loader) == 4
        train(model, optimizer, loader)
        with torch.no_grad():
            assert len(loader) == 4
            assert len(validation) == sum(1 for _ in validation) == 8
            assert sum(1 for _ in loader) / len(loader) == 1, "a mean over the training data"
    assert len(loader) == 4


@pytest.mark.parametrize(
    ("length", "each_step", "is_wrong"),
    [(3 * 8, True, True), (3 * 4, True, False), (3 * 8, False, False), (100 * 8, True, False)],
)
@pytest.mark.parametrize("is_read_in_evaluation", [False, True])
def test_only_a_schedule_from_the_whole_length_is_refused(
    monkeypatch, length, each_step, is_wrong, is_read_in_evaluation
):
    monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: 2)
    monkeypatch.setattr(Refusals, "has_several_replicas", True)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, length)
    refused = pytest.raises(ConfigError, match="Prepare the loader first")
    with refused if is_wrong else nullcontext(), ftkit.Manager(alone=True) as manager:
        model, optimizer = ftkit.prepare(manager, model, optimizer)
        if is_read_in_evaluation:
            loader = ftkit.prepare(manager, DataLoader(DATA))
            with torch.no_grad():
                assert len([*loader]) == len(loader) == 8
            ftkit.prepare(manager, schedule)
        else:
            loader, _ = ftkit.prepare(manager, DataLoader(DATA), schedule)
        for _ in manager.epochs(3):
            for x in loader:
                model(x).mean().backward()
                optimizer.step()
                if each_step:
                    schedule.step()
            if not each_step:
                schedule.step()
    assert (manager.current_step() == 1) == is_wrong


@pytest.mark.parametrize("sampler_ranks", [1, 2, 4])
def test_a_sampler_for_fewer_ranks_than_the_job_has_gives_ddps_length(sampler_ranks, monkeypatch):
    """Under Fabric and Lightning, schedules and planned epochs were as long as one rank's whole pass."""
    monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: 4)
    with ftkit.Manager(alone=True) as manager:
        loader = DataLoader(DATA, sampler=DistributedSampler(DATA, sampler_ranks, 0))
        assert len(Prepared(manager).loader(loader)) == len(DATA) // 4
