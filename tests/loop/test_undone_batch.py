"""If one of a batch's updates fails, the others are undone, and each kind of loader repeats the batch."""

from contextlib import suppress

import pytest
import torch

import ftkit
from ftkit.errors import StepFailed
from ftkit.loop import iterations
from ftkit.manager import loops_of
from tests.data.jobs import Crash
from tests.support.turns import LOADERS, SAMPLES, Turns, by_epochs


def by_iterations(manager, loader):
    batches = (batch for _ in range(9) for batch in loader)
    for _ in manager.steps(12, count="iterations"):
        yield next(batches)


@pytest.mark.parametrize("fails_at", [0, 1, 4, 5, 10, 11, 12, 13, 22, 23])
@pytest.mark.parametrize("loop", [by_epochs, by_iterations])
@pytest.mark.parametrize("loader", LOADERS)
def test_each_optimizer_trains_on_each_sample_once_per_epoch(loader, loop, fails_at):
    with ftkit.Manager(alone=True) as manager:
        turns = Turns(manager, fails_at)
        for batch in loop(manager, LOADERS[loader](manager)):
            turns.update(0, batch)
            turns.update(1, batch)
    assert turns.sums() == [42, 42]


def test_a_stored_number_of_updates_protects_the_first_batch():
    with ftkit.Manager(alone=True) as manager:
        turns, loader = Turns(manager, fails_at=1, num_models=1), LOADERS["prepared"](manager)
        loops_of(manager).move_to({"epoch": 0, "updates_per_batch": [2]})
        for batch in by_epochs(manager, loader):
            turns.update(0, batch)
            turns.update(0, batch)
    assert turns.sums() == [84]


def test_an_undone_iteration_does_not_draw_a_skipped_batch_again():
    with ftkit.Manager(alone=True) as manager:
        turns, loader = Turns(manager), LOADERS["ftkit"](manager)
        for _ in manager.steps(2, count="iterations"):
            for turn in range(2):
                while (batch := next(loader)) == 4:
                    loader.skip()
                turns.update(turn, batch)
    assert (turns.sums(), loader.num_trained, loader.num_skipped) == ([1 + 3, 2 + 5], 4, 1)


def test_a_skipped_batch_does_not_undo_the_next_one():
    """The peers see the failed step in an iteration of its own, and would keep the next one."""
    with ftkit.Manager(alone=True) as manager:
        turns, loader = Turns(manager), LOADERS["ftkit"](manager)
        for batch in by_epochs(manager, loader):
            if batch == 4:
                loader.skip()
                continue
            turns.update(0, batch)
            turns.update(1, batch)
    assert (turns.sums(), turns.num_updates) == ([34, 34], 20)


@pytest.mark.parametrize("bad_turns", [[0], [1], [0, 1]], ids=str)
@pytest.mark.parametrize("bad", [1, 4, 6])
@pytest.mark.parametrize("loader", LOADERS)
def test_the_gradient_check_gets_past_a_batch_that_is_bad_in_any_turn(loader, bad, bad_turns):
    with ftkit.Manager(alone=True, check_gradients=True) as manager:
        turns = Turns(manager)
        for batch in by_epochs(manager, LOADERS[loader](manager)):
            for turn in range(2):
                turns.update(turn, batch * torch.nan if batch == bad and turn in bad_turns else batch)
    # After a skipped last batch, the step of an `ftkit.DataLoader` continues into the next pass.
    extra = loader == "ftkit" and bad == 6 and 0 in bad_turns
    assert turns.sums() == [42 - 2 * bad + extra] * 2


@pytest.mark.parametrize("bad_turn", [0, 1])
def test_the_gradient_check_gets_past_an_iteration_whose_own_data_is_bad(bad_turn):
    with ftkit.Manager(alone=True, check_gradients=True) as manager:
        turns = Turns(manager)
        for number in manager.steps(6, count="iterations"):
            for turn in range(2):
                turns.update(turn, SAMPLES[number] * (torch.nan if (number, turn) == (3, bad_turn) else 1))
    assert turns.sums() == [17, 17]


@pytest.mark.parametrize("bad_turn", [0, 1])
@pytest.mark.parametrize("loop", [by_epochs, by_iterations])
@pytest.mark.parametrize("loader", LOADERS)
def test_an_update_that_always_fails_ends_the_job_although_the_other_one_succeeds(loader, loop, bad_turn):
    def train(manager):
        turns = Turns(manager)
        for batch in loop(manager, LOADERS[loader](manager)):
            turns.fails_at = turns.num_updates + bad_turn if batch == 4 else None
            turns.update(0, batch)
            turns.update(1, batch)

    with pytest.raises(StepFailed, match="on purpose"), ftkit.Manager(alone=True) as manager:
        train(manager)


def test_failures_that_a_repeat_cures_do_not_add_up():
    with ftkit.Manager(alone=True, max_retries=2) as manager:
        turns = Turns(manager)
        for batch in by_epochs(manager, LOADERS["ftkit"](manager)):
            turns.fails_at = turns.num_updates // 4 * 4
            turns.update(0, batch)
            turns.update(1, batch)
    assert (turns.sums(), turns.num_updates) == ([42, 42], 48)


