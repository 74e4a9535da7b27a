"""The cases that `test_s3.py` runs beside an S3 server, in a sandbox that has no other network."""

import json
import os
import subprocess
import time
import uuid

import fsspec
import pytest
import torch
from safetensors.torch import load, load_file

from ftkit.checkpoint import storage
from ftkit.checkpoint.store import CheckpointStore
from ftkit.cli.main import main
from ftkit.errors import ConfigError, NoUsableCheckpoint, StorageError
from tests.checkpoint.helpers import resume, save, weights, write
from tests.transport.conftest import same

pytestmark = pytest.mark.filterwarnings("default")  # The S3 client's own warnings are not under test.


@pytest.fixture(scope="module")
def s3():
    assert os.environ["AWS_ENDPOINT_URL"].startswith("http://127.0.0.1:")
    fs = fsspec.filesystem("s3", use_listings_cache=False)
    deadline = time.monotonic() + 180
    while True:
        try:
            fs.pipe_file("bucket/ready", b"1") if fs.exists("bucket") else fs.mkdir("bucket")
            if fs.exists("bucket/ready"):
                return fs
        except Exception:
            assert time.monotonic() < deadline
            time.sleep(0.5)


@pytest.fixture
def url(s3):
    return f"s3://bucket/{uuid.uuid4().hex}/run"


def tuned(step):
    """Return a state with a frozen part that needs an upload in several parts."""
    frozen = torch.arange(6_000_000, dtype=torch.int32).view(3000, -1)
    return {"model": {"frozen": frozen, **weights(step)}, "step": step}


def test_checkpoints_are_written_reused_pruned_and_exported(s3, url, tmp_path):
    store = CheckpointStore(url)
    assert store.resume(pytest.fail) is store.read_owner() is None
    store.write_owner({"job": "a"})
    s3.pipe_file(f"{url}/notes.txt", b"mine")
    abandoned, _ = write(store, weights(0), 1)
    for step, writers in ((1, 2), (2, 3), (3, 1), (4, 2)):
        checkpoint = save(store, tuned(step), step, writers)
        store.prune(2)
        assert (checkpoint.written < 100_000) == (step > 1)
    assert [one.step for one in store.checkpoints()] == [4, 3]
    assert not [path for path in s3.find(url) if abandoned in path]
    assert (s3.cat_file(f"{url}/notes.txt"), store.read_owner()) == (b"mine", {"job": "a"})
    live = tuned(0)
    live["model"]["frozen"].zero_()
    same(resume(CheckpointStore(f"{url}/"), live), (4, tuned(4)))
    assert all(load(s3.cat_file(f"{url}/{path}")) for path in checkpoint.manifest.shards)
    assert main(["checkpoint", "verify", url]) == 0
    assert main(["checkpoint", "export", url, str(tmp_path / "out")]) == 0
    torch.testing.assert_close(load_file(tmp_path / "out"), tuned(4)["model"], rtol=0, atol=0)


def test_a_resume_falls_back_over_corrupt_truncated_and_missing_shards(s3, url):
    store = CheckpointStore(url)
    paths = [f"{url}/{next(iter(save(store, weights(step), step).manifest.shards))}" for step in range(4)]
    s3.pipe_file(paths[1], s3.cat_file(paths[1])[:-4] + b"1234")
    s3.pipe_file(paths[2], s3.cat_file(paths[2])[:9000])
    s3.rm_file(paths[3])
    same(resume(store), (0, weights(0)))
    s3.rm_file(paths[0])
    with pytest.raises(NoUsableCheckpoint):
        resume(store)


def test_the_root_of_a_bucket_can_be_the_directory(s3):
    s3.mkdir("whole")
    store = CheckpointStore("s3://whole")
    assert store.checkpoints() == []
    for step in (1, 2):
        save(store, weights(step), step)
        store.prune(1)
    same(resume(store), (2, weights(2)))


def test_credentials_in_the_url_are_refused_and_not_shown():
    with pytest.raises(ConfigError, match="checkpoint_dir=s3://bucket/run must not contain credentials"):
        CheckpointStore("s3://key:dummy/secret@bucket/run")


def test_a_missing_bucket_is_not_empty(s3):
    for url in ("s3://absent/run", "s3://absent"):
        with pytest.raises(StorageError, match=f"could not list {url}"):
            CheckpointStore(url).checkpoints()
    assert not s3.exists("absent")


