"""An epoch keeps its planned number of steps while the batch shrinks, and any other ends with its data."""

from contextlib import suppress

import pytest
import torch
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR, StepLR
from torch.utils.data import DataLoader

import ftkit
from ftkit.manager import passes_of
from tests.algorithms.conftest import replicas
from tests.data import jobs
from tests.support.loops import DATA, Crash, fail, once

__all__ = ["replicas"]

ROWS = torch.arange(8)
SCHEDULES = {
    "polynomial": lambda optimizer: LambdaLR(optimizer, lambda step: (1 - step / 12) ** 0.9),
    "one cycle": lambda optimizer: OneCycleLR(optimizer, 0.1, 12, anneal_strategy="linear"),
    "each epoch": lambda optimizer: StepLR(optimizer, 1),
}


@pytest.fixture
def plan(monkeypatch):
    """Return a function that sets the planned number of replicas, which is two at first."""

    def set_plan(number):
        monkeypatch.setattr(ftkit.Manager, "planned_replicas", lambda _: number)

    set_plan(2)
    return set_plan


pytestmark = [pytest.mark.usefixtures("plan"), pytest.mark.filterwarnings("ignore:Length of IterableDataset")]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(DATA)


class SizedStream(torch.utils.data.IterableDataset):
    def __init__(self, declared):
        self.declared = declared

    def __iter__(self):
        return iter(ROWS)

    def __len__(self):
        return self.declared


LOADERS = {
    "torch": lambda _: DataLoader(ROWS),
    "stream": lambda _: DataLoader(SizedStream(8)),
    "ftkit": lambda manager: ftkit.DataLoader(manager, ROWS, shuffle=False),
}


def script_of(loader, *, shrinks=True, **options):
    script = jobs.Script(loader, planned_batch=False, **options)
    passes_of(script.manager).planned.shrinks = shrinks  # It may change after the loader is prepared.
    return script


def train(kind, source="torch", hook=lambda *_: None, **settings):
    """Train for three epochs of four planned steps. Return the rate and the index of each step."""
    model, log = torch.nn.Linear(1, 1), {"rates": [], "indices": []}
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ftkit.Manager(alone=True, planned_batch=False, state={"log": log}, **settings) as manager:
        model, optimizer, schedule = ftkit.prepare(manager, model, optimizer, SCHEDULES[kind](optimizer))
        if source == "torch":
            loader = ftkit.prepare(manager, DataLoader(DATA))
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
def test_a_schedule_keeps_its_plan_and_the_end_names_the_untrained_samples(kind, source, caplog):
    assert train(kind, source)[0] == planned_rates(kind)
    assert caplog.text.count("UNTRAINED") == 1
    assert " 12 samples" in caplog.text


def test_an_epoch_in_a_loop_over_range_keeps_its_steps_too():
    with (script := script_of(LOADERS["torch"])).manager:
        for _ in range(3):
            for batch in script.loader:
                script.train(batch)
    assert script.seen == [*range(8), *range(4)]


@pytest.mark.parametrize("name", LOADERS)
def test_a_job_that_does_not_shrink_ends_each_epoch_with_its_data(name, caplog):
    assert script_of(LOADERS[name], shrinks=False).run(2) == [*range(8)] * 2
    assert "UNTRAINED" not in caplog.text


@pytest.mark.parametrize("declared", [3, 20])
def test_one_replica_ends_a_stream_with_its_data_whatever_length_it_declares(declared, plan, caplog):
    plan(1)
    assert script_of(DataLoader(SizedStream(declared)), fails=[1]).run(2) == [*range(8)] * 2
    assert "UNTRAINED" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "planned", "present"),
    [
        *((make, planned, 4) for make in LOADERS.values() for planned in (1, 2)),
        *((lambda _, declared=declared: DataLoader(SizedStream(declared)), 2, 2) for declared in (3, 20)),
    ],
)
def test_an_epoch_that_lacks_no_replica_trains_one_pass(make, planned, present, plan, replicas, caplog):
    """Four replicas of a job that has planned one must not train four passes per epoch."""
    plan(planned)
    seen = replicas(present, lambda own, _: jobs.Script(make, manager=own).run(3), planned_batch=False)
    assert sorted(sample for own in seen for sample in own) == sorted([*range(8)] * 3)
    assert "UNTRAINED" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("name", LOADERS)
