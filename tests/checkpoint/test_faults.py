"""Damage, interrupted writes, retention and unreachable stores never lose or hide a good checkpoint."""

import errno
import json
import os
import random
import re
import resource
import shutil
import sys
import traceback
from pathlib import Path

import msgspec
import pytest
import torch
from fsspec.implementations.local import LocalFileSystem

from ftkit.checkpoint import manifest as format_
from ftkit.checkpoint.reader import Reader
from ftkit.checkpoint.share import Share
from ftkit.checkpoint.storage import Storage
from ftkit.checkpoint.store import CheckpointStore
from ftkit.errors import CheckpointError, CheckpointTooNew, ConfigError, NoUsableCheckpoint, StorageError
from tests.checkpoint.helpers import flip, resume, save, shards, weights, write
from tests.transport.conftest import same


def steps(store):
    return [checkpoint.step for checkpoint in store.checkpoints()]


def tuned(step):
    """Return a state whose frozen part is the same in every step."""
    return {"frozen": weights(0), "adapter": torch.full((300,), float(step))}


DAMAGES = {
    "a bit in the data": lambda folder: flip(shards(folder)[1], -1),
    "a bit in the header": lambda folder: flip(shards(folder)[1], 30),
    "a truncated shard": lambda folder: os.truncate(shards(folder)[0], 5000),
    "a missing shard": lambda folder: shards(folder)[1].unlink(),
    "a bit in the manifest": lambda folder: flip(folder / "manifest.json", 200),
    "a truncated manifest": lambda folder: os.truncate(folder / "manifest.json", 100),
    "an empty manifest": lambda folder: os.truncate(folder / "manifest.json", 0),
}


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_a_resume_falls_back_with_a_warning_and_stops_if_nothing_is_usable(store, tmp_path, caplog, damage):
    first, second = (save(store, weights(step), step, writers=2) for step in (1, 2))
    damage(tmp_path / second.name)
    same(resume(store, weights(9)), (1, weights(1)))
    assert f"{second.name} in {tmp_path} is damaged" in caplog.text
    damage(tmp_path / first.name)
    with pytest.raises(NoUsableCheckpoint, match=first.name):
        resume(store, weights(9))


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_repeating_the_step_of_a_damaged_checkpoint_gives_a_good_one(store, tmp_path, damage):
    save(store, weights(1), 1, writers=2)
    damage(tmp_path / save(store, weights(3), 3, writers=2).name)
    resume(store)
    store.prune(1)
    assert resume(store)[0] == 1
    again = save(store, weights(3), 3, writers=2)
    store.prune(1)
    same(resume(store), (3, weights(3)))
    assert [checkpoint.name for checkpoint in store.checkpoints()] == [again.name]


def test_all_ranks_fall_back_if_one_finds_damage(store):
    for step in (1, 2):
        save(store, weights(step), step)
    others = iter([True, False])
    checkpoint, _ = store.resume(store.read, agree=lambda failed: failed or next(others))
    assert checkpoint.step == 1


class Killed(BaseException):
    pass


