"""A script that plans its training from `len(loader)` gets DDP's number, and right means in evaluation."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import ftkit
from ftkit.preparation.prepared import Prepared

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


def test_training_on_a_loader_that_has_reported_its_whole_length_gets_a_warning(script, caplog):
    _, model, optimizer, first, second = script
    train(model, optimizer, first)
    with torch.no_grad():
        len(second)
    train(model, optimizer, second)
    assert "len(loader) was 8" in caplog.text


@pytest.mark.parametrize("sampler_ranks", [1, 2, 4])
def test_a_sampler_for_fewer_ranks_than_the_job_has_gives_ddps_length(sampler_ranks, monkeypatch):
    """Under Fabric and Lightning, schedules and planned epochs were as long as one rank's whole pass."""
    monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: 4)
    with ftkit.Manager(alone=True) as manager:
        loader = DataLoader(DATA, sampler=DistributedSampler(DATA, sampler_ranks, 0))
        assert len(Prepared(manager).loader(loader)) == len(DATA) // 4
