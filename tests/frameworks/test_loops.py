"""A plain script with `ftkit.prepare` and ftkit's loops trains as it does without them, despite any fault."""

from __future__ import annotations

import copy
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR, StepLR
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import ftkit
from ftkit.errors import ConfigError, FtkitError
from ftkit.manager import passes_of, state_of
from ftkit.runtime.checkpoints.contents import Reason
from ftkit.runtime.step.refusals import Refusals
from tests.support.loops import DATA, Crash, Hook, fail, once, run, script

__all__ = ["script"]

# torch warns if a job's very first step fails, because the scheduler then steps before the optimizer.
pytestmark = pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")


class Stream(IterableDataset):
    def __iter__(self):
        return iter(DATA)


def loader_of(kind: str) -> DataLoader:
    if kind == "distributed":
        return DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 1, 0))
    return DataLoader(Stream(), 2) if kind == "stream" else DataLoader(DATA, 2, shuffle=True)


def train(
    hook: Hook | None = None, *, kind: str = "distributed", epochs: int = 3, **settings: Any
) -> tuple[list[float], dict[str, Any], float]:
    """Train with ftkit, or without a `hook` in plain torch. The hook is called at named points."""
    torch.manual_seed(0)
    model, loader = nn.Linear(1, 1), loader_of(kind)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
    each_step, each_epoch = StepLR(optimizer, 1, 0.95), StepLR(optimizer, 1, 0.8)
    stats: dict[str, Any] = {"begun": [], "ended": {}, "steps": 0}
    manager = ftkit.Manager(state={"stats": stats}, alone=True, **settings) if hook else None
    at = hook or (lambda *_: None)
    with manager or nullcontext():
        if manager:
            model, optimizer, loader, *_ = ftkit.prepare(
                manager, model, optimizer, loader, each_step, each_epoch
            )
        for epoch in manager.epochs(epochs) if manager else range(epochs):
            stats["begun"].append(epoch)
            if kind == "distributed":
                loader.sampler.set_epoch(10 + epoch)
            for x in loader:
                (model(x) - x.square()).square().mean().backward()
                stats["steps"] += 1
                at(manager, f"before {stats['steps']}")
                optimizer.step()
                optimizer.zero_grad()
                each_step.step()
                at(manager, f"after {stats['steps']}")
            each_epoch.step()
            at(manager, f"validation {epoch}")
            stats["ended"][epoch] = stats["steps"]
            at(manager, f"end {epoch}")
    return [p.item() for p in model.parameters()], stats, optimizer.param_groups[0]["lr"]


def crash(manager: Any) -> None:
    raise Crash


@pytest.mark.parametrize("kind", ["distributed", "shuffled", "stream"])
def test_failed_steps_change_nothing(kind: str) -> None:
    """The failures hit the first step of the job, and the last and the first step of an epoch."""
    assert train(once("before 1", "before 4", "before 5", do=fail), kind=kind) == train(kind=kind)


@pytest.mark.parametrize(
    ("point", "reason"),
    [
        ("after 6", Reason.REQUESTED),
        ("after 8", Reason.REQUESTED),
        ("validation 1", Reason.VALIDATION),
        ("end 1", Reason.VALIDATION),
        ("end 2", Reason.VALIDATION),
        ("end 1", Reason.REQUESTED),
    ],
)
@pytest.mark.parametrize("kind", ["distributed", pytest.param("shuffled", marks=pytest.mark.extended)])
def test_a_resume_neither_repeats_nor_skips_the_code_of_an_epoch(
    tmp_path: Path, kind: str, point: str, reason: Reason
) -> None:
    def save_and_crash(manager: Any) -> None:
        is_saved = reason is Reason.VALIDATION and manager._engine.checkpoints.save(reason)
        assert is_saved or manager.save_checkpoint()
        raise Crash

    with pytest.raises(Crash):
        train(once(point, do=save_and_crash), kind=kind, checkpoint_dir=tmp_path)
    assert train(once("before 1", do=crash), kind=kind, checkpoint_dir=tmp_path) == train(kind=kind)


def test_a_finished_job_ends_at_once_or_continues_to_a_higher_total(tmp_path: Path) -> None:
    train(once(do=crash), epochs=2, checkpoint_dir=tmp_path)
    assert train(once("end 0", "end 1", do=crash), epochs=1, checkpoint_dir=tmp_path) == train(epochs=2)
    assert train(once("end 1", do=crash), epochs=4, checkpoint_dir=tmp_path) == train(epochs=4)


