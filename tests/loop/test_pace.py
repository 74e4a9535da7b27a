"""Schedules and batch indices follow the plan, although an absent replica makes the epochs longer."""

import itertools

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR, StepLR
from torch.utils.data import DataLoader

import ftkit
from ftkit.loop.pace import Batch, Pace, Rest
from tests.support.loops import DATA, Crash, fail, once

SCHEDULES = {
    "polynomial": lambda optimizer: LambdaLR(optimizer, lambda step: (1 - step / 12) ** 0.9),
    "one cycle": lambda optimizer: OneCycleLR(optimizer, 0.1, 12, anneal_strategy="linear"),
    "each epoch": lambda optimizer: StepLR(optimizer, 1),
}


@pytest.fixture(autouse=True)
def _one_of_two_replicas(monkeypatch):
    monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: 2)


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(DATA)


def train(kind, source="torch", hook=lambda *_: None, **settings):
    """Train for three epochs of four planned steps. Return the rate and the index of each step."""
    model, log = torch.nn.Linear(1, 1), {"rates": [], "indices": []}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ftkit.Manager(alone=True, state={"log": log}, **settings) as manager:
        model, optimizer, schedule = ftkit.prepare(manager, model, optimizer, SCHEDULES[kind](optimizer))
        if source in ("torch", "stream"):
            loader = ftkit.prepare(manager, DataLoader(DATA if source == "torch" else Stream()))
        else:
            loader = ftkit.DataLoader(manager, DATA, epochs=3 if source == "one loop" else None)
        for _ in [0] if source == "one loop" else manager.epochs(3):
            for index, x in ftkit.enumerate((batch for batch in loader), 1):
                log["rates"].append(optimizer.param_groups[0]["lr"])
                log["indices"].append(index)
                model(x).mean().backward()
                hook(manager, ("before", manager.current_step()))
                optimizer.step()
                if kind != "each epoch":
                    schedule.step()
                hook(manager, ("after", manager.current_step()))
            if kind == "each epoch":
                schedule.step()
    return log["rates"], log["indices"]


def planned_rates(kind):
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.1)
    schedule, rates = SCHEDULES[kind](optimizer), []
    for _ in range(12):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        schedule.step()
    return rates


@pytest.mark.parametrize("source", ["torch", "ftkit", "one loop"])
@pytest.mark.parametrize("kind", ["polynomial", "one cycle"])
def test_a_schedule_waits_at_its_last_planned_rate(kind, source, caplog):
    planned = planned_rates(kind)
    assert train(kind, source, planned_epochs=True)[0] == planned
    assert "more steps than" not in caplog.text
    assert train(kind, source)[0] == planned + planned[-1:] * 12
    assert caplog.text.count("Set planned_epochs=True") == 1


@pytest.mark.parametrize("is_planned", [False, True])
def test_a_longer_epoch_in_a_loop_over_range_warns_once(is_planned, caplog):
    """ftkit cannot hold a scheduler there, because it does not know the number of epochs."""
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ftkit.Manager(alone=True, planned_epochs=is_planned) as manager:
        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, DataLoader(DATA))
        for _ in range(3):
            for x in loader:
                model(x).mean().backward()
                optimizer.step()
        assert manager.current_step() == (12 if is_planned else 24)
    assert caplog.text.count("Set planned_epochs=True") == (not is_planned)


@pytest.mark.parametrize(("planned", "has_schedule"), [(2, True), (2, False), (1, True)])
def test_a_schedule_over_the_only_pass_of_a_stream_warns_of_an_absence(
    planned, has_schedule, monkeypatch, caplog
):
    monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: planned)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ftkit.Manager(alone=True) as manager:
        if has_schedule:
            ftkit.prepare(manager, SCHEDULES["polynomial"](optimizer))
        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, DataLoader(Stream()))
        for _ in manager.epochs(1):
            for x in loader:
                model(x).mean().backward()
                optimizer.step()
    assert caplog.text.count("cannot hold a scheduler") == (planned == 2 and has_schedule)


def test_a_schedule_over_a_stream_waits_at_its_last_planned_rate_also_after_a_resume(tmp_path, caplog):
    """The first pass tells the stream's length. Beyond its plan, this schedule would have a complex rate."""

    def stop(manager):
        manager.save_checkpoint()
        raise Crash

    planned = planned_rates("polynomial")
    with pytest.raises(Crash):
        train("polynomial", "stream", once(("after", 10), do=stop), checkpoint_dir=tmp_path)
    assert train("polynomial", "stream", checkpoint_dir=tmp_path)[0] == planned + planned[-1:] * 12
    assert "cannot hold" not in caplog.text


