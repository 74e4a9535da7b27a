"""Each sentence of checkpoints.md and porting.md about which state a job continues from has a test.

`CLAIMS` quotes the sentences and names their tests. The tests that no other file has follow it.
"""

import itertools
import logging
import re
import threading
from contextlib import suppress
from pathlib import Path

import pytest
import torch

import ftkit
from tests.algorithms.conftest import replicas
from tests.data.jobs import Crash

__all__ = ["replicas"]

ROOT = Path(__file__).parents[3]

CLAIMS = {
    "checkpoints.md": {
        "lets a job resume after all its replicas have failed": [
            "killing_everything_and_resuming_equals_an_undisturbed_run",
        ],
        "An uncaught exception saves nothing": ["a_crash_saves_nothing_but_an_exit_does"],
        "the same holds for `sys.exit(1)`": ["an_exit_with_an_error_leaves_the_last_checkpoint_in_force"],
        "it counts the epoch as done": ["a_resume_neither_repeats_nor_skips_the_code_of_an_epoch"],
        "the job returns to step 80, and not to the older checkpoint": [
            "a_group_survives_the_loss_of_either_host_and_a_damaged_part",
            "a_newer_stored_checkpoint_wins",
        ],
        "the random generators and the position in the data": [
            "a_job_that_is_terminated_and_killed_ends_like_an_undisturbed_one",
            "a_resume_changes_neither_the_dropout_masks_nor_the_numbers_of_the_setup",
        ],
        "The number of machines may change": [
            "a_job_resumes_with_another_number_of_replicas_and_uses_each_sample_once",
            "sharded_local_training_resumes_with_another_number_of_ranks",
            "an_edit_applies_as_it_does_when_plain_torch_loads_the_numbers",
        ],
        "exits with an error that names the difference": [
            "a_new_rate_is_refused_before_any_harm_and_applies_once_it_is_accepted",
        ],
        "the running replicas, unless `checkpoint_dir` has a newer one": [
            "a_replica_that_restarts_into_a_running_job_does_not_use_storage",
            "an_older_live_state_yields_to_a_newer_checkpoint",
        ],
        "no running replica has a trained state to send, and the file is from a later step": [
            "a_running_job_wins_over_a_later_checkpoint_of_the_script",
            "the_scripts_checkpoint_wins_only_with_a_later_step",
            "the_latest_checkpoint_that_any_starting_replica_has_loaded_wins",
            "the_frameworks_own_checkpoint_wins_if_it_is_newer",
        ],
        "Every start logs at which step training begins and why": [
            "the_scripts_checkpoint_wins_only_with_a_later_step",
        ],
        "A finished job loads its final checkpoint and trains no further": [
            "a_finished_job_stays_unchanged_and_can_be_trained_longer",
        ],
        "To train longer, raise the number of epochs": [
            "a_finished_job_ends_at_once_or_continues_to_a_higher_total"
        ],
        "give them a [new run ID]": ["a_replica_started_after_the_end_exits_and_a_new_run_trains"],
        "job runs that code again": ["a_job_that_is_preempted_in_each_tail_ends_like_plain_torch"],
        "Under Fabric and Accelerate, it does so only if": [
            "a_frameworks_script_skips_the_rest_of_a_tail_outside_of_a_validation",
            "a_job_that_is_preempted_in_each_tail_ends_like_plain_torch",
        ],
        "uses the subdirectory `training-2`": [
            "each_training_of_a_script_has_its_own_checkpoints",
            "each_fit_of_one_strategy_has_its_own_directory",
        ],
        "never writes to `resume_from`, and ignores it once `run-7b` has a checkpoint without NaN": [
            "resume_from_is_only_read_and_applies_until_the_job_has_a_checkpoint",
            "a_branch_without_a_finite_checkpoint_starts_from_its_source_again",
        ],
        "takes the newest usable checkpoint": [
            "resume_from_is_only_read_and_applies_until_the_job_has_a_checkpoint",
        ],
        "warns and resumes from the previous one": ["a_damaged_checkpoint_is_skipped_with_a_warning"],
        "If no checkpoint is usable, the job exits": [
            "training_never_starts_over_checkpoints_that_it_cannot_use",
        ],
        "It starts from step 0 only if no checkpoint was ever completed": [
            "a_lost_manifest_stops_the_job_but_an_incomplete_first_checkpoint_does_not",
        ],
        "a restarted job resumes from the newest of them": [
            "a_job_that_has_reached_nan_keeps_its_finite_checkpoints_and_resumes_from_them",
        ],
        "keep working, and hold the position in the data": [
            "a_fit_resumes_from_a_checkpoint_in_the_middle_of_an_epoch",
            "a_state_with_the_loader_resumes_at_the_next_batch",
            "transformers_trains_on_each_sample_once_and_resumes_in_an_epoch",
        ],
        "a crash during a save leaves the previous one usable": [
            "a_save_that_stops_half_way_leaves_the_previous_checkpoint",
            "a_crash_at_any_point_of_a_trainer_save_leaves_a_checkpoint",
            "a_crash_at_any_point_of_save_state_leaves_a_checkpoint",
        ],
    },
    "porting.md": {
        "into the same dict": ["a_running_job_wins_over_a_later_checkpoint_of_the_script"],
        "`manager.steps(n, start=step)` | The one with the later step is used": [
            "the_scripts_checkpoint_wins_only_with_a_later_step",
        ],
        "`manager.epochs(n, start=epoch)` | ftkit's checkpoint is used": [
            "a_first_epoch_applies_only_until_the_job_has_a_checkpoint",
        ],
        "The dict `best` now has the older score": [
            "a_best_score_agrees_with_its_file_only_after_save_checkpoint",
        ],
        "runs epochs 3 and 4": ["a_second_loop_continues_the_count"],
        "A resume then replays only the open files": [
            "a_generator_resumes_without_reading_its_finished_files"
        ],
    },
}
"""For each page, a part of each sentence, and the names of its tests without `test_`."""