@pytest.mark.parametrize("source", ["after 3", "after 10", "after 12", "validation 2"])
@pytest.mark.parametrize("target", ["after 1", "validation 0"])
def test_a_replica_that_receives_a_later_state_continues_in_that_epoch(source: str, target: str) -> None:
    """This happens to a replica that was suspended, wherever it is in its loop."""
    states = []
    train(once(source, do=lambda manager: states.append(copy.deepcopy(state_of(manager).save()))))
    assert train(once(target, do=lambda manager: state_of(manager).load(states[0]))) == train()


def test_a_change_in_a_heal_hook_is_not_undone() -> None:
    def receive(manager: Any) -> None:
        state = state_of(manager)
        manager.on_heal(lambda: state.objects.by_name["optimizer"].param_groups[0].update(lr=0.0))
        state.load(copy.deepcopy(state.save()))

    assert train(once("after 1", do=receive))[2] == 0


@pytest.mark.parametrize("crash", ["after 5", "end 1"])
def test_a_checkpoint_before_the_end_of_the_epochs_code_resumes_exactly(tmp_path: Path, crash: str) -> None:
    def hook(manager: Any, point: str) -> None:
        if point.startswith("validation"):
            manager.save_checkpoint()
        if point == crash:
            raise Crash

    with pytest.raises(Crash):
        train(hook, checkpoint_dir=tmp_path)
    assert train(lambda *_: None, checkpoint_dir=tmp_path) == train()


def count_steps(total: int, fails: tuple[int, ...] = (), **settings: Any) -> tuple[list[int], float, int]:
    """Train on an endless iterator. Return the yielded numbers, the weight and the scheduler's count."""
    torch.manual_seed(0)
    model, numbers = nn.Linear(1, 1), []
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    schedule = StepLR(optimizer, 1, 0.9)
    with ftkit.Manager(alone=True, **settings) as manager:
        model, optimizer, loader, _ = ftkit.prepare(
            manager, model, optimizer, loader_of("distributed"), schedule
        )
        batches = (batch for _ in range(100) for batch in loader)
        for step in manager.steps(total):
            for _ in range(3):
                model(next(batches)).square().mean().backward()
            if step in fails and step not in numbers:
                fail(manager)
            numbers.append(step)
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
        assert manager.is_checkpoint_writer()
    return numbers, model.module.weight.item(), schedule.last_epoch


def test_steps_repeats_a_failed_step_with_its_batches() -> None:
    numbers, *result = count_steps(5, fails=(0, 1, 4))
    assert numbers == [0, 0, 1, 1, 2, 3, 4, 4]
    assert result == [*count_steps(5)[1:]]


def test_steps_ends_after_a_resume_beyond_its_total(tmp_path: Path) -> None:
    _, *result = count_steps(5, checkpoint_dir=tmp_path)
    assert count_steps(3, checkpoint_dir=tmp_path) == ([], *result)
    assert count_steps(7, checkpoint_dir=tmp_path) == ([5, 6], *count_steps(7)[1:])


def test_a_script_with_its_own_checkpoint_names_its_first_epoch_and_step(script: Any) -> None:
    manager, model, optimizer = script[0], *ftkit.prepare(*script)
    assert [step for step in manager.steps(7, start=5) if run(model, optimizer, [DATA])] == [5, 6]
    assert [*manager.epochs(4, start=2)] == [2, 3]


@pytest.mark.parametrize("start", [0, 2])
def test_ftkits_loader_makes_one_pass_in_the_epoch_in_which_it_is_first_used(script: Any, start: int) -> None:
    """That epoch is a later one after the script's own resume, and in the second phase of a training."""
    manager, model, optimizer = script[0], *ftkit.prepare(*script)
    first, second = (ftkit.DataLoader(manager, DATA, 2, name=name) for name in ("first", "second"))
    for epoch in manager.epochs(4, start=start):
        assert sorted(run(model, optimizer, first if epoch < 2 else second)) == DATA.flatten().tolist()


def test_steps_without_an_update_raise_an_error_instead_of_looping_forever(script: Any) -> None:
    with pytest.raises(FtkitError, match="inner loop"):
        [*script[0].steps(5)]


def test_ftkits_own_loader_ends_with_each_epoch(script: Any, caplog: Any) -> None:
    manager, model, optimizer = script[0], *ftkit.prepare(*script)
    loader = ftkit.DataLoader(manager, DATA, 2)
    passes = [sorted(run(model, optimizer, loader)) for _ in manager.epochs(2)]
    assert passes == [DATA.flatten().tolist()] * 2
    assert not caplog.text


