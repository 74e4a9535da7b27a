"""A crash at any point of a staged save leaves a whole checkpoint, also where nothing can be renamed."""

from __future__ import annotations

import os
import shutil
import time
from contextlib import suppress

import pytest

from ftkit.preparation.saving import folder_to_load, staged
from tests.frameworks.crashes import Crash, crash_at

NAMES = ("model", "optimizer", "extra/ema")


def fill(folder, text, names=NAMES):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def save(folder, text):
    with staged(folder, "trainer-0", together=True) as staging:
        fill(staging, text)


def contents(folder):
    return {(folder / name).read_text() for name in NAMES}


@pytest.mark.parametrize("next_event", ["load", "save"])
@pytest.mark.parametrize("can_rename", [True, False])
def test_a_crash_leaves_all_old_files_or_all_new_files(can_rename, next_event, tmp_path, request):
    """A model with the optimizer of another step would resume without an error, and train wrongly."""
    if not can_rename:
        request.getfixturevalue("bucket_mount")
    loaded = []
    for number in range(30):
        folder = tmp_path / str(number)
        save(folder, "old")
        with pytest.MonkeyPatch.context() as patch, suppress(Crash):
            crash_at(patch, number)
            save(folder, "new")
        if next_event == "load":
            loaded.append(contents(folder_to_load(folder)))
        else:
            save(folder, "newest")
            assert contents(folder_to_load(folder)) == {"newest"}
            assert sorted(os.listdir(folder)) == ["extra", "model", "optimizer"]
    if next_event == "load":
        old = loaded.count({"old"})
        assert 0 < old < 30
        assert loaded == [{"old"}] * old + [{"new"}] * (30 - old)


@pytest.mark.usefixtures("bucket_mount")
def test_a_reader_copies_nothing_while_the_writer_copies(tmp_path, monkeypatch):
    """The writer deletes the staged files afterwards, which would cut the reader's copy short."""
    save(tmp_path, "old")
    copy, seen = shutil.copyfile, []

    def read_and_copy(source, target):
        before = contents(tmp_path)
        seen.append(contents(folder_to_load(tmp_path)))
        assert contents(tmp_path) == before
        copy(source, target)

    monkeypatch.setattr(shutil, "copyfile", read_and_copy)
    save(tmp_path, "new")
    assert seen == [{"new"}] * len(NAMES)


def test_a_save_that_an_earlier_release_left_half_moved_is_finished(tmp_path):
    fill(tmp_path, "old")
    fill(tmp_path, "new", NAMES[:1])
    fill(tmp_path / ".ftkit-written-trainer-0", "new", NAMES[1:])
    fill(tmp_path / ".ftkit-writing-trainer-1", "half", NAMES[:1])
    assert contents(folder_to_load(tmp_path)) == {"new"}


def test_only_the_staging_folders_of_dead_writers_are_deleted(tmp_path):
    """Other replicas write into the same folder at the same time, and one large file may take hours."""
    dead, slow = tmp_path / ".ftkit-writing-dead", tmp_path / ".ftkit-writing-slow"
    fill(dead, "half", NAMES[:1])
    fill(slow, "half", NAMES[:1])
    for path in (dead, dead / "model", slow):
        os.utime(path, (time.time() - 7200,) * 2)
    with staged(tmp_path, "trainer-01", together=False) as staging:
        fill(staging, "peer", ["random"])
        save(tmp_path, "new")
    assert (dead.exists(), slow.exists(), (tmp_path / "random").read_text()) == (False, True, "peer")
