"""Checkpoints and the lock on their directory work on storage that is less capable than a local disk.

The tests change `open` and `ls` for one directory, in the ways that the makers of such storage document.
"""

import builtins
import errno
import io
import json
import os
import threading
import time
from pathlib import Path

import psutil
import pytest
import torch
from fsspec.implementations.local import LocalFileSystem
from fsspec.spec import AbstractBufferedFile
from safetensors.torch import load_file

from ftkit.checkpoint import storage, writer
from ftkit.checkpoint.storage import Storage
from ftkit.checkpoint.store import CheckpointStore
from ftkit.cli.main import main
from ftkit.errors import CheckpointDirInUse, CheckpointError, StorageError
from ftkit.runtime.checkpoints import claim
from tests.checkpoint.helpers import resume, save, shards, weights, write
from tests.transport.conftest import same


@pytest.fixture
def on_open(monkeypatch, tmp_path):
    """Install a hook that gets the path and the mode of each file, and may return a file or raise."""

    def install(hook):
        real = builtins.open

        def opened(path, mode="r", *args, **options):
            is_ours = isinstance(path, str) and path.startswith(str(tmp_path))
            return (is_ours and hook(Path(path), mode)) or real(path, mode, *args, **options)

        monkeypatch.setattr(builtins, "open", opened)

    return install


def refuse(*_):
    raise PermissionError(errno.EPERM, "Operation not permitted")


def never_overwrite(path, mode):
    if "w" in mode and path.exists():
        refuse()


@pytest.fixture
def job(store, monkeypatch):
    """Return a function that makes the lock of one job. Its reports go to the list `reports`."""
    monkeypatch.setattr(claim, "RENEW_S", 0.02)
    monkeypatch.setattr(claim, "pid_space", lambda: os.urandom(4).hex())  # Each job has its own machine.
    made = []

    def make(*, runs):
        reports = []
        made.append(one := claim.Claim(CheckpointStore(store.url), "job", lambda owner: None, reports.append))
        one.token, one.reports = one.propose(), reports
        if runs:
            one.renew()
            one.keep(lambda: True)
        return one

    yield make
    for one in made:
        one.close()


def wait_for(condition):
    until = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < until
        time.sleep(0.01)


def check_the_lock(job):
    """A running job keeps a second one out. After a release, the second one takes over and fences it."""
    first = job(runs=True)
    with pytest.raises(CheckpointDirInUse):
        job(runs=False).wait_until_free()
    first.close(release=True)
    second = job(runs=False)
    second.wait_until_free()
    second.renew()
    with pytest.raises(CheckpointDirInUse):
        first.check()
    assert first.reports == []


@pytest.mark.parametrize("offset_s", [-86400, 86400])
def test_the_lock_holds_whatever_the_clock_of_its_owner_says(job, monkeypatch, offset_s):
    real = claim.Claim._write
    monkeypatch.setattr(claim.Claim, "_write", lambda self, at: real(self, at and at + offset_s))
    check_the_lock(job)


def test_the_lock_holds_on_a_mount_that_never_overwrites(job, on_open, tmp_path):
    on_open(never_overwrite)
    check_the_lock(job)
    assert len(list((tmp_path / "owners").iterdir())) == 2


def test_the_lock_holds_on_a_mount_that_caches_files_forever(job, on_open, monkeypatch):
    cache = {}

    def cached(path, mode):
        if mode == "rb" and (content := cache.get(path) or path.read_bytes()):
            return io.BytesIO(cache.setdefault(path, content))
        return None

    monkeypatch.setattr(storage, "mount_type", lambda path: "fuse.gcsfuse")
    on_open(cached)
    check_the_lock(job)


def test_the_type_of_the_innermost_mount_counts(monkeypatch, tmp_path):
    table = b"a / ext4 rw 0 0\nb /my\\040bucket fuse.gcsfuse rw 0 0\nc /my\\040bucket/disk fuseblk rw 0 0\n"
    (tmp_path / "self").mkdir()
    (tmp_path / "self/mounts").write_bytes(table)
    monkeypatch.setattr(psutil, "PROCFS_PATH", str(tmp_path))
    paths = ("/my bucket/run", "/my bucket", "/my bucket2", "/my bucket/disk/run")
    assert [Storage(path).is_fuse for path in paths] == [True, True, False, False]


def test_a_mount_that_cannot_delete_is_reported_and_does_not_fill_up(job, on_open, monkeypatch, tmp_path):
    on_open(never_overwrite)
    monkeypatch.setattr(LocalFileSystem, "rm_file", refuse)
    one = job(runs=True)
    wait_for(lambda: len(one.reports) > 3)
    assert "could not delete" in one.reports[-1]
    assert len(list((tmp_path / "owners").iterdir())) == 2


