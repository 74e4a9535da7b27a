"""No check of `ftkit doctor` says "ok" about something that is broken, or that it could not check.

`test_doctor.py` breaks the settings, an endpoint, etcd's version, cluster and space, the address, torch, gloo
and the shared memory. `tests/groups/test_many_ranks.py` lowers the limit on open files. The rest is here.
"""

from __future__ import annotations

import json
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from fsspec.implementations.local import LocalFileSystem

from ftkit.checkpoint import storage
from ftkit.cli import storage_checks
from ftkit.cli.checks import judge_torch
from ftkit.cli.etcd_checks import judge_servers
from ftkit.cli.main import main
from ftkit.cli.storage_checks import storage_finding
from ftkit.core.model import Abort
from ftkit.errors import EtcdAuthError, FtkitError
from ftkit.etcd.client import Etcd, EtcdSettings, EtcdStatus
from ftkit.etcd.keys import encode
from tests.support.board import running


@pytest.fixture
def doctor(etcd_url, job, capsys):
    """Return a function that runs the command, and returns its exit code and the statuses of a check."""

    def run(check, *flags):
        code = main(["doctor", "--no-torch", "--json", "--etcd", etcd_url, "--job", job, *map(str, flags)])
        return code, [
            f["status"] for f in json.loads(capsys.readouterr().out)["findings"] if f["check"] == check
        ]

    return run


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


def contents(folder: Path) -> dict[Path, object]:
    return {
        path: path.is_file() and (path.read_bytes(), path.stat().st_mtime_ns) for path in folder.rglob("*")
    }


def test_a_working_directory_is_ok_and_stays_as_it_was(doctor, tmp_path):
    for name in ("owner.json", "step-000000001-a0/manifest.json"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    before = contents(tmp_path)
    assert doctor("storage", "--checkpoint-dir", tmp_path) == (0, ["ok"])
    assert storage_finding(f"{tmp_path}/new").status == "ok"
    assert storage_finding(f"{tmp_path}/not mounted/run").status == "warn"
    assert contents(tmp_path) == before


def test_a_directory_that_is_unknown_or_unusable_is_not_ok(doctor, tmp_path):
    assert doctor("storage") == (0, ["warn"])
    (tmp_path / "share").symlink_to(tmp_path / "not mounted")
    assert doctor("storage", "--checkpoint-dir", tmp_path / "share/run") == (1, ["fail"])
    (tmp_path / "file").touch()
    assert storage_finding(f"{tmp_path}/file").status == storage_finding("nonsense://a/b").status == "fail"


@pytest.mark.parametrize(
    ("bucket", "status", "text"),
    [
        (
            {"kind": "storage#bucket", "softDeletePolicy": {"retentionDurationSeconds": "604800"}},
            "warn",
            "7 days",
        ),
        ({"kind": "storage#bucket", "softDeletePolicy": {"retentionDurationSeconds": "0"}}, "ok", ""),
        ({"kind": "storage#bucket"}, "ok", ""),
        ({}, "warn", "it is unknown"),
    ],
)
def test_a_bucket_that_may_bill_deleted_checkpoints_is_not_ok(monkeypatch, bucket, status, text):
    """The last answer is for credentials that may use only the bucket's objects."""
    client = SimpleNamespace(call=(lambda *_, **__: bucket) if bucket else raising(OSError("Forbidden")))
    monkeypatch.setattr(storage, "FIRST_WAIT_S", 0.0)
    monkeypatch.setattr("fsspec.get_filesystem_class", lambda protocol: SimpleNamespace)
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda url, **options: (client, "bucket/run"))
    monkeypatch.setattr("ftkit.cli.storage_checks._try", lambda storage: None)
    finding = storage_finding("gs://bucket/run")
    assert (finding.status, text in finding.text) == (status, True)


DEFECTS = {
    "a full disk": ("os.fsync", raising(OSError(28, "No space left on device")), "could not write"),
    "no right to list": ("ls", raising(PermissionError()), "could not list"),
    "no right to read": ("cat_file", raising(PermissionError()), "could not read"),
    "no right to delete": ("rm_file", raising(PermissionError()), "could not delete"),
    "cached listings": ("ls", lambda *_, **__: [], "lacks a new file"),
    "lost writes": ("cat_file", lambda *_: b"", "differs"),
    "ignored deletions": ("rm_file", lambda *_: None, "still listed"),
}


@pytest.mark.parametrize("name", DEFECTS)
def test_each_operation_on_the_storage_is_tried(name, tmp_path, monkeypatch):
    target, replacement, words = DEFECTS[name]
    monkeypatch.setattr(storage, "FIRST_WAIT_S", 0.0)
    monkeypatch.setattr(*([target] if "." in target else [LocalFileSystem, target]), replacement)
    finding = storage_finding(str(tmp_path))
    assert (finding.status, words in finding.text) == ("fail", True), finding
    assert target == "rm_file" or not contents(tmp_path)


def test_a_store_that_hangs_fails_the_check(tmp_path, monkeypatch):
    thawed = threading.Event()
    monkeypatch.setattr(storage_checks, "LIMIT_S", 0.05)
    monkeypatch.setattr(storage_checks, "_try", lambda _: thawed.wait())
    assert storage_finding(str(tmp_path)).status == "fail"
    thawed.set()


@pytest.mark.parametrize(
    "changes", [{"abort": encode(Abort(epoch=7))}, {"abort": b"{"}], ids=["stuck", "unreadable"]
)
def test_a_job_that_does_not_train_or_cannot_be_read_is_not_ok(doctor, etcd_url, job, changes):
    for values, status in (({k: encode(v) for k, v in running("t0", "t1").items()}, "ok"), (changes, "warn")):
        with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
            for key, value in values.items():
                etcd.put(f"/ftkit/{job}/{key}", value)
        assert doctor("job") == (0, [status])


def test_an_etcd_that_denies_writes_or_has_long_leases_is_not_ok(doctor, monkeypatch):
    assert doctor("etcd lease", "--lease-ttl", 2)[1] == ["ok"]
    monkeypatch.setattr(Etcd, "shortest_lease", lambda _: 8)
    assert doctor("etcd lease", "--lease-ttl", 2)[1] == ["warn"]
    monkeypatch.setattr(Etcd, "put", raising(EtcdAuthError("permission denied")))
    assert doctor("etcd write") == (1, ["fail"])


def test_a_wrong_clock_is_not_ok(doctor, monkeypatch):
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + 600)
    assert doctor("clock")[1] == ["warn"]


def test_an_embedded_etcd_that_cannot_start_is_not_ok(doctor, monkeypatch):
    monkeypatch.setattr("ftkit.etcd.embedded.find_etcd", raising(FtkitError("no etcd was found")))
    assert doctor("etcd", "--etcd", "embedded") == (1, ["fail"])


def test_what_could_not_be_asked_is_not_ok():
    server = EtcdStatus(endpoint="http://a:1", version="3.6.1", leader=1, knows_alarms=False)
    assert [f.status for f in judge_servers([server]) if f.check == "etcd space"] == ["warn"]
    found = {"torch": "2.13.0", "gloo": True, "gloo_works": True, "error": "RuntimeError: no driver"}
    assert [f.status for f in judge_torch(found)] == ["fail", "ok"]