@pytest.mark.parametrize(
    "options", [{"key": "tester", "secret": "wrong-secret"}, {"endpoint_url": "http://127.0.0.1:9"}]
)
def test_a_store_that_refuses_or_does_not_answer_is_not_empty(url, monkeypatch, options):
    save(CheckpointStore(url), weights(1), 1)
    monkeypatch.setattr(storage, "ATTEMPTS", 2)
    monkeypatch.setitem(fsspec.config.conf, "s3", options)
    store = CheckpointStore(url)
    for action in (lambda: resume(store), store.read_owner, lambda: store.write_owner({})):
        with pytest.raises(StorageError) as raised:
            action()
        assert "wrong-secret" not in str(raised.value)


def configure(*flags):
    """Change the server's users and keys."""
    shell = [os.environ["WEED"], "shell", "-master=127.0.0.1:9333"]
    command = f"s3.configure {' '.join(flags)} -apply\n"
    subprocess.run(shell, input=command, text=True, check=True, capture_output=True)


def client(key):
    options = {"use_listings_cache": False, "skip_instance_cache": True}
    return fsspec.filesystem("s3", key=key, secret=f"{key}-secret", **options)


def wait_until_listing(key, path, *, works):
    """Wait until the server has applied a change of its users."""
    fs, deadline = client(key), time.monotonic() + 60
    while True:
        try:
            fs.ls(path)
            if works:
                return
        except PermissionError:
            if not works:
                return
        assert time.monotonic() < deadline
        time.sleep(0.2)


def test_a_policy_that_allows_listing_only_one_prefix_is_enough(s3, monkeypatch):
    s3.mkdir("shared")
    s3.pipe_file("shared/others/secret", b"1")
    s3.pipe_file("shared/team/run-0/ready", b"1")
    scope = ("-actions=Read,Write,List", "-buckets=shared")
    configure("-user=limited", "-access_key=limited", "-secret_key=limited-secret", *scope)
    denial = {
        "Effect": "Deny",
        "Principal": "*",
        "Action": "s3:ListBucket",
        "Resource": ["arn:aws:s3:::shared", "arn:aws:s3:::shared/*"],
        "Condition": {"StringNotLike": {"s3:prefix": ["team/run-*"]}},
    }
    policy = json.dumps({"Version": "2012-10-17", "Statement": [denial]})
    s3.call_s3("put_bucket_policy", Bucket="shared", Policy=policy)
    wait_until_listing("limited", "shared/team/run-0", works=True)
    for path in ("shared", "shared/team"):
        wait_until_listing("limited", path, works=False)
    monkeypatch.setitem(fsspec.config.conf, "s3", {"key": "limited", "secret": "limited-secret"})
    store = CheckpointStore("s3://shared/team/run-1")
    assert store.resume(pytest.fail) is store.read_owner() is None
    assert not store.has_probe(1)
    store.write_owner({"job": "a"})
    for step in (1, 2):
        save(store, tuned(step), step, writers=2)
        store.prune(1)
    assert [one.step for one in store.checkpoints()] == [2]
    same(resume(store), (2, tuned(2)))
    with pytest.raises(StorageError, match="PermissionError"):
        CheckpointStore("s3://shared/others").checkpoints()


def test_a_rotated_credentials_file_is_read_again(url, monkeypatch, tmp_path):
    """The old key is revoked between the two phases of a checkpoint, and the same store carries on."""

    def issue(key):
        configure(
            f"-user={key}", f"-access_key={key}", f"-secret_key={key}-secret", "-actions=Read,Write,List"
        )
        wait_until_listing(key, "bucket", works=True)
        file.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = {key}-secret\n")

    file = tmp_path / "credentials"
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    issue("first")
    fsspec.get_filesystem_class("s3").clear_instance_cache()
    store, owner = CheckpointStore(url), CheckpointStore(url)
    name, receipts = write(store, tuned(1), 1)
    owner.write_owner({"job": "a"})
    issue("second")
    configure("-user=first", "-delete")
    wait_until_listing("first", "bucket", works=False)
    assert owner.read_owner() == {"job": "a"}
    assert store.commit(name, receipts).step == 1
    save(store, tuned(2), 2)
    same(resume(store), (2, tuned(2)))


def test_all_parts_of_an_upload_but_the_last_have_one_size(s3, url, monkeypatch):
    sizes, kind = [], type(s3)
    real = kind._call_s3

    async def call(self, method, *args, **options):
        if method == "upload_part":
            sizes.append(len(options["Body"]))
        return await real(self, method, *args, **options)

    monkeypatch.setattr(kind, "_call_s3", call)
    monkeypatch.setattr(kind, "call_s3", fsspec.asyn.sync_wrapper(call))
    save(CheckpointStore(url), tuned(1), 1)
    assert sizes[:-1] == [storage.PART_BYTES] * 4
