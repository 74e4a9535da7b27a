"""Checkpoints, snapshots, event logs, journals and etcd keys that a release has written still open."""

import json
import shutil
import sys
import zipfile

import pytest
import torch
from safetensors.torch import load_file

from ftkit.checkpoint.parts import HostParts
from ftkit.cli.main import main
from ftkit.errors import JobMismatch
from ftkit.etcd.client import Etcd, EtcdSettings
from tests.compat import archives, directories, loaders, planned
from tests.compat.archives import RELEASES, folders_with, unpacked
from tests.compat.programs import KINDS

CHECKPOINTS = folders_with("*/resumed.json")
DIRECTORIES = folders_with("directories/*/resumed.json")
CRASHES = folders_with("crashes/expected.json")


@pytest.fixture
def stored(request):
    return unpacked(request.param)


def each_of(folders):
    """Run a test for each of these folders of the archives."""
    names = [f"{folder.parts[0]}-{folder.name}" for folder in folders]
    return pytest.mark.parametrize("stored", folders, ids=names, indirect=True)


def enter_copy(stored, folder, monkeypatch, etcd_url):
    """Let the next program resume from a copy of a stored directory."""
    shutil.copytree(stored, folder, dirs_exist_ok=True)
    monkeypatch.chdir(folder)
    (folder / "train.py").write_text(directories.SCRIPT.format(kind=stored.name))
    monkeypatch.setattr(sys, "argv", ["train.py"])  # This command has written the directory.
    for name, value in (
        directories.settings(stored) | {"FTKIT_ETCD": etcd_url, "FTKIT_REPLICA_ID": "a"}
    ).items():
        monkeypatch.setenv(name, value)


def require_recorded_result(found, stored):
    expected = json.loads((stored / "resumed.json").read_text())
    if "weights" in expected:
        expected["weights"] = pytest.approx(expected["weights"], abs=1e-5)
    assert found == expected


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the frameworks give advice on workers and devices
@each_of(CHECKPOINTS)
def test_a_checkpoint_resumes_as_in_the_release_that_wrote_it(stored, tmp_path, monkeypatch, etcd_url, job):
    shutil.copytree(stored, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    for name, value in {"ETCD": etcd_url, "JOB": job, "REPLICA_ID": "a", "LEASE_TTL": "20"}.items():
        monkeypatch.setenv(f"FTKIT_{name}", value)
    require_recorded_result(KINDS[stored.name](tmp_path / "checkpoint", resume=True), stored)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@each_of(DIRECTORIES)
def test_a_checkpoint_dir_resumes_as_in_the_release_that_wrote_it(
    stored, tmp_path, monkeypatch, etcd_url, caplog
):
    """The run ends with a checkpoint of today's code in the same directory, which must be valid too."""
    enter_copy(stored, tmp_path, monkeypatch, etcd_url)
    caplog.set_level("INFO", "ftkit")
    # With that setting, the one replica ran on into a further pass. It now ends with its data, as under DDP.
    recorded = stored.with_name("prepared_sampler") if stored.name == "planned_epochs" else stored
    require_recorded_result(directories.run(stored.name), recorded)
    assert "resumed at step" in caplog.text  # A planned batch would reach its weights from the start too.
    assert "yields other batches" not in caplog.text
    assert main(["checkpoint", "verify", "checkpoints"]) == 0


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@each_of([path for path in DIRECTORIES if path.name in planned.KINDS])
def test_a_planned_batch_has_the_random_numbers_of_the_release(stored, tmp_path, monkeypatch, etcd_url, job):
    """A run that starts without the checkpoint must reach the release's weights too."""
    enter_copy(stored, tmp_path, monkeypatch, etcd_url)
    shutil.rmtree("checkpoints")
    monkeypatch.setenv("FTKIT_JOB", job)
    require_recorded_result(directories.run(stored.name), stored)


@pytest.mark.slow
@each_of([path for path in DIRECTORIES if path.name == "counting_stream"])
def test_a_stored_fingerprint_still_reveals_another_order(stored, tmp_path, monkeypatch, etcd_url, job):
    """A fingerprint that is no longer understood would let every resume pass."""
    enter_copy(stored, tmp_path, monkeypatch, etcd_url)
    monkeypatch.setenv("FTKIT_JOB", job)  # With the stored name, this could be the process's second training.
    monkeypatch.setattr(loaders.Shuffler, "shuffle", lambda self, rows: rows)
    with pytest.raises(JobMismatch, match="yields other batches"):
        directories.run(stored.name)


@each_of(DIRECTORIES)
def test_a_checkpoint_dir_is_verified_and_exported_as_in_the_release_that_wrote_it(stored, tmp_path):
    directory = str(stored / "checkpoints")
    assert main(["checkpoint", "verify", directory]) == 0
    assert main(["checkpoint", "export", directory, str(tmp_path / "model")]) == 0
    expected = load_file(stored / "exported.safetensors")
    torch.testing.assert_close(load_file(tmp_path / "model"), expected, rtol=0, atol=0)


@pytest.mark.slow
@each_of(CRASHES)
def test_a_snapshot_resumes_as_in_the_release_that_wrote_it(stored, tmp_path, monkeypatch, etcd_url):
    """The stored checkpoint is older, so a resume from it would train on more samples."""
    expected = json.loads((stored / "expected.json").read_text())
    assert HostParts("", "s3://bucket/run", "a").root.name == expected["folder"]
    shutil.copytree(stored / "checkpoints", tmp_path / "checkpoints")
    lock = tmp_path / "checkpoints/owner.json"  # It must have expired, whatever this machine's clock says.
    lock.write_text(json.dumps(json.loads(lock.read_text()) | {"time": 0.0}))
    shutil.copytree(stored / "parts", directories.parts_in(tmp_path))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["-c", "raise"])  # This command has written the snapshot.
    job = {"FTKIT_ETCD": etcd_url, "FTKIT_JOB": expected["report"]["job"]}
    for name, value in (directories.SNAPSHOTS | job).items():
        monkeypatch.setenv(name, value)
    weights = pytest.approx(expected["resumed"]["weights"], abs=1e-5)
    assert directories.run("frozen") == expected["resumed"] | {"weights": weights}