@pytest.mark.parametrize("loader", LOADERS)
def test_a_state_from_an_undone_last_batch_does_not_end_the_epoch(loader, tmp_path):
    """A joiner can receive this state too."""
    for fails_at in (11, None):
        with suppress(Crash), ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            turns = Turns(manager, fails_at)
            for batch in by_epochs(manager, LOADERS[loader](manager)):
                turns.update(0, batch)
                turns.update(1, batch)
                if turns.num_updates - 1 == fails_at:
                    assert manager.save_checkpoint()
                    raise Crash
    assert (turns.sums(), turns.num_updates) == ([42, 42], 14)


@pytest.mark.parametrize("fails_at", [0, 1, 2, 3, 4, 5, 16, 18, 35])
@pytest.mark.parametrize("loader", LOADERS)
def test_one_optimizer_makes_all_its_updates_on_each_batch_of_an_epoch(loader, fails_at, caplog):
    with ftkit.Manager(alone=True) as manager:
        turns = Turns(manager, fails_at, num_models=1)
        for batch in by_epochs(manager, LOADERS[loader](manager)):
            for _ in range(3):
                turns.update(0, batch)
    assert turns.sums() == [3 * 42]
    assert "no savepoint" not in caplog.text


@pytest.mark.parametrize(("width", "num_copies"), [(1, 1), (100, 0)])
def test_an_ordinary_loop_copies_its_state_once_and_only_if_all_of_it_is_small(
    width, num_copies, monkeypatch
):
    pinned, create = [], iterations.HostSavepoint.__init__

    def record(*arguments, pins):
        pinned.append(pins)
        create(*arguments, pins=pins)

    monkeypatch.setattr(iterations.HostSavepoint, "__init__", record)
    monkeypatch.setattr(iterations, "FIRST_BATCH_BYTES", 100)
    with ftkit.Manager(alone=True, state={"teacher": torch.nn.Linear(width, 1)}) as manager:
        turns = Turns(manager, num_models=1)
        for batch in by_epochs(manager, LOADERS["prepared"](manager)):
            turns.update(0, batch)
    assert pinned == [False] * num_copies


@pytest.mark.parametrize("fails_at", range(8))
def test_the_number_of_updates_may_vary_between_batches(fails_at):
    with ftkit.Manager(alone=True) as manager:
        turns = Turns(manager, fails_at, num_models=1)
        for batch in by_epochs(manager, LOADERS["prepared"](manager)):
            for _ in range(3 if batch % 2 else 1):
                turns.update(0, batch)
    assert turns.sums() == [2 * (3 * 9 + 12)]


def test_a_first_batch_whose_second_update_always_fails_ends_the_job():
    def train(manager):
        turns = Turns(manager, num_models=1)
        for batch in by_epochs(manager, LOADERS["prepared"](manager)):
            turns.fails_at = turns.num_updates + 1
            turns.update(0, batch)
            turns.update(0, batch)

    with pytest.raises(StepFailed, match="on purpose"), ftkit.Manager(alone=True) as manager:
        train(manager)


@pytest.mark.parametrize("fails_at", [0, 1, 3])
def test_a_step_that_begins_before_its_batch_is_no_further_update_of_the_previous_one(fails_at):
    with ftkit.Manager(alone=True) as manager:
        turns = Turns(manager, fails_at, num_models=1)
        for batch in by_epochs(manager, LOADERS["prepared"](manager)):
            turns.update(0, batch)
            manager.start_step()
    assert (turns.sums(), turns.num_updates) == ([42], 13)


@pytest.mark.parametrize(("num_updates", "fails_at"), [(1, 0), (1, 3), (3, 0), (3, 1)])
def test_only_a_partial_iteration_without_a_savepoint_gets_a_warning(
    num_updates, fails_at, caplog, monkeypatch
):
    """A large model is not copied before a batch has shown that the script makes several updates."""
    monkeypatch.setattr(iterations, "FIRST_BATCH_BYTES", 3)
    with ftkit.Manager(alone=True) as manager:
        turns = Turns(manager, fails_at, num_models=1)
        for batch in by_epochs(manager, LOADERS["prepared"](manager)):
            for _ in range(num_updates):
                turns.update(0, batch)
    assert ("no savepoint" in caplog.text) == (num_updates > 1)


@pytest.mark.parametrize("loader", LOADERS)
def test_a_break_from_a_spoiled_iteration_does_not_undo_the_tail(loader):
    log = {"tails": []}
    with ftkit.Manager(alone=True, state={"log": log}) as manager:
        turns, batches = Turns(manager, fails_at=3), LOADERS[loader](manager)
        for epoch in manager.epochs(2):
            for number, batch in enumerate(batches):
                turns.update(0, batch)
                turns.update(1, batch)
                if number == 1:
                    break
            log["tails"].append(epoch)
    assert log["tails"] == [0, 1]
    assert turns.sums() == ([1 + 1 + 2] if loader == "prepared" else [1 + 2 + 3]) * 2


@pytest.mark.parametrize("loader", LOADERS)
def test_a_batch_that_the_gradient_check_has_skipped_stays_skipped_if_the_next_one_is_undone(loader):
    seen = []
    with ftkit.Manager(alone=True, check_gradients=True) as manager:
        turns, batches = Turns(manager, fails_at=7), LOADERS[loader](manager)
        for _ in manager.epochs(1):
            for batch in batches:
                seen.append(batch.item())
                turns.update(0, batch * torch.nan if batch == 2 else batch)
                turns.update(1, batch)
    assert seen == [1, 2, 2, 3, 3, 4, 5, 6]
