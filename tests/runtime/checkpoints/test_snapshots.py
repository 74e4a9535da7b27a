"""A restart loads the newest complete and verified snapshot, and otherwise the stored checkpoint."""

import json
import shutil
import signal
import threading
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import torch

import ftkit
from ftkit.checkpoint import parts
from ftkit.checkpoint.leftovers import describe_leftovers
from ftkit.errors import ConfigError
from ftkit.etcd.ports import free_port
from ftkit.runtime.checkpoints import snapshots
from ftkit.runtime.state import trainings
from tests.compat import directories
from tests.compat.programs import Net
from tests.support.checkpoint_job import ENDLESS, errors, resumed_at, run, status
from tests.support.resuming import plain_torch, stored, train

__all__ = ["run"]

CRASH_AT = 9
"""Snapshots begin after the steps 2, 5 and 8, because each stage takes one step. Step 1 is stored."""


class Crash(BaseException):
    pass


class Job:
    """A job in this process, whose background work ends within the step in which it begins."""

    def __init__(self, folder):
        self.checkpoints, self.snapshots = folder / "checkpoints", folder / "snapshots"

    def train(self, steps=12, crash_at=None, after=lambda manager, model: None, **settings):
        """Return the weights, and the first step that was trained."""
        begun = []

        def within(manager, _):
            begun.append(manager.current_step())
            checkpoints = manager._engine.checkpoints
            checkpoints._saver.wait(60)
            if checkpoints.snapshots._thread.is_alive():
                checkpoints.snapshots._thread.join(60)
            if begun[-1] == crash_at:
                raise Crash

        settings |= {"snapshot_dir": self.snapshots, "snapshot_interval": 1e-9}
        with suppress(Crash):
            return train(self.checkpoints, steps, within=within, after=after, **settings), begun[0]
        return None, begun[0]

    def resume(self):
        """Train to the end, compare the result with plain torch, and return the step of the resume."""
        weights, first = self.train()
        torch.testing.assert_close(weights, plain_torch(12), rtol=0, atol=0)
        return first

    def steps(self):
        return sorted(int(path.name.split("-")[1]) for path in self.snapshots.glob("*/*"))

    def files(self, step, pattern):
        return list(self.snapshots.glob(f"*/*-{step}/0/*/{pattern}"))


@pytest.fixture
def alone(tmp_path):
    return Job(tmp_path)


@pytest.fixture
def crashed(alone):
    alone.train(crash_at=CRASH_AT)
    assert (stored(alone.checkpoints), alone.steps()) == ([1], [5, 8])
    return alone


def flip_last_byte(file):
    data = file.read_bytes()
    file.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def test_a_restart_continues_from_the_newest_snapshot_and_the_end_frees_the_directory(crashed):
    assert next(crashed.snapshots.iterdir()).stat().st_mode & 0o777 == 0o700
    for shard in crashed.checkpoints.glob("*/*.safetensors"):
        flip_last_byte(shard)  # Reading the stored tensors would fail.
    assert crashed.resume() == 8
    assert (stored(crashed.checkpoints)[0], crashed.steps()) == (12, [])


@pytest.mark.parametrize("pattern", ["*.safetensors", "manifest.json"])
@pytest.mark.parametrize("harm", [flip_last_byte, Path.unlink, lambda file: file.write_bytes(b"")])
@pytest.mark.parametrize(("steps", "expected"), [([8], 5), ([5, 8], 1)])
def test_a_damaged_snapshot_gives_way_to_an_older_state(crashed, pattern, harm, steps, expected, caplog):
    for step in steps:
        harm(*crashed.files(step, pattern))
    assert crashed.resume() == expected
    assert "the snapshot of step 8 is not used" in caplog.text


@pytest.mark.parametrize("has_own_checkpoint", [False, True])
def test_the_leftovers_of_another_run_are_not_loaded(crashed, has_own_checkpoint, caplog):
    shutil.rmtree(crashed.checkpoints)
    if has_own_checkpoint:
        train(crashed.checkpoints, 2)
    assert crashed.resume() == 2 * has_own_checkpoint
    assert has_own_checkpoint or "left over from another run" in caplog.text


