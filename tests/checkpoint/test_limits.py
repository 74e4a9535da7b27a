"""A request to a storage that hangs ends with an error that gives the reason, and never with a guess."""

import os
import threading
from pathlib import Path

import pytest
from fsspec.implementations.local import LocalFileSystem

from ftkit.checkpoint import limits, storage
from ftkit.checkpoint.limits import limited
from ftkit.checkpoint.manifest import DAMAGED
from ftkit.checkpoint.store import CheckpointStore
from ftkit.config import Settings
from ftkit.errors import StorageError
from tests.checkpoint.helpers import resume, save, weights
from tests.conftest import wait_until


@pytest.fixture
def hang(monkeypatch, tmp_path):
    """Return a function that makes a call block for the test's files, until the returned event is set."""
    answers = threading.Event()

    def install(owner, name):
        real = getattr(owner, name)

        def call(*args, **options):
            if any(str(tmp_path) in str(one) for one in args):
                answers.wait()
            return real(*args, **options)

        monkeypatch.setattr(owner, name, call)
        return answers

    yield install
    answers.set()


@pytest.mark.parametrize("call", ["ls", "cat_file"])
def test_a_store_that_hangs_is_neither_empty_nor_damaged(store, hang, call, monkeypatch, caplog):
    """Either answer would make the job start from an older state. Several threads read the manifests."""
    for step in (1, 2, 3):
        save(store, weights(step), step)
    hang(LocalFileSystem, call)
    monkeypatch.setattr(limits, "REPORT_S", 0.001)
    with limited(0.3), pytest.raises(StorageError, match=r"the storage has not answered for 0\.3 s"):
        resume(store, weights(0))
    assert "waiting for the storage" in caplog.text
    assert not list(Path(store.url).rglob(DAMAGED))


def test_links_are_resolved_once_the_mount_answers(tmp_path, hang, monkeypatch):
    (tmp_path / "link").symlink_to("real")
    monkeypatch.setattr(storage, "GLANCE_S", 0.01)
    answers = hang(os.path, "realpath")
    store = CheckpointStore(tmp_path / "link")
    assert not store.is_located
    answers.set()
    wait_until(lambda: store.is_located)
    assert store.location == str(tmp_path / "real")


def test_reading_the_settings_does_not_touch_the_directories(tmp_path, hang):
    """The launcher and the keeper read them too."""
    hang(os, "stat")
    hang(os, "lstat")
    Settings.resolve({}, checkpoint_dir=tmp_path / "a", resume_from=tmp_path / "b")