@pytest.mark.parametrize(("options", "warns"), [({}, True), ({"epochs": None}, False)])
def test_an_endless_epoch_gets_a_warning(script: Any, caplog: Any, options: dict, warns: bool) -> None:
    manager, model, optimizer = script[0], *ftkit.prepare(*script)
    loader = ftkit.DataLoader(manager, DATA, 2, **options)
    run(model, optimizer, (next(loader) for _ in range(4)))
    assert not caplog.text
    run(model, optimizer, [next(loader)])
    assert ("manager.epochs(n)" in caplog.text) == warns


def test_a_loop_that_counts_from_the_loaders_epoch_resumes_there(tmp_path: Path) -> None:
    found = []
    for limit in (2, 3):
        model = nn.Linear(1, 1)
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.1))
            loader = ftkit.DataLoader(manager, DATA, 2)
            for epoch in range(loader.epoch, limit):
                found.append(epoch)
                run(model, optimizer, (next(loader) for _ in range(4)))
    assert found == [0, 1, 2]


def test_a_step_that_was_read_before_a_resume_gets_a_warning(tmp_path: Path, caplog: Any) -> None:
    for is_resumed in (False, True):
        model = nn.Linear(1, 1)
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.1))
            run(model, optimizer, (DATA for _ in range(manager.current_step(), 4)))
        assert ("manager.steps(n)" in caplog.text) == is_resumed


@pytest.mark.parametrize("counter", ["none", "step", "state"])
def test_epochs_that_a_restart_would_count_again_are_refused(tmp_path: Path, counter: str) -> None:
    model, stats = nn.Linear(1, 1), {"epoch": 0}
    outcome = pytest.raises(ConfigError, match="Replace `range") if counter == "none" else nullcontext()
    with outcome, ftkit.Manager(state={"stats": stats}, alone=True, checkpoint_dir=tmp_path) as manager:
        parts = model, torch.optim.SGD(model.parameters(), lr=0.1), loader_of("shuffled")
        model, optimizer, loader = ftkit.prepare(manager, *parts)
        for _ in range(2):
            run(model, optimizer, loader)
            stats["epoch"] += counter == "state"
            if counter == "step" and manager.current_step() >= 8:
                break


def test_an_epoch_over_an_unprepared_loader_gets_a_warning(script: Any, caplog: Any) -> None:
    manager, model, optimizer = script[0], *ftkit.prepare(*script)
    for _ in manager.epochs(1):
        run(model, optimizer, loader_of("shuffled"))
    assert "no prepared loader" in caplog.text


def test_one_cycle_holds_its_last_rate_if_epochs_have_more_steps_than_planned(script: Any) -> None:
    schedule = OneCycleLR(script[2], 0.1, total_steps=5)
    manager, model, optimizer, _ = script[0], *ftkit.prepare(*script, schedule)
    for _ in manager.steps(8):
        run(model, optimizer, [DATA])
        schedule.step()
    assert schedule.last_epoch == 5


def test_a_loop_that_breaks_early_begins_each_epoch_with_its_first_batch(tmp_path: Path) -> None:
    """The checkpoint between two epochs must know that the rest of the data is left out."""
    seen = []
    for last in (1, 3):
        model = nn.Linear(1, 1)
        with suppress(Crash), ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            parts = model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(DATA, 2)
            model, optimizer, loader = ftkit.prepare(manager, *parts)
            for _ in manager.epochs(last):
                for batch in loader:
                    seen += run(model, optimizer, [batch])
                    break
    assert seen == DATA[:2].flatten().tolist() * 3


@pytest.mark.parametrize(("wrong", "fix"), [({"loss": 1.0}, "state="), (3, "but got int")])
def test_prepare_refuses_other_objects(script: Any, wrong: object, fix: str) -> None:
    with pytest.raises(ConfigError, match=fix):
        ftkit.prepare(script[0], wrong)


def test_an_exit_after_the_loop_counts_as_the_end_of_training(script: Any) -> None:
    manager, model, optimizer = script[0], *ftkit.prepare(*script)
    for _ in manager.steps(1):
        run(model, optimizer, [DATA])
        assert not manager._engine.exits_at_end()
    assert manager._engine.exits_at_end()