@each_of(CRASHES)
def test_an_event_log_tells_what_it_told_in_the_release_that_wrote_it(stored, capsys):
    """The restart of a job's only group was a row of its own, and is now part of its fault's cost."""
    then = json.loads((stored / "expected.json").read_text())["report"]
    assert main(["report", "--json", str(stored / "checkpoints")]) == 0
    now = json.loads(capsys.readouterr().out)
    then["goodput"].setdefault("trained_share", None)  # Releases up to 0.5.0 have not recorded it.
    then["goodput"]["lost_s"].setdefault("idle_passes", 0.0)  # Releases up to 0.8.0 have not counted them.
    then["reason"] = then["reason"].replace("replica group", "replica")  # That was the term up to 0.9.0.
    for field in then.keys() - {"faults", "hosts"}:
        assert now[field] == then[field], field
    assert [fault["kind"] for fault in now["faults"]] == ["exception", "crash"]
    assert now["faults"][0]["cost_s"] == sum(fault["cost_s"] for fault in then["faults"]) > 0
    for old, new in zip([f for f in then["faults"] if f["replica"]], now["faults"], strict=True):
        assert all(new[field] == old[field] for field in old.keys() - {"cost_s", "remarks"})
        remarks = [one for one in new["remarks"] if "resumed from step" not in one]
        assert remarks == old.get("remarks", remarks)  # The first release has written none.


def test_each_kind_of_checkpoint_is_stored():
    assert CRASHES
    assert {path.name for path in CHECKPOINTS} == set(KINDS)
    assert {path.name for path in DIRECTORIES} == set(directories.KINDS)


@pytest.mark.parametrize("release", RELEASES)
def test_the_journals_of_a_release_verify(release, capsys):
    assert main(["verify", str(unpacked(release) / "journal"), "--strict"]) == 0, capsys.readouterr().out


@pytest.mark.parametrize("release", RELEASES)
def test_status_reads_the_etcd_keys_of_a_release(release, etcd_url, job, capsys):
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        for key, value in json.loads((unpacked(release) / "etcd.json").read_text()).items():
            etcd.put(key.replace("/stored/", f"/{job}/"), json.dumps(value).encode())
    main(["status", "--etcd", etcd_url, "--job", job, "--json"])
    status = json.loads(capsys.readouterr().out)
    assert (status["epoch"], status["min_replicas"], status["broken"]) == (1, 2, [])


def test_packing_a_release_again_keeps_every_byte_of_its_files(tmp_path):
    def contents(archive):
        with zipfile.ZipFile(archive) as packed:
            return {name: packed.read(name) for name in packed.namelist()}

    release = RELEASES[0]
    archives.pack(unpacked(release), tmp_path / "again.zip")
    assert contents(tmp_path / "again.zip") == contents(archives.FOLDER / f"{release}.zip")