@pytest.mark.slow
@pytest.mark.parametrize("earlier", [0, 2])
def test_a_kill_during_any_write_or_deletion_leaves_a_usable_directory(store, tmp_path, monkeypatch, earlier):
    """The interrupted write leaves half of its file behind."""
    remaining = [-1]

    def interrupt(original):
        def operation(self, path, *parts, **options):
            if remaining[0] == 0:
                if parts and not interrupted:
                    content = b"".join(parts[0])
                    original(self, path, [content[: len(content) // 2]])
                interrupted.append(path)
                raise Killed
            remaining[0] -= 1
            original(self, path, *parts, **options)

        return operation

    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    monkeypatch.setattr(Storage, "write", interrupt(Storage.write))
    monkeypatch.setattr(Storage, "delete", interrupt(Storage.delete))
    found = []
    for operations in range(100):
        store, interrupted = CheckpointStore(tmp_path / str(operations)), []
        for step in range(1, earlier + 1):
            save(store, tuned(step), step, writers=2)
        remaining[0] = operations
        try:
            save(store, tuned(5), 5, writers=2)
            store.prune(1)
        except Killed:
            pass
        remaining[0] = -1
        assert not any(checkpoint.problem for checkpoint in store.checkpoints())
        found.append(0)
        if store.checkpoints():
            found[-1], state = resume(store)
            same(state, tuned(found[-1]))
        last = save(store, weights(6), 6)
        store.prune(1)
        assert os.listdir(tmp_path / str(operations)) == [last.name]
        if not interrupted:
            break
    assert found == sorted(found)
    assert set(found) == {earlier, 5}


def test_unchanged_tensors_are_written_once_whatever_the_number_of_writers(store, tmp_path):
    first = save(store, tuned(1), 1, writers=2)
    for step, writers in ((2, 3), (3, 1), (4, 2)):
        checkpoint = save(store, tuned(step), step, writers=writers)
        store.prune(1)
        data = sum(
            s.size - s.header_size for p, s in checkpoint.manifest.shards.items() if checkpoint.name in p
        )
        assert data == 300 * 4
        same(resume(store, tuned(0)), (step, tuned(step)))
    assert steps(store) == [4]
    assert sorted(os.listdir(tmp_path)) == [first.name, checkpoint.name]


def test_a_few_constant_bytes_do_not_keep_an_old_shard(store, tmp_path):
    for step in (1, 2):
        checkpoint = save(store, weights(step) | {"constant": torch.ones(3)}, step)
    store.prune(1)
    assert os.listdir(tmp_path) == [checkpoint.name]


def test_a_missing_shard_is_not_reused_and_is_not_committed(store, tmp_path):
    first = save(store, tuned(1), 1)
    pending = write(store, tuned(2), 2)
    shards(tmp_path / first.name)[0].unlink()
    with pytest.raises(CheckpointError, match="is missing"):
        store.commit(*pending)
    save(store, tuned(3), 3)
    same(resume(store), (3, tuned(3)))


@pytest.mark.parametrize("position", [30, 5000])
def test_the_next_checkpoint_replaces_a_corrupt_shard_that_all_checkpoints_share(
    store, tmp_path, caplog, position
):
    """The frozen weights are still intact in memory, so a flipped bit must not outlive the next save."""
    first, *_ = (save(store, tuned(step), step, writers=2) for step in (1, 2, 3))
    flip(shards(tmp_path / first.name)[1], position)
    save(store, tuned(4), 4, writers=2)
    assert "written again" in caplog.text
    assert [one.step for one in store.checkpoints() if one.problem] == [3, 2, 1]
    store.prune(1)
    same(resume(store), (4, tuned(4)))


@pytest.mark.parametrize("limit", ["VERIFY_BYTES", "VERIFY_S"])
def test_the_shards_of_a_large_frozen_model_are_read_back_in_turns(store, monkeypatch, limit):
    """No checkpoint but the final one reads the whole model, and yet every shard is checked now and then."""
    monkeypatch.setattr("ftkit.checkpoint.writer.SHARD_BYTES", 1)
    monkeypatch.setattr(f"ftkit.checkpoint.store.{limit}", 1e-9)
    state, read = {name: torch.ones(9) for name in "abc"}, []
    paths = sorted(save(store, state, 1).manifest.shards)
    monkeypatch.setattr(Reader, "verify_chunks", lambda _, chunks: read.append(chunks[0][0].shard))
    for step in range(2, 6):
        assert sorted(save(store, state, step).manifest.shards) == paths
    store.write("step-000000006-a", Share(state), verify_all=True)
    assert read == [*paths, paths[0], *paths]


def test_retention_deletes_only_what_ftkit_wrote(store, tmp_path):
    oldest = save(store, weights(1), 1)
    abandoned, _ = write(store, weights(2), 2)
    own = ["notes.txt", "step-1/model.safetensors", "step-000000001/manifest.json"]
    own += [f"{oldest.name}/model.safetensors", f"{oldest.name}/eval/manifest.json"]
    for path in own:
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text("mine")
    for step in (3, 4, 5):
        save(store, weights(step), step)
    pending = write(store, weights(6), 6)
    store.prune(0)
    assert steps(store) == [5, 4, 3, 1]
    assert not (tmp_path / abandoned).exists()
    store.prune(2)
    assert steps(store) == [5, 4]
    assert all((tmp_path / path).read_text() == "mine" for path in own)
    assert len(os.listdir(tmp_path / oldest.name)) == 2
    store.commit(*pending)
    same(resume(store), (6, weights(6)))


def test_a_process_that_is_not_allowed_neither_commits_nor_deletes(store, tmp_path):
    for step in (1, 2):
        save(store, weights(step), step)
    name, receipts = write(store, weights(3), 3)
    assert store.commit(name, receipts, allowed=lambda: False) is None
    store.prune(1, allowed=lambda: False)
    assert steps(store) == [2, 1]
    store.discard(name)
    store.discard(store.checkpoints()[0].name)
    assert len(os.listdir(tmp_path)) == 2
    assert resume(store)[0] == 2


def test_a_commit_that_was_suspended_does_not_outrank_later_ones(store):
    def others_continue():
        save(store, weights(2), 2)
        return True

    store.commit(*write(store, weights(1), 1), allowed=others_continue)
    assert steps(store) == [2, 1]


def test_two_processes_may_commit_the_same_checkpoint(store):
    name, receipts = write(store, weights(1), 1)
    slower = store.commit(name, receipts, allowed=lambda: store.commit(name, receipts, info={"first": 1}))
    assert slower.info == {"first": 1}
    same(resume(store), (1, weights(1)))


def test_retention_spares_another_attempt_of_the_same_step(store):
    """If two replicas that save the same step deleted each other's shards, no checkpoint would remain."""
    pending = write(store, weights(1), 1)
    save(store, weights(1), 1)
    store.prune(1)
    assert not store.commit(*pending).problem


def test_a_flipped_bit_in_the_format_number_is_damage(store, tmp_path):
    save(store, weights(1), 1)
    manifest = tmp_path / save(store, weights(2), 2).name / "manifest.json"
    manifest.write_text(manifest.read_text().replace('{"format":1,', '{"format":3,'))
    assert resume(store)[0] == 1


def test_a_newer_format_is_neither_skipped_nor_deleted(store, tmp_path):
    save(store, weights(1), 1)
    (tmp_path / save(store, weights(2), 2).name / "manifest.json").write_text('{"format": 2}')
    for action in (lambda: resume(store), lambda: store.prune(1)):
        with pytest.raises(CheckpointTooNew, match="upgrade ftkit"):
            action()


@pytest.mark.parametrize(
    "edit",
    [
        lambda text, name: text.replace(f'"{name}/', '"../outside/'),
        lambda text, name: text.replace(f'"{name}/', f'"{name}/../../outside/'),
        lambda text, name: text.replace(f'"{name}/', '"/outside/'),
        lambda text, name: text.replace('"float32"', '"object"'),
        lambda text, name: text.replace("[100,64]", "[1000000000,64000]"),
        lambda text, name: text.replace("[0,0],[4,64]", "[-4,0],[4,64]"),
        lambda text, name: text.replace('["T",0]', '["T",7]'),
        lambda text, name: text.replace('"tree":{', '"tree":{"x":["eval","1"],'),
        lambda text, name: text.replace('"tree":{', '"tree":{"x":[],'),
    ],
)
def test_an_invalid_manifest_with_a_valid_checksum_is_refused(tmp_path, store, edit):
    store = CheckpointStore(tmp_path / "run")
    checkpoint = save(store, weights(1), 1)
    shutil.copytree(tmp_path / "run" / checkpoint.name, tmp_path / "outside")
    path = tmp_path / "run" / checkpoint.name / "manifest.json"
    edited = edit(path.read_text(), checkpoint.name)
    assert edited != path.read_text()
    path.write_bytes(format_.dump(msgspec.json.decode(edited, type=format_.CheckpointManifest)))
    with pytest.raises(NoUsableCheckpoint, match="not valid"):
        resume(store)


def test_a_reformatted_manifest_still_loads(store, tmp_path):
    path = tmp_path / save(store, weights(1) | {"é": 1e22}, 1).name / "manifest.json"
    path.write_text(json.dumps(json.loads(path.read_text()), indent=2))
    assert resume(store)[1]["é"] == 1e22


def test_a_write_that_does_not_fit_keeps_the_last_checkpoint(store, tmp_path):
    save(store, weights(1), 1)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10_000, limits[1]))
    try:
        with pytest.raises(StorageError, match=r"could not write .* too large"):
            save(store, weights(2), 2)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert len(shards(tmp_path)) == 1
    same(resume(store), (1, weights(1)))


def test_shards_and_folders_are_on_disk_before_the_manifest_is_written(store, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(
        os, "fsync", lambda descriptor: synced.append(os.readlink(f"/proc/self/fd/{descriptor}"))
    )
    folder = tmp_path / save(store, weights(1), 1, writers=2).name
    assert synced[-2:] == [str(folder / "manifest.json"), str(folder)]
    assert set(synced[:-2]) >= set(map(str, [tmp_path, folder, *shards(folder)]))


def test_an_unreachable_store_is_retried_and_is_not_empty(store, monkeypatch):
    save(store, weights(1), 1)
    original, failures = LocalFileSystem.ls, [2]

    def ls(*args, **options):
        if failures[0]:
            failures[0] -= 1
            raise OSError(errno.EIO, "no answer from https://me:" + "hunter2@host/?key=" + "hunter2")
        return original(*args, **options)

    monkeypatch.setattr(LocalFileSystem, "ls", ls)
    generator = random.getstate()
    assert resume(store)[0] == 1
    assert random.getstate() == generator, "a retry has used up the script's random numbers"
    failures[0] = 100
    with pytest.raises(StorageError, match="no answer") as raised:
        resume(store)
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_a_new_directory_is_empty_but_a_file_is_an_error(tmp_path):
    assert CheckpointStore(tmp_path / "new" / "run").resume(pytest.fail) is None
    (tmp_path / "file").write_text("")
    (tmp_path / "link").symlink_to(tmp_path / "not mounted")
    for path in ("file", "file/run", "link"):
        with pytest.raises(StorageError, match=r"directory|broken link"):
            CheckpointStore(tmp_path / path).checkpoints()


def test_an_unknown_scheme_or_a_missing_extra_is_named(monkeypatch):
    with pytest.raises(ConfigError, match="checkpoint_dir=s4://bucket/run has the unknown scheme"):
        CheckpointStore("s4://key:secret@bucket/run")
    monkeypatch.setitem(sys.modules, "gcsfs", None)
    with pytest.raises(ConfigError, match=r"ftkit\[gcs\]"):
        CheckpointStore("gs://bucket/run")


def test_a_failed_write_frees_the_staged_copy(tmp_path):
    def resident():
        sizes = dict(re.findall(r"(\w+): +(\d+) kB", Path("/proc/self/smaps_rollup").read_text()))
        return (int(sizes["Rss"]) - int(sizes["LazyFree"])) << 10

    (tmp_path / "step-000000001-a" / "rank0-writer0-0.safetensors").mkdir(parents=True)
    share = Share({"weight": torch.ones(1).expand(16 << 20)})
    share.stage()
    staged = resident()
    with pytest.raises(StorageError) as raised:
        CheckpointStore(tmp_path).write("step-000000001-a", share)
    assert resident() < staged - (48 << 20), raised


def test_another_file_system_of_fsspec_works(tmp_path):
    store = CheckpointStore(f"memory://{tmp_path}")
    assert store.read_owner() is None
    store.write_owner({"job": "a"})
    for step in (1, 2, 3):
        save(store, tuned(step), step, writers=2)
        store.prune(2)
    assert (steps(store), store.read_owner()) == ([3, 2], {"job": "a"})
    same(resume(store, tuned(0)), (3, tuned(3)))