@pytest.mark.parametrize("page", CLAIMS)
def test_each_quoted_sentence_and_each_of_its_tests_exists(page):
    text = " ".join((ROOT / "docs" / page).read_text(encoding="utf-8").split())
    assert [claim for claim in CLAIMS[page] if claim not in text] == []
    sources = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    assert not {*itertools.chain(*CLAIMS[page].values())} - {*re.findall(r"def test_(\w+)", sources)}


class Training:
    """A model whose weight grows by one in each step, so that it shows which state the job has continued."""

    def __init__(self, manager, weight=0):
        net = torch.nn.Linear(1, 1, bias=False)
        self.weight = torch.nn.init.constant_(net.weight, weight)
        self.best = {"score": weight}
        manager.register_state({"best": self.best})
        self.model, self.optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), 1))

    def run(self, loop):
        for _ in loop:
            self.optimizer.zero_grad()
            self.model(-torch.ones(1)).backward()
            self.optimizer.step()
        return self.weight.item()


def train(folder, steps, *, weight=0, start=0, **settings):
    with ftkit.Manager(alone=True, checkpoint_dir=folder, **settings) as manager:
        return Training(manager, weight).run(manager.steps(steps, start=start))


@pytest.mark.parametrize("start", [2, 3, 4])
def test_the_scripts_checkpoint_wins_only_with_a_later_step(tmp_path, caplog, start):
    caplog.set_level(logging.INFO)
    train(tmp_path, 3)
    assert re.search("starts from step 0, because .* has no checkpoint", caplog.text)
    assert train(tmp_path, 6, weight=100 + start, start=start) == (106 if start > 3 else 6)
    assert ("step 4, which the script has loaded" if start > 3 else "resumed at step 3") in caplog.text
    assert train(tmp_path, 7) == (107 if start > 3 else 7)
    assert "has replaced it" not in caplog.text


def test_a_first_epoch_applies_only_until_the_job_has_a_checkpoint(tmp_path, caplog):
    found = []
    for start in (1, 5):
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
            weight = Training(manager, 100 * start).run(manager.epochs(start + 1, start=start))
            found.append((weight, manager.current_step()))
    assert found == [(101, 1), (105, 5)]
    assert "after 5 epochs, but the job's state after 2 has replaced it" in caplog.text