def test_a_snapshot_of_another_training_is_not_loaded_although_its_version_is_higher(
    crashed, tmp_path, caplog
):
    train(tmp_path / "other", 2)
    crashed.train(crash_at=16, steps=20)
    shutil.rmtree(crashed.checkpoints)
    (tmp_path / "other").rename(crashed.checkpoints)
    assert crashed.resume() == 2
    assert "left over from another run" in caplog.text


def test_deleting_the_newest_checkpoint_goes_back_behind_the_snapshots_too(alone, caplog):
    alone.train(crash_at=CRASH_AT, checkpoint_every=4)
    assert max(alone.steps()) == 9
    for step in (4, 8):
        shutil.rmtree(*alone.checkpoints.glob(f"step-{step:09}-*"))
    assert alone.resume() == 1
    assert "has been removed from checkpoint_dir" in caplog.text


def test_a_newer_stored_checkpoint_wins(alone):
    alone.train(
        crash_at=CRASH_AT, after=lambda manager, _: manager.current_step() == 9 and manager.save_checkpoint()
    )
    assert alone.resume() == 9


def test_a_state_that_is_not_finite_replaces_no_snapshot(alone, caplog):
    def spoil(manager, model):
        if manager.current_step() == 7:
            model[0].weight.data[0, 0] = float("nan")

    alone.train(crash_at=15, steps=20, after=spoil)
    assert "could not take the snapshot of step 8" in caplog.text
    assert alone.resume() == 5


def test_a_snapshot_is_dropped_after_two_starts_have_crashed_on_it(crashed, caplog):
    assert [crashed.train(crash_at=8)[1] for _ in range(2)] == [8, 8]
    assert crashed.resume() == 5
    assert "2 starts have loaded it" in caplog.text


@pytest.mark.parametrize("fault", ["a file", "small", "memory"])
def test_an_unusable_directory_does_not_stop_training(alone, fault, monkeypatch, caplog):
    if fault == "a file":
        alone.snapshots.touch()
    elif fault == "small":
        usage = shutil.disk_usage("/")._replace(free=1000)
        monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    else:
        monkeypatch.setattr(parts, "available_memory", lambda: 1000)
        monkeypatch.setattr(parts, "mount_type", lambda path: "tmpfs")
    assert alone.resume() == 0
    assert "could not take the snapshot of step 2" in caplog.text
    assert fault == "a file" or "snapshots need" in caplog.text


@pytest.mark.parametrize(
    ("kind", "multiple", "fits"),
    [("ext4", 1, False), ("ext4", 1.5, True), ("tmpfs", 3, False), ("tmpfs", 4, True)],
)
def test_the_state_is_copied_only_if_the_memory_holds_the_copy_and_the_files(
    alone, kind, multiple, fits, monkeypatch
):
    """The kernel would kill the job. The copy's memory stays in use, and must not count a second time."""
    shares, copies = [], []

    def recorded(cls, made):
        return lambda *args, **kwargs: made.append(cls(*args, **kwargs)) or made[-1]

    monkeypatch.setattr(snapshots, "Share", recorded(snapshots.Share, shares))
    monkeypatch.setattr(snapshots, "Staging", recorded(snapshots.Staging, copies))
    monkeypatch.setattr(parts, "available_memory", lambda: (multiple - bool(copies)) * shares[0].nbytes)
    monkeypatch.setattr(parts, "mount_type", lambda path: kind)
    alone.train(crash_at=CRASH_AT)
    assert (len(copies), alone.steps()) == ((3, [5, 8]) if fits else (0, []))