def test_the_lock_of_an_earlier_release_is_understood(job, on_open, monkeypatch, tmp_path):
    """Such a job writes only `owner.json`, even if the directory has copies from another job."""
    on_open(never_overwrite)
    ours = job(runs=False)
    ours.renew()
    ours.renew()
    old = {"job": "old", "token": ours.token + 5, "time": 1.5e9, "host": "h", "pids": "p", "pid": 1}
    (tmp_path / "owner.json").write_text(json.dumps(old))
    with pytest.raises(CheckpointDirInUse, match="'old', on h with pid 1"):
        ours.check()
    monkeypatch.setattr(claim, "SILENT_S", 0.05)
    later = job(runs=False)
    later.wait_until_free()
    assert later.token > old["token"]


def test_a_file_that_is_being_written_is_read_a_moment_later(store, on_open):
    store.write_owner({"job": "a"})
    busy = [True, True]
    on_open(lambda path, mode: busy and busy.pop() and refuse())
    assert store.read_owner() == {"job": "a"}
    on_open(refuse)
    with pytest.raises(StorageError, match="not permitted"):
        store.read_owner()


def test_a_store_that_hangs_is_reported_until_it_answers(job, on_open, monkeypatch):
    monkeypatch.setattr(claim, "SILENT_S", 0.1)
    one, answers = job(runs=True), threading.Event()
    on_open(lambda path, mode: not answers.wait(60))
    wait_for(lambda: one.reports and "has not answered" in one.reports[-1])
    answers.set()
    wait_for(lambda: one.reports[-1] == "")


def test_a_commit_is_repeated_and_exported_without_overwriting_or_renaming(
    store, on_open, monkeypatch, tmp_path
):
    def replace(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    on_open(never_overwrite)
    monkeypatch.setattr(Path, "replace", replace)
    model = {"0.weight": torch.arange(4.0)}
    name, receipts = write(store, {"model": model}, 1)
    assert store.commit(name, receipts, allowed=lambda: False) is None
    assert store.commit(name, receipts).step == 1
    assert main(["checkpoint", "export", store.url, str(tmp_path / "out")]) == 0
    same(load_file(tmp_path / "out"), model)


def test_a_stale_size_in_a_listing_does_not_condemn_a_checkpoint(store, monkeypatch):
    real = LocalFileSystem.ls
    monkeypatch.setattr(
        LocalFileSystem, "ls", lambda *args, **options: [{**one, "size": 0} for one in real(*args, **options)]
    )
    save(store, weights(1), 1, writers=2)
    same(resume(store), (1, weights(1)))


def test_a_large_tensor_is_spread_over_several_files(store, monkeypatch, tmp_path):
    monkeypatch.setattr(writer, "MAX_SHARD_BYTES", 4096)
    state = {"large": torch.randn(3, 40, 50)}
    save(store, state, 1)
    assert max(path.stat().st_size for path in shards(tmp_path)) < 10_000
    assert sum(part.numel() for path in shards(tmp_path) for part in load_file(path).values()) == 6000
    same(resume(store), (1, state))


def test_all_parts_of_an_upload_but_the_last_have_one_size(monkeypatch):
    uploads = []

    class Upload(AbstractBufferedFile):
        """Sends its whole buffer as one part, as s3fs does."""

        def _upload_chunk(self, final=False):
            uploads.append(self.buffer.getvalue())

    remote, parts = Storage("memory://parts"), [os.urandom(size) for size in (30, 80, 0, 80, 250, 1)]
    monkeypatch.setattr(storage, "PART_BYTES", 100)
    monkeypatch.setattr(type(remote._fs), "open", lambda *args, **options: Upload(*args, **options))
    remote.write("file", parts)
    assert [len(part) for part in uploads] == [100, 100, 100, 100, 41]
    assert b"".join(uploads) == b"".join(parts)


def test_a_missing_file_is_missing_even_if_the_store_answers_access_denied(monkeypatch, tmp_path):
    remote = Storage(f"memory://{tmp_path}")
    remote.write("present", [b"1"])
    monkeypatch.setattr(storage, "FIRST_WAIT_S", 0.0)
    monkeypatch.setattr(type(remote._fs), "cat_file", refuse)
    with pytest.raises(FileNotFoundError):
        remote.read("absent")
    with pytest.raises(StorageError, match="PermissionError"):
        remote.read("present")


@pytest.mark.parametrize("num_late", [3, 10**6])
def test_a_bucket_that_reports_sizes_late_gets_time_but_a_short_file_is_refused(
    monkeypatch, tmp_path, num_late
):
    """A zonal bucket of GCS may report an earlier size of an object that has just been written."""
    remote, late = CheckpointStore(f"memory://{tmp_path}"), iter(range(num_late))
    name, receipts = write(remote, weights(0), 1)
    listing, size = Storage.list, Storage.size
    monkeypatch.setattr("ftkit.checkpoint.store.SETTLE_S", 5.0 if num_late == 3 else 0.1)
    monkeypatch.setattr(time, "sleep", lambda _: None)
    monkeypatch.setattr(Storage, "list", lambda *given: {k: v and v - 1 for k, v in listing(*given).items()})
    monkeypatch.setattr(Storage, "size", lambda *given: size(*given) - (next(late, None) is not None))
    if num_late == 3:
        assert remote.commit(name, receipts).step == 1
    else:
        with pytest.raises(CheckpointError, match="bytes instead of"):
            remote.commit(name, receipts)
