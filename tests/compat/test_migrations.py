"""Each stored part has a version. An earlier one is converted, and a later one is refused by name."""

import shutil
import threading

import pytest

import ftkit
from ftkit import migrations
from ftkit.errors import CheckpointTooNew
from ftkit.migrations import VERSION, Format
from tests.compat.programs import KINDS
from tests.support.edited_script import Script

THIRD = Format(
    "the example",
    (lambda state, unit: state | {"size": 2}, lambda state, unit: state | {"size": state["size"] * unit}),
)


@pytest.mark.parametrize(
    ("stored", "size"), [({}, 20), ({VERSION: 1, "size": 3}, 30), (THIRD.stamp({"size": 4}), 4)]
)
def test_a_part_passes_only_the_upgrades_that_came_after_it(stored, size):
    before = dict(stored)
    assert THIRD.read(stored, 10) == {"size": size}
    assert stored == before


def as_in_a_later_release(patch, name):
    """Give one format another version, as a release does that changes the part."""
    now = getattr(migrations, name)
    patch.setattr(migrations, name, now._replace(upgrades=(*now.upgrades, dict)))


def files_of(folder):
    return {path: path.read_bytes() for path in folder.glob("step-*/*")}


@pytest.mark.parametrize("name", ["STEP", "STRUCTURE"])
def test_a_checkpoint_with_a_later_part_is_refused_and_kept(name, tmp_path, monkeypatch):
    """It is not damaged, so the job must neither fall back to an older checkpoint nor start anew."""
    Script().train(tmp_path, 1)
    with monkeypatch.context() as patch:
        as_in_a_later_release(patch, name)
        Script().train(tmp_path, 2, accept_changes=True)
    stored = files_of(tmp_path)
    with pytest.raises(CheckpointTooNew, match=f"{getattr(migrations, name).name} is stored in .*upgrade"):
        Script().train(tmp_path, 3, accept_changes=True)
    assert files_of(tmp_path) == stored


@pytest.fixture
def closes_managers(monkeypatch):
    """Shut down the managers of a refused program, which would otherwise end only with its process."""
    earlier = set(threading.enumerate())
    managers, create = [], ftkit.Manager.__init__

    def record(self, *args, **kwargs):
        create(self, *args, **kwargs)
        managers.append(self)

    monkeypatch.setattr(ftkit.Manager, "__init__", record)
    yield
    for manager in managers:
        manager.__exit__(CheckpointTooNew, CheckpointTooNew(), None)
    assert not [
        thread
        for thread in threading.enumerate()
        if thread.name == "ftkit-watchdog" and thread not in earlier
    ]


@pytest.mark.usefixtures("closes_managers")
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # the frameworks give advice on workers and devices
@pytest.mark.parametrize(
    ("kind", "name", "directory"),
    [
        ("lightning", "TRAINER_POSITION", ""),
        ("transformers", "TRAINER_POSITION", ""),
        ("fabric", "PREPARED_POSITION", ""),
        ("accelerate", "PREPARED_POSITION", ""),
        ("diloco", "LOCAL_TRAINING", ""),
        ("lightning", "LIGHTNING", "stored"),
        ("transformers", "TRANSFORMERS", "stored"),
        ("accelerate", "PREPARED", "stored"),
        ("diloco", "LOCAL_TRAINING", "stored"),
    ],
)
def test_a_program_refuses_a_later_part(kind, name, directory, tmp_path, monkeypatch, etcd_url, job):
    """Without a `checkpoint_dir`, the program loads its own checkpoint, which bypasses ftkit's store."""
    monkeypatch.chdir(tmp_path)
    settings = {"ETCD": etcd_url, "JOB": job, "REPLICA_ID": "a"}
    for setting, value in (settings | {"CHECKPOINT_DIR": directory, "ACCEPT_CHANGES": "1"}).items():
        monkeypatch.setenv(f"FTKIT_{setting}", value)
    with monkeypatch.context() as patch:
        as_in_a_later_release(patch, name)
        KINDS[kind](tmp_path / "checkpoint", resume=False)
    monkeypatch.setenv("FTKIT_JOB", f"{job}-resumed")  # Otherwise this is the process's second training.
    if directory:
        monkeypatch.setenv("FTKIT_CHECKPOINT_DIR", shutil.copytree(directory, "copy"))
    with pytest.raises(CheckpointTooNew, match=f"{getattr(migrations, name).name} is stored in"):
        KINDS[kind](tmp_path / "checkpoint", resume=not directory)


def test_the_manager_refuses_a_later_state_from_the_script():
    with ftkit.Manager(alone=True) as manager:
        with pytest.raises(CheckpointTooNew, match="the manager's state is stored in format version 1"):
            manager.load_state_dict({"step": 5, VERSION: 1})
        assert manager.current_step() == 0
