"""Checkpoints, journals and etcd keys that a release has written still open."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from ftkit.cli.main import main
from ftkit.etcd.client import Etcd, EtcdSettings
from tests.compat import directories
from tests.compat.programs import KINDS

RELEASES = sorted((Path(__file__).parent / "released").iterdir())
CHECKPOINTS = sorted(path.parent for release in RELEASES for path in release.glob("*/resumed.json"))
DIRECTORIES = sorted(path for release in RELEASES for path in release.glob("directories/*"))


def require_recorded_result(found, stored):
    expected = json.loads((stored / "resumed.json").read_text())
    if "weights" in expected:
        expected["weights"] = pytest.approx(expected["weights"], abs=1e-5)
    assert found == expected


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the frameworks give advice on workers and devices
@pytest.mark.parametrize("stored", CHECKPOINTS, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_a_checkpoint_resumes_as_in_the_release_that_wrote_it(stored, tmp_path, monkeypatch, etcd_url, job):
    shutil.copytree(stored, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    for name, value in {"ETCD": etcd_url, "JOB": job, "REPLICA_ID": "a", "LEASE_TTL": "20"}.items():
        monkeypatch.setenv(f"FTKIT_{name}", value)
    require_recorded_result(KINDS[stored.name](tmp_path / "checkpoint", resume=True), stored)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("stored", DIRECTORIES, ids=lambda path: f"{path.parents[1].name}-{path.name}")
def test_a_checkpoint_dir_resumes_as_in_the_release_that_wrote_it(stored, tmp_path, monkeypatch, etcd_url):
    """The run ends with a checkpoint of today's code in the same directory, which must be valid too."""
    shutil.copytree(stored, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    for name, value in (
        directories.settings(stored) | {"FTKIT_ETCD": etcd_url, "FTKIT_REPLICA_ID": "a"}
    ).items():
        monkeypatch.setenv(name, value)
    require_recorded_result(directories.run(stored.name), stored)
    assert main(["checkpoint", "verify", "checkpoints"]) == 0


@pytest.mark.parametrize("stored", DIRECTORIES, ids=lambda path: f"{path.parents[1].name}-{path.name}")
def test_a_checkpoint_dir_is_verified_and_exported_as_in_the_release_that_wrote_it(stored, tmp_path):
    directory = str(stored / "checkpoints")
    assert main(["checkpoint", "verify", directory]) == 0
    assert main(["checkpoint", "export", directory, str(tmp_path / "model")]) == 0
    expected = load_file(stored / "exported.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "model"), expected, rtol=0, atol=0)


def test_each_kind_of_checkpoint_is_stored():
    assert {path.name for path in CHECKPOINTS} == set(KINDS)
    assert {path.name for path in DIRECTORIES} == set(directories.KINDS)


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
