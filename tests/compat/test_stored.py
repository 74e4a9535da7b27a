"""Checkpoints, journals and etcd keys that a release has written still open."""

import json
import shutil
from pathlib import Path

import pytest

from ftkit.cli.main import main
from ftkit.etcd.client import Etcd, EtcdSettings
from tests.compat.programs import KINDS

RELEASES = sorted((Path(__file__).parent / "released").iterdir())
CHECKPOINTS = sorted(path.parent for release in RELEASES for path in release.glob("*/resumed.json"))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the frameworks give advice on workers and devices
@pytest.mark.parametrize("stored", CHECKPOINTS, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_a_checkpoint_resumes_as_in_the_release_that_wrote_it(stored, tmp_path, monkeypatch, etcd_url, job):
    shutil.copytree(stored, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    for name, value in {"ETCD": etcd_url, "JOB": job, "REPLICA_ID": "a", "LEASE_TTL": "20"}.items():
        monkeypatch.setenv(f"FTKIT_{name}", value)
    found = KINDS[stored.name](tmp_path / "checkpoint", resume=True)
    expected = json.loads((stored / "resumed.json").read_text())
    if "weights" in expected:
        expected["weights"] = pytest.approx(expected["weights"], abs=1e-5)
    assert found == expected


def test_each_kind_of_checkpoint_is_stored():
    assert {path.name for path in CHECKPOINTS} == set(KINDS)


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_the_journals_of_a_release_verify(release, capsys):
    assert main(["verify", str(release / "journal"), "--strict"]) == 0, capsys.readouterr().out


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_status_reads_the_etcd_keys_of_a_release(release, etcd_url, job, capsys):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        for key, value in json.loads((release / "etcd.json").read_text()).items():
            etcd.put(key.replace("/stored/", f"/{job}/"), json.dumps(value).encode())
    main(["status", "--etcd", etcd_url, "--job", job, "--json"])
    status = json.loads(capsys.readouterr().out)
    assert (status["epoch"], status["min_replicas"], status["broken"]) == (1, 2, [])