@pytest.mark.parametrize("directory", ["snapshots", "sibling"])
def test_another_job_names_the_snapshots_of_a_dead_run_and_keeps_them(
    crashed, directory, tmp_path, monkeypatch, caplog
):
    """They take the host's memory until somebody deletes them."""
    (left,) = crashed.snapshots.iterdir()
    (left / "large.safetensors").write_bytes(bytes(3_000_000))
    files, other = set(left.rglob("*")), Job(tmp_path / "other")
    other.snapshots = tmp_path / directory
    monkeypatch.setattr(parts, "available_memory", lambda: 1000)
    other.train(steps=3)
    assert [one.levelname for one in caplog.records if f"{left} (3 MB" in one.message] == ["WARNING", "ERROR"]
    assert set(left.rglob("*")) == files


def test_the_snapshots_of_a_running_job_are_no_leftovers(crashed, caplog):
    (other := crashed.snapshots / "other").mkdir()
    seen = [describe_leftovers(other)]
    crashed.train(after=lambda *_: seen.append(describe_leftovers(other)))
    assert seen[0]
    assert set(seen[1:]) == {""}
    assert "have left snapshots" not in caplog.text


def test_settings_that_cannot_work_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="snapshot_dir is set, but checkpoint_dir is not"):
        train(None, 1, snapshot_dir=tmp_path)
    with pytest.raises(ConfigError, match="snapshot_interval is set, but snapshot_dir is not"):
        train(tmp_path, 1, snapshot_interval=5)
    with pytest.raises(ConfigError, match="must be a directory on each host"):
        train(tmp_path, 1, snapshot_dir="s3://bucket/snapshots")
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        pytest.raises(ConfigError, match="DiLoCo or LocalSGD"),
        ftkit.Manager(alone=True, checkpoint_dir=tmp_path, snapshot_dir=tmp_path / "snapshots") as manager,
        ftkit.LocalSGD(manager, model, optimizer, sync_every=1),
    ):
        optimizer.step()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # The frameworks give advice on workers and devices.
@pytest.mark.parametrize("kind", ["lightning", "fabric", "accelerate", "transformers"])
def test_a_frameworks_script_resumes_from_a_snapshot_without_a_change(kind, tmp_path, monkeypatch):
    """The crash comes after step 11. By then, the Trainer has written its own, older checkpoint of step 8."""

    def start():
        monkeypatch.setattr(trainings, "_counts", Counter())  # as in a new process
        return directories.run(kind)

    monkeypatch.setenv("FTKIT_ALONE", "1")
    monkeypatch.chdir(tmp_path)
    expected = start()
    shutil.rmtree("output", ignore_errors=True)
    for name, value in {
        "CHECKPOINT_DIR": "stored",
        "SNAPSHOT_DIR": "snapshots",
        "SNAPSHOT_INTERVAL": "1e-9",
    }.items():
        monkeypatch.setenv(f"FTKIT_{name}", value)
    forward, create, managers = Net.forward, ftkit.Manager.__init__, ExitStack()

    def create_and_close_later(manager, *arguments, **settings):
        create(manager, *arguments, **settings)
        managers.push(manager)  # A real crash would end the process.

    def crash_late(net, rows):
        for thread in threading.enumerate():
            if thread.name in ("ftkit-snapshot", "ftkit-checkpoint"):
                thread.join(60)
        if len(net.seen) == 11:
            raise Crash
        return forward(net, rows)

    with monkeypatch.context() as patch:
        patch.setattr(Net, "forward", crash_late)
        patch.setattr(ftkit.Manager, "__init__", create_and_close_later)
        with pytest.raises(Crash), managers:
            start()
    assert stored(tmp_path / "stored") == [1]
    trained = []  # Lightning and the Trainer restore the model's own list of its samples.
    monkeypatch.setattr(Net, "forward", lambda net, rows: trained.append(rows.tolist()) or forward(net, rows))
    resumed = start() | {"samples": trained}
    assert resumed in [{**expected, "samples": expected["samples"][step:]} for step in (9, 10, 11)]


def start_hosts(run, *args, replica="trainer-0", **settings):
    """Start a group of two ranks. Each has its own directory, as on two hosts."""
    ranks, port = [], free_port()
    for rank in range(2):
        run.cluster.env |= {
            "RANK": str(rank),
            "WORLD_SIZE": "2",
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
        }
        folder = run.cluster.folder / f"host-{rank}"
        ranks.append(
            run.cluster.start(replica, *args, snapshot_dir=folder, snapshot_interval=0.01, **settings)
        )
    return ranks