@pytest.mark.slow
def test_the_latest_checkpoint_that_any_starting_replica_has_loaded_wins(replicas):
    def run(manager, index):
        return Training(manager, 100 * index).run(manager.steps(6, start=2 + index))

    assert replicas(2, run) == [103, 103]


@pytest.mark.slow
def test_a_running_job_wins_over_a_later_checkpoint_of_the_script(replicas, caplog):
    has_trained = threading.Event()

    def run(manager, index):
        training = Training(manager, -100 * index)
        assert not index or has_trained.wait(60)
        for step in manager.steps(2 * 10**6, start=10**6 * index):
            training.run([step])
            has_trained.set()
            if training.optimizer.committed and manager.num_participants() == 2:
                break
        return training.weight.item() - manager.current_step(), training.best

    assert replicas(2, run, min_replicas=1, expected_replicas=1) == [(0, {"score": 0})] * 2
    assert "has loaded a state after 1000000 steps" in caplog.text


def test_an_exit_with_an_error_leaves_the_last_checkpoint_in_force(tmp_path):
    train(tmp_path, 2)
    with suppress(SystemExit), ftkit.Manager(alone=True, checkpoint_dir=tmp_path) as manager:
        assert Training(manager).run(itertools.islice(manager.steps(9), 2)) == 4
        raise SystemExit(1)
    assert train(tmp_path, 1) == 2


def test_the_flag_resume_from_applies_only_to_the_first_manager(tmp_path, monkeypatch):
    train(tmp_path / "old", 2, weight=100)
    monkeypatch.setenv("FTKIT_RESUME_FROM", str(tmp_path / "old"))
    monkeypatch.setenv("FTKIT_CHECKPOINT_DIR", str(tmp_path / "new"))
    assert [train(None, 3, job=tmp_path.name) for _ in range(2)] == [103, 3]


@pytest.mark.parametrize("saves", [False, True])
def test_a_best_score_agrees_with_its_file_only_after_save_checkpoint(tmp_path, saves):
    train(tmp_path / "job", 1)
    with suppress(Crash), ftkit.Manager(alone=True, checkpoint_dir=tmp_path / "job") as manager:
        training = Training(manager)
        for step in manager.steps(3):
            training.best["score"] = training.run([step])
            torch.save(training.weight, tmp_path / "best.pt")
            assert not saves or manager.save_checkpoint()
            raise Crash
    with ftkit.Manager(alone=True, checkpoint_dir=tmp_path / "job") as manager:
        best = Training(manager, -1).best
        manager.join()
    assert (best["score"], torch.load(tmp_path / "best.pt").item()) == (2 * saves, 2)


def test_a_second_loop_continues_the_count():
    with ftkit.Manager(alone=True) as manager:
        Training(manager).run(manager.epochs(3))
        assert [*manager.epochs(5)] == [3, 4]


def test_the_states_of_the_manager_and_of_ftkits_loader_continue_a_job():
    saved, seen = [], []
    for limit in (3, None):
        with ftkit.Manager(alone=True) as manager:
            training, loader = Training(manager), ftkit.DataLoader(manager, range(16), 2, epochs=1)
            for part, state in zip((manager, loader), saved, strict=False):
                part.load_state_dict(state)
            for batch in itertools.islice(loader, limit):
                training.run([batch])
                seen += batch.tolist()
                saved = [manager.state_dict(), loader.state_dict()]
    assert (sorted(seen), manager.current_step()) == ([*range(16)], 8)


@pytest.mark.slow
def test_a_frameworks_script_skips_the_rest_of_a_tail_outside_of_a_validation(tmp_path):
    from ftkit.accelerate import Accelerator

    tails = []
    for _ in range(2):
        accelerator = Accelerator(cpu=True, alone=True, checkpoint_dir=tmp_path)
        net, rows = torch.nn.Linear(1, 1), torch.utils.data.DataLoader(torch.ones(2, 1))
        with suppress(SystemExit), accelerator.manager:
            model, optimizer, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters()), rows)
            for epoch in accelerator.epochs(2):
                for batch in loader:
                    accelerator.backward(model(batch).sum())
                    optimizer.step()
                tails.append(epoch)
                raise SystemExit(0)
    assert tails == [0, 1]
