"""A running job refuses a replica with another checkpoint directory, unless its own directory has failed."""

from __future__ import annotations

import shutil
import threading
import time
from pathlib import Path

import pytest

import ftkit
from ftkit.runtime.checkpoints import joiner
from tests.runtime.cluster import Group
from tests.runtime.hung_mount import can_hang
from tests.support.checkpoint_job import ENDLESS, Job, errors, run

__all__ = ["run"]

pytestmark = pytest.mark.slow

JOINER = (*ENDLESS, "--visible-s", 2.5)


def message(group: Group) -> str:
    return "".join(row["message"] for row in group.rows() if "error" in row)


@pytest.mark.usefixtures("changed_command")
def test_only_a_joiner_that_sees_the_jobs_directory_is_admitted(run: Job) -> None:
    """The refused replicas cost no step. `--mount` shows other storage under the path of the job."""
    members, folder = run.start(1, *ENDLESS, max_retries=1), run.cluster.folder
    run.wait_step(members, 3)
    copy = shutil.copytree(run.directory, folder / "copy")
    (folder / "file").touch()
    refused = [
        run.cluster.start("copy", *JOINER, checkpoint_dir=copy),
        run.cluster.start("url", *JOINER, checkpoint_dir="memory://user:secret@bucket/run"),
        run.cluster.start("unmounted", *JOINER, "--mount", folder / "local"),
        run.cluster.start("unreadable", *JOINER, checkpoint_dir=folder / "file"),
    ]
    run.wait_exit(refused)
    assert errors(refused) == ["ConfigError"] * 3 + ["StorageError"]
    for group, own in zip(
        refused, (copy, "memory://bucket/run", run.directory, folder / "file"), strict=True
    ):
        assert f"checkpoint_dir={own} " in message(group)
        assert f"writes to {run.directory} " in message(group)
        assert "secret" not in message(group) + group.stderr()
    assert {(row["ok"], row["n"]) for row in members[0].rows() if "ok" in row} == {(True, 1)}
    assert len(members[0].events("epoch")) == 1

    alias = run.cluster.start("alias", *JOINER, "--mount", run.directory, checkpoint_dir=folder / "alias")
    run.cluster.wait_together([*members, alias])


@pytest.mark.usefixtures("changed_command")
def test_a_job_whose_directory_has_failed_takes_a_joiner(run: Job) -> None:
    members = run.start(1, *ENDLESS)
    run.wait_step(members, 3)
    (run.cluster.until.parent / "full").touch()
    members.append(run.cluster.start("joiner", *JOINER, "--mount", run.cluster.folder / "empty"))
    run.cluster.wait_together(members)
    assert "checkpoint_dir is not checked" in members[1].stderr()


@pytest.mark.usefixtures("changed_command")
def test_a_replica_joins_while_its_mount_hangs(run: Job) -> None:
    """It reaches the directory through a link, which it cannot resolve, and needs no `resume_from` either."""
    if not can_hang():
        pytest.skip("this needs FUSE and a mount namespace")
    members = run.start(1, *ENDLESS)
    run.wait_step(members, 3)
    (link := run.cluster.folder / "link").symlink_to(run.directory)
    joiner = run.cluster.start(
        "joiner", *JOINER, "--hang", run.directory, checkpoint_dir=link, resume_from=link / "earlier"
    )
    run.cluster.wait_together([*members, joiner])
    assert f"checkpoint_dir={link} does not answer" in joiner.stderr()


@pytest.mark.extended
def test_a_start_whose_mount_hangs_gives_up_and_trains_nothing(run: Job) -> None:
    if not can_hang():
        pytest.skip("this needs FUSE and a mount namespace")
    run.directory.mkdir()
    groups = run.start(1, *ENDLESS, "--hang", run.directory, timeout=30)
    run.cluster.wait(lambda: not groups[0].alive, "the exit", timeout=110)
    assert (errors(groups), groups[0].commits()) == (["StorageError"], [])
    assert f"{run.directory}: the storage has not answered for 30 s" in message(groups[0])
    assert "waiting for the storage" in groups[0].stderr()


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_all_ranks_are_refused_if_one_of_them_lacks_the_mount(run: Job) -> None:
    members = run.start(1, "--kind", "hsdp", *ENDLESS)
    run.wait_step(members, 3)
    refused = run.cluster.start_ranks(
        "joiner", "--kind", "hsdp", *JOINER, "--mount", run.cluster.folder / "local"
    )
    run.wait_exit(refused)
    assert errors(refused) == ["ConfigError"] * 2


@pytest.mark.usefixtures("changed_command")
def test_a_spare_that_starts_with_the_job_is_refused_once_the_job_holds_its_lock(run: Job) -> None:
    """No lock exists when the spare arrives, and the spare takes no part in the first quorum's probe."""
    members = run.start(1, *ENDLESS, "--stall", "trainer-0:write_owner", max_replicas=1)
    run.cluster.wait(lambda: bool(members[0].events("stalled")), "the probe", members)
    spare = run.cluster.start("spare", *JOINER, checkpoint_dir=run.cluster.folder / "other", max_replicas=1)
    run.cluster.wait(lambda: bool(spare.events("want")), "the spare to wait", [spare])
    run.cluster.until.touch()
    run.wait_exit([spare])
    assert errors([spare]) == ["ConfigError"]
    assert members[0].alive


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_replica_joins_and_trains_on_while_its_snapshot_dir_hangs(run: Job) -> None:
    if not can_hang():
        pytest.skip("this needs FUSE and a mount namespace")
    members = run.start(1, *ENDLESS, snapshot_dir=run.cluster.folder / "good", snapshot_interval=0.2)
    run.wait_step(members, 3)
    (hung := run.cluster.folder / "hung").mkdir()
    settings = {"checkpoint_dir": run.directory, "snapshot_dir": hung, "snapshot_interval": 0.2}
    joiner = run.cluster.start("joiner", *JOINER, "--hang", hung, **settings)
    run.cluster.wait(
        lambda: joiner.stderr().count(f"snapshot_dir={hung} does not answer") > 1, "two snapshots"
    )
    run.cluster.wait_together([*members, joiner], since=time.monotonic())


@pytest.mark.extended
def test_a_start_whose_snapshot_dir_hangs_gives_up_instead_of_loading_an_older_state(run: Job) -> None:
    if not can_hang():
        pytest.skip("this needs FUSE and a mount namespace")
    (hung := run.cluster.folder / "hung").mkdir()
    groups = run.start(1, *ENDLESS, "--hang", hung, snapshot_dir=hung, timeout=30)
    run.cluster.wait(lambda: not groups[0].alive, "the exit", timeout=110)
    assert (errors(groups), groups[0].commits()) == (["StorageError"], [])
    assert f"snapshot_dir={hung} does not answer" in message(groups[0])


def test_the_background_check_ends_with_the_manager(
    etcd_url: str, job: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its thread would keep the model alive, beside that of the process's next training."""
    monkeypatch.setattr(joiner, "RENEW_S", 600)
    with ftkit.Manager(etcd=etcd_url, job=job, replica_id="a", checkpoint_dir=tmp_path) as manager:
        manager.join()
        assert is_checking()
    assert not is_checking()


def is_checking() -> bool:
    return any(thread.name == "ftkit-checkpoint-look" for thread in threading.enumerate())