def wait_for_snapshot(run, groups, after):
    """Return the step of a complete snapshot after the given one."""

    def newest():
        return min(max((e["detail"]["saved"] for e in g.events("snapshot")), default=0) for g in groups)

    run.cluster.wait(lambda: newest() > after and run.steps(), "a snapshot", groups, timeout=120)
    return newest()


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", ["hsdp", pytest.param("plain", marks=pytest.mark.extended)])
@pytest.mark.usefixtures("changed_command")
def test_a_group_survives_the_loss_of_either_host_and_a_damaged_part(run, kind):
    """Each fault needs the copy on the other host. The result equals an undisturbed run's, bit for bit."""
    arguments = ("--kind", kind, "--epochs", 20)  # Plain ranks hold copies of the model.
    plain = run.start(1, *arguments, ranks=2, job=f"{run.cluster.env['FTKIT_JOB']}-plain", checkpoint_dir="")
    expected = run.cluster.wait_end(plain)[0]
    safe, folder = 0, run.cluster.folder
    for fault in ("host-0", "host-1", "damage"):
        ranks = start_hosts(run, *arguments, "--period-ms", 150)
        before, safe = safe, wait_for_snapshot(run, ranks, safe)
        assert not before or min(resumed_at(ranks)) >= before
        run.stop(ranks, signal.SIGKILL)
        if fault == "damage":
            for shard in folder.glob("host-1/*/*/1/*/*.safetensors"):
                flip_last_byte(shard)
        else:
            shutil.rmtree(folder / fault)
    assert run.steps() == [1]
    ranks = start_hosts(run, *arguments)
    assert run.cluster.wait_end(ranks) == [expected] * 2
    assert min(resumed_at(ranks)) >= safe
    assert "does not match its checksum" in ranks[1].stderr()
    assert not list(folder.glob("host-*/*/*"))


@pytest.mark.slow
def test_a_restart_on_another_host_does_not_wait_for_the_lock_of_its_own_job(run):
    """The old lock keeps changing here, so a restart that watched it would be refused, as another job is."""
    first = run.start(1, *ENDLESS, checkpoint_every=5)
    run.cluster.wait(lambda: status(run).checkpoint and status(run).checkpoint.step, "a checkpoint", first)
    owner = {}
    run.cluster.wait(lambda: owner.update(run.store.read_owner() or {}) or owner, "the lock", first)
    run.stop(first)

    def renew():
        owner.update(pids="another host", time=owner["time"] + 1)
        (run.directory / "new").write_text(json.dumps(owner))
        (run.directory / "new").replace(run.directory / "owner.json")

    renew()
    other = run.start(1, *ENDLESS, alone=1)
    run.cluster.wait(lambda: renew() or not other[0].alive, "the refusal")
    assert "CheckpointDirInUse" in errors(other)
    second = run.start(1, *ENDLESS)
    run.cluster.wait(lambda: renew() or second[0].events("resumed"), "a resume", second)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("changed_command")
def test_replicas_that_crash_together_continue_from_the_best_snapshot(run):
    settings = {"snapshot_dir": run.cluster.folder / "snapshots", "snapshot_interval": 0.01}
    plain = run.start(1, "--epochs", 20, job=f"{run.cluster.env['FTKIT_JOB']}-plain", checkpoint_dir="")
    expected = run.cluster.wait_end(plain)[0]
    first = run.start(2, "--epochs", 20, "--period-ms", 150, **settings)
    safe = wait_for_snapshot(run, first, 3)
    run.stop(first)
    shutil.rmtree(min(settings["snapshot_dir"].iterdir()))
    second = run.start(2, "--epochs", 20, min_replicas=2, **settings)
    for end in run.cluster.wait_end(second):
        assert end == {**expected, "weights": pytest.approx(expected["weights"], abs=1e-5)}
    assert min(resumed_at(second)) == 1
    assert min(row["step"] for group in second for row in group.commits()) > safe
