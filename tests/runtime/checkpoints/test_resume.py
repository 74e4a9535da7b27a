"""Tests in one process of what a checkpoint contains, and of resuming from directories in a bad state."""

from __future__ import annotations

import logging
import os
import shutil
import threading
from itertools import count
from pathlib import Path

import pytest
import torch

import ftkit
from ftkit.checkpoint.manifest import dump
from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import CheckpointDirInUse, CheckpointMismatch, ConfigError, NoUsableCheckpoint, StorageError
from ftkit.runtime.checkpoints.membership import Attendance
from ftkit.runtime.checkpoints.staging import Staging
from tests.checkpoint.helpers import flip
from tests.support.resuming import Hook, backward, build, nothing, plain_torch, stored, train


def damage(folder: Path, step: int) -> None:
    (shard,) = folder.glob(f"step-{step:09}-*/*.safetensors")
    data = shard.read_bytes()
    shard.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def test_a_finished_job_stays_unchanged_and_can_be_trained_longer(tmp_path: Path) -> None:
    for steps in (3, 3, 5):
        torch.testing.assert_close(train(tmp_path, steps), plain_torch(steps), rtol=0, atol=0)
    assert stored(tmp_path) == [5, 3]


def test_a_scheduler_that_the_script_steps_continues_exactly_after_a_finished_job(tmp_path: Path) -> None:
    for steps in (3, 3, 5):
        model, inner = build()
        schedule = torch.optim.lr_scheduler.ExponentialLR(inner, 0.5)
        state = {"model": model, "optimizer": inner, "schedule": schedule}
        with ftkit.Manager(state=state, alone=True, checkpoint_dir=tmp_path) as manager:
            optimizer = ftkit.Optimizer(manager, inner)
            while manager.current_step() < steps:
                backward(model, optimizer.zero_grad())
                optimizer.step()
                schedule.step()
    assert schedule.last_epoch == 5
    assert inner.param_groups[0]["lr"] == 0.1 * 0.5**5


@pytest.mark.parametrize("ending", ["save and crash", "exit"])
def test_a_loop_that_resumes_from_its_last_step_does_not_train_further(tmp_path: Path, ending: str) -> None:
    def end(manager: ftkit.Manager, _: object) -> None:
        if manager.current_step() == 3:
            if ending == "exit":
                raise SystemExit(0)
            assert manager.save_checkpoint()
            raise KeyboardInterrupt

    with pytest.raises((SystemExit, KeyboardInterrupt)):
        train(tmp_path, 3, after=end)
    for steps in (3, 5):
        torch.testing.assert_close(train(tmp_path, steps), plain_torch(steps), rtol=0, atol=0)


def crash_after_checkpoint(manager: ftkit.Manager) -> None:
    """Let the periodic checkpoint that has begun complete, and end the script without a final one."""
    checkpoints = manager._engine.checkpoints
    checkpoints._saver.wait(60)
    if checkpoints._saver.saved.step > 0:
        raise KeyboardInterrupt


@pytest.mark.parametrize("steps", [1, 3])
def test_a_loop_that_ends_with_zero_grad_does_not_train_past_a_periodic_checkpoint_of_its_last_step(
    tmp_path: Path, steps: int
) -> None:
    for _ in range(2):
        model, inner = build()
        state = {"model": model, "optimizer": inner}
        manager = ftkit.Manager(state=state, alone=True, checkpoint_dir=tmp_path, checkpoint_every=steps)
        with pytest.raises(KeyboardInterrupt), manager:  # noqa: PT012
            net, optimizer = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, inner)
            while manager.current_step() < steps:
                backward(net, 0)
                optimizer.step()
                reached = optimizer.zero_grad()
            crash_after_checkpoint(manager)
        assert (reached, stored(tmp_path)) == (steps, [steps])


def test_a_checkpoint_from_the_middle_of_a_loop_is_read_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(KeyboardInterrupt):
        train(tmp_path, 5, within=lambda manager, _: crash_after_checkpoint(manager), checkpoint_every=3)
    torch.testing.assert_close(train(tmp_path, 5), plain_torch(5), rtol=0, atol=0)
    assert caplog.text.count("resumed at step 3") == 1
    assert "Count with manager.epochs() or manager.steps()" in caplog.text


