"""A prepared scheduler gives each sample its rate under plain torch, whichever steps fail."""

import copy
from itertools import islice

import pytest
import torch
from torch.optim.lr_scheduler import ExponentialLR, LinearLR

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


LENGTH, EPOCHS = 3, 3


def train_by_epoch(form, failing, warm_up="none", resumes=False):
    """Return the rates of the committed steps. With `resumes`, a new manager repeats the failed step."""
    rates, saved = [], None
    while True:
        model = torch.nn.Linear(1, 1)
        optimizer, progress = torch.optim.SGD(model.parameters(), lr=1.0), {"batches": 0}
        objects = model, optimizer, ExponentialLR(optimizer, 0.1), ExponentialLR(optimizer, 2.0)
        with ftkit.Manager(alone=True, state={"progress": progress}) as manager:
            model, optimizer, decay, growth = ftkit.prepare(manager, *objects)
            loader = ftkit.DataLoader(manager, torch.ones(LENGTH * EPOCHS, 1), epochs=1)
            if saved is not None:
                manager.join()
                state_of(manager).load(saved)
            while not loader.finished:
                for batch in islice(loader, LENGTH if form in ("slice", "by hand") else None):
                    step = manager.current_step()
                    if form == "before the update" and step and step % LENGTH == 0:
                        decay.step()
                    optimizer.zero_grad()
                    model(batch).sum().backward()
                    if progress["batches"] in failing:
                        manager.report_error(RuntimeError("on purpose"))
                    optimizer.step()
                    rates += [optimizer.param_groups[0]["lr"]] * optimizer.committed
                    progress["batches"] += 1
                    if warm_up == "unguarded" or (warm_up == "guarded" and optimizer.committed):
                        growth.step()
                    counts = {"counter": progress["batches"], "number": step + 1}
                    if (counts | {"current step": manager.current_step()}).get(form, 1) % LENGTH == 0:
                        decay.step()
                    if resumes and not optimizer.committed:
                        saved = copy.deepcopy(state_of(manager).save())
                        break
                if resumes and not optimizer.committed:
                    break
                if form == "slice":
                    decay.step()
                elif form == "by hand":
                    optimizer.param_groups[0]["lr"] *= 0.1
            else:
                return rates


def planned(warm_up, first_steps):
    """Return the rates if the epochs after the first begin at `first_steps`."""
    growth = 1.0 if warm_up == "none" else 2.0
    return [growth**step * 0.1 ** sum(step >= first for first in first_steps) for step in range(9)]


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("warm_up", ["none", "unguarded", "guarded"])
@pytest.mark.parametrize("form", ["slice", "counter"])
@pytest.mark.parametrize(
    ("failing", "first_steps"), [({2}, (3, 5, 8)), ({2, 3}, (3, 4, 7)), ({1}, (2, 5, 8))]
)
def test_an_epoch_that_ends_in_a_failed_step_still_lowers_the_rate(form, warm_up, failing, first_steps):
    """These scripts count their failed steps too, so their later epochs end earlier."""
    assert train_by_epoch(form, failing, warm_up) == pytest.approx(planned(warm_up, first_steps))


def test_a_rate_that_is_set_by_hand_between_two_epochs_is_not_lost():
    assert train_by_epoch("by hand", {2}) == pytest.approx(planned("none", (3, 5, 8)))


@pytest.mark.parametrize("warm_up", ["none", "unguarded"])
@pytest.mark.parametrize("form", ["number", "current step", "before the update"])
@pytest.mark.parametrize("failing", [{2}, {3}, {3, 4}], ids=str)
def test_a_call_that_follows_the_step_number_takes_effect_once(form, failing, warm_up):
    assert train_by_epoch(form, failing, warm_up) == pytest.approx(planned(warm_up, (3, 6)))


def test_a_replica_that_joins_for_the_repeated_step_gets_the_undone_call():
    assert train_by_epoch("counter", {2}, resumes=True) == pytest.approx(planned("none", (3, 5, 8)))