def test_further_replicas_end_a_late_epoch_after_one_pass(name, replicas, job, tmp_path):
    """The first epoch leaves half of its pass. The four replicas would need four steps for two passes."""

    def run(manager, _):
        return jobs.Script(LOADERS[name], manager=manager).run(3), manager.current_step()

    assert script_of(LOADERS[name], stop=4, job=job, checkpoint_dir=tmp_path).run(3) == [*range(4)]
    found = replicas(4, run, planned_batch=False, checkpoint_dir=tmp_path, accept_changes=True)
    assert sorted(sample for own, _ in found for sample in own) == sorted([*range(8)] * 2)
    assert {step for _, step in found} == {8}


@pytest.mark.parametrize("name", LOADERS)
@pytest.mark.parametrize("stop", [5, 6])
def test_a_checkpoint_from_a_lengthened_epoch_finishes_that_pass(name, stop, tmp_path):
    """Releases up to 0.9.0 have written such checkpoints. The next epoch has its four steps."""
    first = script_of(LOADERS[name], shrinks=False, stop=stop, checkpoint_dir=tmp_path).run(2)
    assert first + script_of(LOADERS[name], checkpoint_dir=tmp_path).run(2) == [*range(8), *range(4)]


def test_the_end_counts_what_the_loaders_of_single_epochs_have_left(tmp_path, caplog):
    for stop in (6, None):
        script = script_of(DataLoader(ROWS), stop=stop, checkpoint_dir=tmp_path)
        with suppress(jobs.Crash), script.manager as manager:
            for _ in manager.epochs(3):
                for batch in ftkit.prepare(manager, DataLoader(ROWS)):
                    script.train(batch)
    assert "12 batches of the loaders that it has prepared within its epochs UNTRAINED" in caplog.text


@pytest.mark.parametrize(("planned", "has_schedule"), [(2, True), (2, False), (1, True)])
def test_a_schedule_over_a_stream_without_a_length_warns_of_an_absence(planned, has_schedule, plan, caplog):
    plan(planned)
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with ftkit.Manager(alone=True, planned_batch=False) as manager:
        if has_schedule:
            ftkit.prepare(manager, SCHEDULES["polynomial"](optimizer))
        model, optimizer, loader = ftkit.prepare(manager, model, optimizer, DataLoader(Stream()))
        for _ in manager.epochs(1):
            for x in loader:
                model(x).mean().backward()
                optimizer.step()
    assert caplog.text.count("cannot end the epoch") == (planned == 2 and has_schedule)


def test_a_finished_job_says_why_the_variables_of_its_loop_are_missing(tmp_path, caplog):
    """The advice must work: a dict in the state has the values of the first run."""
    first = train("each epoch", checkpoint_dir=tmp_path)
    assert "skipping the loop" not in caplog.text
    assert train("each epoch", checkpoint_dir=tmp_path) == first
    assert "already completed its 3 epochs. Variables that only the loop sets" in caplog.text


@pytest.mark.parametrize("source", ["torch", "ftkit"])
@pytest.mark.parametrize("step", [4, 6])
def test_rates_and_indices_survive_a_failed_step_and_a_resume(source, step, tmp_path):
    def stop(manager):
        manager.save_checkpoint()
        raise Crash

    with pytest.raises(Crash):
        train("polynomial", source, once(("after", step), do=stop), checkpoint_dir=tmp_path)
    rates, indices = train("polynomial", source, once(("before", 9), do=fail), checkpoint_dir=tmp_path)
    assert rates == train("polynomial", source)[0]
    assert indices == [*range(1, 5)] * 3


def test_other_iterables_are_counted_as_by_python():
    assert [*ftkit.enumerate("ab", start=3)] == [(3, "a"), (4, "b")]