def test_only_a_script_with_its_own_counter_gets_advice_after_a_resume(tmp_path: Path, caplog: Any) -> None:
    for way in ("first", "steps", "framework", "own"):
        model = nn.Linear(1, 1)
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.1))
            if way == "framework":
                passes_of(manager).note_framework()
            run(model, optimizer, (DATA for _ in (manager.steps(2) if way == "steps" else range(1))))
        assert ("local counter" in caplog.text) == (way == "own")


def test_an_epoch_that_was_shuffled_before_a_heal_gets_the_order_of_the_peers() -> None:
    """A joiner may rehearse the first step of an epoch that its peers shuffle only later."""
    batches, state = [], None
    for seed in (0, 1):
        torch.manual_seed(seed)
        with ftkit.Manager(alone=True) as manager:
            loader = ftkit.prepare(manager, DataLoader(range(64), 8, shuffle=True))
            reading = iter(loader)
            next(reading)
            assert manager.should_commit()
            manager.finish_step()
            if state is None:
                state = copy.deepcopy(state_of(manager).save())
            else:
                state_of(manager).load(state)
            batches.append(next(reading).tolist())
    assert batches[0] == batches[1]


def test_a_checkpoint_after_a_break_resumes_with_the_next_epoch(tmp_path: Path) -> None:
    seen = []
    for crashes in (True, False):
        model = nn.Linear(1, 1)
        with suppress(Crash), ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            parts = model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(DATA, 2)
            model, optimizer, loader = ftkit.prepare(manager, *parts)
            for epoch in manager.epochs(2):
                if crashes and epoch:
                    raise Crash
                for batch in loader:
                    seen.append((epoch, run(model, optimizer, [batch])))
                    break
                manager.save_checkpoint()
    assert seen == [(0, [0, 0.125]), (1, [0, 0.125])]


@pytest.mark.parametrize("fails", [False, True])
def test_a_break_after_unaveraged_metrics_gets_a_warning(script: Any, caplog: Any, fails: bool) -> None:
    manager = script[0]
    ftkit.prepare(*script)
    for _ in manager.steps(3):
        if fails:
            fail(manager)
        if manager.average_metrics({"loss": 0.0})["loss"] < 1:
            break
    assert ("left its loop in a failed step" in caplog.text) == fails


def test_an_error_of_ftkit_after_unaveraged_metrics_is_not_taken_for_a_break(script, caplog):
    """Python closes the loop over epochs in the same way after an exception as after a `break`."""
    manager = script[0]
    model, optimizer, loader = ftkit.prepare(*script, DataLoader(DATA, 2))

    def keep_failing():
        for _ in manager.epochs(1):
            for batch in loader:
                fail(manager)
                manager.average_metrics({"loss": 0.0})
                run(model, optimizer, [batch])

    with pytest.raises(FtkitError, match="max_retries"):
        keep_failing()
    assert "left its loop in a failed step" not in caplog.text


def stop_early(hook: Hook) -> list[int]:
    """Stop after three epochs without an improvement, and return the epochs that have ended."""
    model, stats = nn.Linear(1, 1), {"bad": 0, "ended": []}
    with ftkit.Manager(alone=True, state={"stats": stats}) as manager:
        parts = model, torch.optim.SGD(model.parameters(), lr=0.1), DataLoader(DATA, 4)
        model, optimizer, loader = ftkit.prepare(manager, *parts)
        for epoch in manager.epochs(9):
            for batch in loader:
                run(model, optimizer, [batch])
                hook(manager, f"after {manager.current_step()}")
            stats["bad"] += 1
            stats["ended"].append(epoch)
            if stats["bad"] == 3:
                break
    return stats["ended"]


def test_a_tail_that_runs_without_peers_does_not_stop_early() -> None:
    """The job has counted two bad epochs. The tail of the epoch that it has left must not add the third."""
    states = []
    stop_early(once("after 5", do=lambda manager: states.append(copy.deepcopy(state_of(manager).save()))))
    assert stop_early(once("after 1", do=lambda manager: state_of(manager).load(states[0]))) == [0, 1, 2]


def test_a_body_of_steps_that_makes_two_steps_is_refused(script: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(Refusals, "has_several_replicas", True)
    manager = script[0]
    model, optimizer = ftkit.prepare(*script)

    def train() -> None:
        for _ in manager.steps(8):
            run(model, optimizer, [*DataLoader(DATA, 2)][:2])

    with pytest.raises(ConfigError, match="fewer than n times") as refusal:
        train()
    assert manager.current_step() == 2
    monkeypatch.undo()
    assert 'count="iterations"' in str(refusal.value)
