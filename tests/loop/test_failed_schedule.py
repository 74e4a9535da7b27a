"""A prepared scheduler gives each sample its rate under plain torch, whichever steps fail."""

import pytest
import torch
from torch.optim.lr_scheduler import LinearLR

import ftkit
from ftkit.manager import state_of
from tests.support.turns import LOADERS, SAMPLES


def plain_loop(manager, loader):
    return loader


def in_epochs(manager, loader):
    for _ in manager.epochs(1):
        yield from loader


def parts():
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    return model, optimizer, LinearLR(optimizer, 0.1, total_iters=8)


def rates_under_torch():
    _, optimizer, scheduler = parts()
    rates = []
    for _ in SAMPLES:
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


def train(manager, batches, failing, after_step):
    model, optimizer, scheduler = ftkit.prepare(manager, *parts())
    rates = []
    for attempt, batch in enumerate(batches()):
        optimizer.zero_grad()
        model(batch).sum().backward()
        if attempt in failing:
            manager.report_error(RuntimeError("on purpose"))
        optimizer.step()
        rates += [optimizer.param_groups[0]["lr"]] * optimizer.committed
        after_step(optimizer, scheduler)
    return rates


@pytest.mark.filterwarnings("ignore:Detected call of")  # torch warns if the first update is skipped.
@pytest.mark.parametrize("is_guarded", [False, True], ids=["unguarded", "guarded"])
@pytest.mark.parametrize("failing", [{0}, {2}, {2, 3}, {1, 4}, {5}], ids=str)
@pytest.mark.parametrize("loop", [plain_loop, in_epochs])
@pytest.mark.parametrize("loader", LOADERS)
def test_a_failed_step_does_not_advance_the_schedule(loader, loop, failing, is_guarded):
    def after_step(optimizer, scheduler):
        if optimizer.committed or not is_guarded:
            scheduler.step()

    def batches():
        own = ftkit.DataLoader(manager, SAMPLES, shuffle=False, epochs=1) if loader == "ftkit" else None
        return loop(manager, LOADERS[loader](manager) if own is None else own)

    with ftkit.Manager(alone=True) as manager:
        assert train(manager, batches, failing, after_step) == pytest.approx(rates_under_torch())


def test_a_state_that_is_saved_after_a_failed_step_has_the_schedule_of_the_committed_steps():
    """A joiner may receive the state before this replica asks for its next batch."""
    positions = []

    def after_step(optimizer, scheduler):
        scheduler.step()
        state_of(manager).save()
        positions.append(scheduler.last_epoch - manager.current_step())

    with ftkit.Manager(alone=True) as manager:
        train(manager, lambda: ftkit.DataLoader(manager, SAMPLES, epochs=1), {2}, after_step)
    assert positions == [0] * 7


def test_a_call_after_the_loop_stays_although_the_last_step_has_failed_once():
    with ftkit.Manager(alone=True) as manager:
        schedulers = []
        loader = ftkit.DataLoader(manager, SAMPLES, epochs=1)
        train(manager, lambda: loader, {len(SAMPLES) - 1}, lambda _, scheduler: schedulers.append(scheduler))
        schedulers[0].step()
        state_of(manager).save()
        assert schedulers[0].last_epoch == 1