def test_a_damaged_checkpoint_is_skipped_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    train(tmp_path, 2)
    train(tmp_path, 4)
    damage(tmp_path, 4)
    caplog.clear()
    torch.testing.assert_close(train(tmp_path, 6), plain_torch(6), rtol=0, atol=0)
    assert "falling back to the previous checkpoint" in caplog.text
    assert "resumed at step 2" in caplog.text


def test_training_never_starts_over_checkpoints_that_it_cannot_use(tmp_path: Path) -> None:
    train(tmp_path, 2)
    with pytest.raises(CheckpointMismatch, match=r"\[5, 5\].* here, .*\[4, 4\].* in the checkpoint"):
        train(tmp_path, 4, width=5)
    with pytest.raises(CheckpointDirInUse, match="set the job name to 'default'"):
        train(tmp_path, 4, job="other")
    damage(tmp_path, 2)
    with pytest.raises(NoUsableCheckpoint):
        train(tmp_path, 4)
    assert stored(tmp_path) == [2]


def test_a_lost_manifest_stops_the_job_but_an_incomplete_first_checkpoint_does_not(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    train(tmp_path, 2)
    (folder,) = tmp_path.glob("step-*")
    (folder / "manifest.json").unlink()
    with pytest.raises(NoUsableCheckpoint, match=r"manifest\.json is missing"):
        train(tmp_path, 3)
    (folder / "committed").unlink()
    torch.testing.assert_close(train(tmp_path, 3), plain_torch(3), rtol=0, atol=0)
    assert "was never completed" in caplog.text


def test_a_directory_that_cannot_be_listed_is_not_taken_for_an_empty_one(tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    with pytest.raises(StorageError):
        train(tmp_path / "loop", 1)


def test_a_crash_saves_nothing_but_an_exit_does(tmp_path: Path) -> None:
    def stop(error: BaseException) -> Hook:
        def hook(manager: ftkit.Manager, _: object) -> None:
            if manager.current_step() == 2:
                raise error

        return hook

    with pytest.raises(ZeroDivisionError):
        train(tmp_path, 4, after=stop(ZeroDivisionError()))
    assert stored(tmp_path) == []
    with pytest.raises(SystemExit):
        train(tmp_path, 4, after=stop(SystemExit(0)))
    assert stored(tmp_path) == [2]
    torch.testing.assert_close(train(tmp_path, 4), plain_torch(4), rtol=0, atol=0)


@pytest.mark.parametrize(("wait", "expected"), [(True, 2), (False, 3)])
def test_save_checkpoint_stores_this_step_or_the_next(tmp_path: Path, wait: bool, expected: int) -> None:
    def save(manager: ftkit.Manager, _: object) -> None:
        if manager.current_step() == 2:
            assert manager.save_checkpoint(wait=wait) == wait
            assert stored(tmp_path) == [2] * wait

    train(tmp_path, 5, after=save)
    assert stored(tmp_path) == [5, expected]


def test_settings_that_need_a_directory_name_it() -> None:
    with pytest.raises(ConfigError, match="checkpoint_every is set, but checkpoint_dir is not"):
        train(None, 1, checkpoint_every=5)
    with pytest.raises(ConfigError, match="checkpoint_dir"):
        train(None, 1, after=lambda manager, _: manager.save_checkpoint())


def test_a_state_that_cannot_be_stored_is_refused_before_the_first_step(tmp_path: Path) -> None:
    callbacks = {"state_dict": lambda: {"f": print}, "load_state_dict": nothing}
    with pytest.raises(ConfigError, match="cannot be written to a checkpoint"):  # noqa: SIM117
        with ftkit.Manager(alone=True, checkpoint_dir=tmp_path, **callbacks) as manager:
            manager.start_step()


@pytest.mark.parametrize(("own_step", "expected"), [(2, 3), (7, 7)])
def test_the_later_of_the_scripts_own_checkpoint_and_ours_wins(
    tmp_path: Path, own_step: int, expected: int
) -> None:
    train(tmp_path, 3)
    model, optimizer = build()
    with ftkit.Manager(
        state={"model": model, "optimizer": optimizer}, alone=True, checkpoint_dir=tmp_path
    ) as manager:
        ftkit.DistributedDataParallel(manager, model)
        manager.load_state_dict({"step": own_step})
        assert manager.start_step() == expected
        while not manager.should_commit():
            manager.start_step()
    assert stored(tmp_path)[0] == expected + 1


def test_each_training_of_a_script_has_its_own_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FTKIT_CHECKPOINT_DIR", str(tmp_path))
    train(None, 2, job=tmp_path.name)
    train(None, 1, job=tmp_path.name, width=5)
    assert (stored(tmp_path), stored(tmp_path / "training-2")) == ([2], [1])


@pytest.mark.parametrize("changes", ["nothing", "parameter", "data", "row", "element"])
def test_a_background_copy_holds_the_state_from_the_start_of_its_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, changes: str
) -> None:
    """The copy is held back until the script has changed its weights within the step."""
    caplog.set_level(logging.INFO)
    changed, finish, seen = threading.Event(), Staging.finish, {}
    monkeypatch.setattr(Staging, "finish", lambda self: changed.wait() and finish(self))

    def within(manager: ftkit.Manager, model: torch.nn.Module) -> None:
        seen[manager.current_step()] = {name: value.clone() for name, value in model.state_dict().items()}
        with torch.no_grad():
            if changes == "row":
                model[0].weight.data[1].add_(0.5)
            elif changes == "element":
                model[0].weight.data[1, 1] += 0.5
            elif changes != "nothing":
                (model[0].weight.data if changes == "data" else model[0].weight).mul_(0.5)
        changed.set()
        if stored(tmp_path):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        train(
            tmp_path,
            10**6,
            width=256,
            within=within,
            after=lambda *_: changed.clear(),
            checkpoint_every=2,
        )
    store = CheckpointStore(tmp_path)
    for checkpoint in store.checkpoints():
        torch.testing.assert_close(
            store.read(checkpoint)["user"]["model"], seen[checkpoint.step], rtol=0, atol=0
        )
    assert ("changed within a step" in caplog.text) == (changes != "nothing")


def arrives(source: Path, target: Path, step: int, pattern: str = "step-*") -> Hook:
    """Return a hook that copies checkpoints into the job's directory after `step`, as a late rsync would."""

    def hook(manager: ftkit.Manager, _: object) -> None:
        if manager.current_step() == step:
            for folder in source.glob(pattern):
                shutil.copytree(folder, target / folder.name, dirs_exist_ok=True)
        manager.save_checkpoint()

    return hook


@pytest.mark.slow
@pytest.mark.parametrize("present", [0, 2])
def test_checkpoints_that_arrive_after_the_start_stop_the_saving_and_are_kept(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, present: int
) -> None:
    """The job has found nothing, or only an early checkpoint, and must not replace the real progress."""
    real, late = tmp_path / "real", tmp_path / "late"
    train(real, 2)
    if present:
        shutil.copytree(real, late)
    train(real, 9, checkpoint_keep=1)
    train(late, 6, after=arrives(real, late, 4), checkpoint_keep=1)
    assert sorted(stored(late)) == [3, 9]
    assert "could not write the checkpoint of step 6" in caplog.text
    assert "does not descend from (step-000000009-" in caplog.text
    with pytest.raises(CheckpointDirInUse, match="more than one training"):
        train(late, 10)
    shutil.rmtree(next(late.glob("step-000000003-*")))
    torch.testing.assert_close(train(late, 10), plain_torch(10), rtol=0, atol=0)


def test_a_job_that_found_nothing_keeps_the_first_files_of_a_copy(tmp_path: Path) -> None:
    """A folder without a manifest may hold the frozen weights of checkpoints that have yet to arrive."""
    real, late = tmp_path / "real", tmp_path / "late"
    train(real, 1)
    for name in ("manifest.json", "committed"):
        next(real.glob(f"*/{name}")).unlink()
    train(late, 4, after=arrives(real, late, 2), checkpoint_keep=1)
    assert stored(late) == [4]
    assert list(late.glob("step-000000001-*/*.safetensors"))


def test_checkpoints_without_a_lineage_are_resumed_and_deleted_in_turn(tmp_path: Path) -> None:
    """Earlier releases recorded no lineage."""
    train(tmp_path, 3, after=save_each_step, checkpoint_keep=0)
    for one in CheckpointStore(tmp_path).checkpoints():
        del one.info["lineage"]
        (tmp_path / one.name / "manifest.json").write_bytes(dump(one.manifest))
    for steps, kept in ((4, [4, 3, 3]), (5, [5, 4, 3]), (6, [6, 5, 4])):
        torch.testing.assert_close(train(tmp_path, steps), plain_torch(steps), rtol=0, atol=0)
        assert stored(tmp_path) == kept


def test_a_job_that_has_reached_nan_keeps_its_finite_checkpoints_and_resumes_from_them(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def spoil(manager: ftkit.Manager, model: torch.nn.Module) -> None:
        if manager.current_step() == 4:
            model[0].weight.data[0, 0] = torch.inf
        manager.save_checkpoint()

    train(tmp_path, 8, after=spoil, checkpoint_keep=2)
    assert stored(tmp_path) == [8, 3, 2]
    assert "not finite: the checkpoint of step 4 has NaN or infinite values in user/model/0.w" in caplog.text
    for steps, kept in ((5, [5, 8, 3]), (9, [9, 5])):
        torch.testing.assert_close(
            train(tmp_path, steps, checkpoint_keep=2), plain_torch(steps), rtol=0, atol=0
        )
        assert stored(tmp_path) == kept
    assert "goes back to the finite checkpoint of step 3" in caplog.text


def save_each_step(manager: ftkit.Manager, _: object) -> None:
    manager.save_checkpoint()


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(("pattern", "start"), [("old/step-000000002-*", 2), ("old", 3)])
def test_resume_from_is_only_read_and_applies_until_the_job_has_a_checkpoint(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, pattern: str, start: int
) -> None:
    """The newest checkpoint of the source is damaged, which a job would mark in its own directory."""
    train(tmp_path / "old", 4, after=save_each_step, checkpoint_keep=0)
    for shard in tmp_path.glob("old/step-000000004-*/*.safetensors"):
        flip(shard, -1)
    before, source = files(tmp_path / "old"), next(tmp_path.glob(pattern))
    for steps, resumed in ((5, start), (6, 5)):
        caplog.clear()
        found = train(tmp_path / "new", steps, resume_from=source, job="branch")
        torch.testing.assert_close(found, plain_torch(steps), rtol=0, atol=0)
        assert f"resumed at step {resumed} " in caplog.text
    assert (stored(tmp_path / "new"), files(tmp_path / "old")) == ([6, 5], before)


@pytest.mark.parametrize("tick", [100, 0, -100])
def test_a_branch_without_a_finite_checkpoint_starts_from_its_source_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, tick: int
) -> None:
    """The clock numbers a resumed run's quorums, and it may lag behind the clock of the failed run."""
    clock = count(10_000, tick)
    monkeypatch.setattr("ftkit.runtime.alone.number_by_time", lambda _: next(clock))

    def spoil(_: object, model: torch.nn.Module) -> None:
        model[0].weight.data[0, 0] = torch.nan

    train(tmp_path / "old", 2)
    train(tmp_path / "new", 6, resume_from=tmp_path / "old", after=spoil)
    for steps in (4, 7):
        found = train(tmp_path / "new", steps, resume_from=tmp_path / "old")
        torch.testing.assert_close(found, plain_torch(steps), rtol=0, atol=0)
        assert "training goes back to resume_from" in caplog.text
    assert "resumed at step 4 " in caplog.text


def test_a_link_to_a_checkpoint_works_and_a_renamed_folder_is_refused(tmp_path: Path) -> None:
    train(tmp_path / "old", 2)
    (folder,) = tmp_path.glob("old/step-*")
    (tmp_path / "latest").symlink_to(folder)
    found = train(tmp_path / "new", 1, resume_from=tmp_path / "latest")
    torch.testing.assert_close(found, plain_torch(2), rtol=0, atol=0)
    shutil.copytree(folder, tmp_path / "best")
    for directory, source in (("best", None), ("other", tmp_path / "best")):
        with pytest.raises(ConfigError, match=f"has been renamed. Its manifest refers to {folder.name}"):
            train(tmp_path / directory, 3, resume_from=source)


def test_a_resume_from_that_cannot_apply_is_refused(tmp_path: Path) -> None:
    train(tmp_path / "old", 1)
    (folder,) = tmp_path.glob("old/step-*")
    with pytest.raises(NoUsableCheckpoint, match=r"resume_from=.*typo has no checkpoint"):
        train(tmp_path / "new", 2, resume_from=tmp_path / "typo")
    with pytest.raises(ConfigError, match="also set a new checkpoint_dir"):
        train(tmp_path / "old", 2, resume_from=folder)
    with pytest.raises(ConfigError, match="resume_from is set, but checkpoint_dir is not"):
        train(None, 2, resume_from=folder)
    with pytest.raises(ConfigError, match="is the folder of a single checkpoint"):
        train(folder, 2)


def test_a_copied_directory_resumes_under_another_job_name(tmp_path: Path) -> None:
    train(tmp_path / "old", 2)
    shutil.copytree(tmp_path / "old", tmp_path / "copy")
    train(tmp_path / "copy", 3, job="branch")
    assert stored(tmp_path / "copy") == [3, 2]


def test_milestones_are_kept_even_after_a_restart_without_the_setting(tmp_path: Path) -> None:
    def save(manager: ftkit.Manager, _: object) -> None:
        if manager.current_step() != 6:
            manager.save_checkpoint()

    train(tmp_path, 8, after=save, checkpoint_keep=1, checkpoint_keep_every=3)
    assert stored(tmp_path) == [8, 7, 3]
    train(tmp_path, 10, after=save, checkpoint_keep=1)
    assert stored(tmp_path) == [10, 7, 3]


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        (Path("s3://bucket/run"), "lost a slash"),
        (Path("gs://bucket/run").absolute(), "lost a slash"),
        ("$SCRATCH/run", r"variable \$SCRATCH"),
        ("memory://runs/$(JOB_NAME)", r"variable \$\(JOB_NAME\)"),
    ],
)
def test_a_mangled_directory_is_refused_instead_of_being_created(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: Path | str, problem: str
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match=problem):
        train(path, 1)


def test_a_directory_that_cannot_be_written_to_stops_the_start(tmp_path: Path) -> None:
    (tmp_path / "share").symlink_to(tmp_path / "not mounted")
    with pytest.raises(StorageError, match="could not write"):
        train(tmp_path / "share" / "run", 1)


@pytest.mark.parametrize("is_excluded", [False, True])
def test_files_that_vanish_are_an_error_unless_the_peers_have_given_the_checkpoint_up(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, is_excluded: bool
) -> None:
    """A replica that thaws continues a write whose folder its peers have deleted."""

    def delete_folder(descriptor: int) -> None:
        if (path := Path(f"/proc/self/fd/{descriptor}").readlink()).suffix == ".safetensors":
            shutil.rmtree(path.parent)
            if is_excluded:
                monkeypatch.setattr(Attendance, "remaining", lambda *_: [])

    def save(manager: ftkit.Manager, _: object) -> None:
        monkeypatch.setattr(os, "fsync", delete_folder)
        assert not manager.save_checkpoint()
        monkeypatch.undo()

    train(tmp_path, 1, after=save)
    assert ("could not write the checkpoint of step 1" in caplog.text) != is_excluded