@pytest.mark.parametrize("per_step", [1, 2, 3])
def test_a_stream_whose_passes_grow_holds_no_schedule_without_an_absence(per_step):
    pace = Pace()
    for epoch, length in enumerate((4, 7, 20)):
        for number in range(1, length + 1):
            pace.draw(Batch(number, 0, number == length, 2 - epoch, number - 0.5 * (number == length)))
            if number % per_step == 0 or number == length:
                pace.commit()
                assert not pace.waits


def test_a_finished_job_says_why_the_variables_of_its_loop_are_missing(tmp_path, caplog):
    """The advice must work: a dict in the state has the values of the first run."""
    first = train("each epoch", checkpoint_dir=tmp_path)
    assert "skipping the loop" not in caplog.text
    assert train("each epoch", checkpoint_dir=tmp_path) == first
    assert "already completed its 3 epochs. Variables that only the loop sets" in caplog.text


def test_a_schedule_over_epochs_does_not_wait():
    assert train("each epoch")[0] == pytest.approx([0.1] * 8 + [0.01] * 8 + [0.001] * 8)


@pytest.mark.parametrize("source", ["torch", "ftkit"])
@pytest.mark.parametrize("step", [6, 14])
def test_rates_and_indices_survive_a_failed_step_and_a_resume(source, step, tmp_path):
    def stop(manager):
        manager.save_checkpoint()
        raise Crash

    with pytest.raises(Crash):
        train("polynomial", source, once(("after", step), do=stop), checkpoint_dir=tmp_path)
    rates, indices = train("polynomial", source, once(("before", 18), do=fail), checkpoint_dir=tmp_path)
    assert rates == train("polynomial", source)[0]
    assert indices == [*range(1, 9)] * 3


def test_other_iterables_are_counted_as_by_python():
    assert [*ftkit.enumerate("ab", start=3)] == [(3, "a"), (4, "b")]


@pytest.mark.parametrize("keeps_rest", [False, True])
@pytest.mark.parametrize("per_step", [1, 2, 3])
def test_accumulation_never_takes_a_schedule_past_its_plan(per_step, keeps_rest):
    """A script either steps on the batches that remain at the end of an epoch, or drops them."""

    def advances(lengths, planned):
        pace, count = Pace(), 0
        for epoch, length in enumerate(lengths):
            for number in range(1, length + 1):
                pace.draw(Batch(number, planned, number == length, 2 - epoch))
                if number % per_step == 0 or (keeps_rest and number == length):
                    pace.commit()
                    count += not pace.waits
        return count

    for planned in (6, 7, 8):
        plan = 3 * (-(-planned // per_step) if keeps_rest else planned // per_step)
        assert advances([planned] * 3, planned) == plan
        for lengths in itertools.product(range(planned, planned + 5), repeat=3):
            assert plan - 3 * (per_step > 1) <= advances(lengths, planned) <= plan, (planned, lengths)


def waits_in_steps(pace, rest, per_step, planned, lengths):
    """Return for each step whether the schedulers wait after it. The counts pass through a stored state."""
    found, num_drawn = [], 0
    for epoch, length in enumerate(lengths, 1):
        for number in range(1, length + 1):
            pace.draw(Batch(number, planned, number == length, len(lengths) - epoch))
            num_drawn += 1
            if num_drawn == per_step or (rest is Rest.STEPPED and number == length):
                pace.commit()
                found.append(pace.waits)
                num_drawn, stored, pace = 0, pace.state_dict(), Pace()
                pace.load_state_dict(stored)
    return found


@pytest.mark.parametrize("rest", [Rest.STEPPED, Rest.CARRIED])
@pytest.mark.parametrize(("planned", "per_step"), [(3, 2), (7, 3), (11, 4)])
@pytest.mark.parametrize("is_declared", [False, True])
def test_accumulation_that_does_not_divide_the_epoch_holds_no_schedule_within_its_plan(
    rest, planned, per_step, is_declared
):
    """A script that breaks out at its planned number of steps must get the rates that it gets under DDP."""
    plan = len(waits_in_steps(Pace(), rest, per_step, planned, [planned] * 12))
    for first, last in itertools.combinations(range(0 if is_declared else 2, 12), 2):
        pace = Pace()
        pace.declare(rest if is_declared else Rest.UNKNOWN)
        lengths = [planned * (1 + (first <= epoch < last)) for epoch in range(12)]
        waits = waits_in_steps(pace, rest, per_step, planned, lengths)
        assert waits[:-1] == [False] * (plan - 1) + [True] * (len(waits) - plan), lengths


def test_the_first_short_step_corrects_the_count_of_earlier_epochs():
    waits = waits_in_steps(Pace(), Rest.STEPPED, 2, 3, [6] * 3 + [3] * 9)
    assert waits[:-1] == [False] * 23 + [True] * 3
