"""Tests with real replica groups that lose all their state and resume from `checkpoint_dir`."""

from __future__ import annotations

import signal
import time

import pytest

from ftkit.cli.main import main
from ftkit.dashboard.text import render
from tests.support.checkpoint_job import ENDLESS, SHARDED, Job, errors, last_step, resumed_at, run, status

__all__ = ["run"]

pytestmark = pytest.mark.slow
RARE = [pytest.param(kind, marks=pytest.mark.extended) for kind in ("localsgd", "sharded-diloco")]
KINDS = ["plain", "hsdp", "diloco", *RARE]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.usefixtures("changed_command")
def test_killing_everything_and_resuming_equals_an_undisturbed_run(run: Job, kind: str) -> None:
    """The job resumes with an empty etcd and other numbers of replicas and ranks."""
    plain = run.start(
        1,
        "--kind",
        kind,
        ranks=int(kind in SHARDED),
        job=f"{run.cluster.env['FTKIT_JOB']}-plain",
        checkpoint_dir="",
    )
    expected = run.cluster.wait_end(plain)[0]

    first = run.start(
        2, "--kind", kind, "--hold-at", 20, "--slow-from", 8, "--period-ms", 100, checkpoint_every=3
    )
    run.cluster.wait(lambda: max(run.steps(), default=0) >= 3, "a checkpoint", first)
    run.stop(first)
    saved = run.steps()[0]
    run.empty_etcd()

    second = run.start(1, "--kind", kind, ranks=3 * (kind in SHARDED))
    for end in run.cluster.wait_end(second):
        assert end == {**expected, "weights": pytest.approx(expected["weights"], abs=1e-5)}
    assert resumed_at(second) == {saved}
    assert saved % 3 == 0
    assert run.steps()[0] == expected["step"] == 32
    assert len(run.steps()) <= 3


@pytest.mark.parametrize("kind", ["plain", "diloco", pytest.param("hsdp", marks=pytest.mark.extended), *RARE])
def test_sigterm_to_all_replicas_loses_no_committed_step(run: Job, kind: str) -> None:
    groups = run.start(2, "--kind", kind, *ENDLESS)
    run.wait_step(groups, 3)
    assert set(run.stop(groups, signal.SIGTERM)) == {0}
    assert run.steps()[0] >= last_step(groups)
    assert run.steps()[0] == max(event["step"] for group in groups for event in group.events("left"))


STAGES = """
import os, torch, ftkit

torch.distributed.init_process_group("gloo")
stage = torch.nn.Linear(2, 2 + int(os.environ["RANK"]))
with ftkit.Manager(state={"stage": stage}) as manager:
    optimizer = ftkit.Optimizer(manager, torch.optim.SGD(stage.parameters()))
    ftkit.replicate(manager, [stage])
    for _ in range(2):
        optimizer.zero_grad()
        stage(torch.ones(2)).sum().backward()
        optimizer.step()
    manager.save_checkpoint()
    raise SystemExit
"""


def test_ranks_with_different_shapes_resume(run: Job) -> None:
    """The stages of a pipeline have different parameters, but the manifest lists only those of rank 0."""
    run.cluster.train_with(STAGES)
    for _ in range(2):
        ranks = run.start(1, ranks=2)
        assert run.wait_exit(ranks) == [0, 0], ranks[1].stderr()
    assert all("resumed at step 2" in rank.stderr() for rank in ranks)


def test_a_save_that_hangs_does_not_kill_the_last_holder(run: Job) -> None:
    limits = {"quorum_timeout": 2, "join_timeout": 1}
    groups = run.start(1, *ENDLESS, "--save-at", 2, "--stall", "trainer-0:commit", **limits)
    run.cluster.wait(lambda: bool(groups[0].events("stalled")), "the save", groups)
    time.sleep(3)
    run.cluster.until.touch()
    run.wait_step(groups, 4)


def test_only_the_last_replica_to_leave_saves_and_the_job_resumes_with_the_old_etcd(run: Job) -> None:
    groups = run.start(2, *ENDLESS)
    run.wait_step(groups, 3)
    assert run.stop(groups[:1], signal.SIGTERM) == [0]
    run.wait_step(groups[1:], last_step(groups) + 2)
    assert run.steps() == []
    assert run.stop(groups[1:], signal.SIGTERM) == [0]
    saved = last_step(groups)
    assert run.steps() == [saved]
    assert f"newest checkpoint: step {saved}, " in render(status(run))

    again = run.start(1, *ENDLESS)
    run.wait_step(again, saved + 1)
    assert again[0].commits()[0]["step"] == saved + 1


@pytest.mark.parametrize(
    ("kind", "number"),
    [
        ("plain", signal.SIGKILL),
        pytest.param("plain", signal.SIGTERM, marks=pytest.mark.extended),
        pytest.param("hsdp", signal.SIGKILL, marks=pytest.mark.extended),
        pytest.param("diloco", signal.SIGKILL, marks=pytest.mark.extended),
    ],
)
def test_a_job_below_min_replicas_saves_before_it_waits(run: Job, kind: str, number: signal.Signals) -> None:
    groups = run.start(3, "--kind", kind, *ENDLESS, min_replicas=3)
    run.wait_step(groups, 3)
    ranks = len(groups) // 3
    run.stop(groups[:ranks], number)
    survivors = groups[ranks:]
    run.cluster.wait(lambda: run.steps()[:1] == [last_step(survivors)], "a checkpoint", survivors)
    saved = run.steps()[0]

    replacement = run.start(1, "--kind", kind, *ENDLESS, min_replicas=3)
    run.wait_step([*survivors, *replacement], saved + 2)
    assert not resumed_at(replacement)


@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_restarts_into_a_running_job_does_not_use_storage(run: Job) -> None:
    """Its directory cannot be read at all, so any attempt to resume would be an error."""
    groups = run.start(2, *ENDLESS)
    run.wait_step(groups, 3)
    run.stop(groups[:1])
    unreadable = run.cluster.folder / "loop"
    unreadable.symlink_to(unreadable)
    restarted = run.start(1, *ENDLESS, "--mount", unreadable)
    run.wait_step(restarted, last_step(groups) + 2)
    assert restarted[0].events("healed")
    own = [line for line in restarted[0].stderr().splitlines() if "in the argument --mount" not in line]
    (line,) = (line for line in own if "checkpoint" in line)
    assert "cannot be read. This replica can join a running job without it" in line


@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_has_only_healed_knows_which_checkpoints_are_the_past_of_its_job(run: Job) -> None:
    """The replica that has read the checkpoint is gone before the job writes its next one."""
    run.cluster.wait_end(run.start(1, "--epochs", 1))
    run.empty_etcd()
    first = run.start(1, *ENDLESS, checkpoint_keep=1)
    run.wait_step(first, 9)
    joiner = [run.cluster.start("trainer-1", *ENDLESS, checkpoint_keep=1)]
    run.wait_step(joiner, 10)
    run.stop(first)
    run.wait_step(joiner, last_step(first) + 2)
    assert run.stop(joiner, signal.SIGTERM) == [0]
    assert run.steps() == [last_step(joiner)]


@pytest.mark.extended
def test_an_older_live_state_yields_to_a_newer_checkpoint(run: Job) -> None:
    """The first replica is suspended while its peer trains on, saves and leaves."""
    groups = run.start(2, *ENDLESS, freeze_grace=0.3, outage_grace=25, takeover_after=26)
    run.wait_step(groups, 3)
    groups[0].signal(signal.SIGSTOP)
    run.wait_step(groups[1:], last_step(groups) + 20)
    assert run.stop(groups[1:], signal.SIGTERM) == [0]
    groups[0].signal(signal.SIGCONT)
    fresh = run.cluster.start("trainer-2", *ENDLESS, outage_grace=25, takeover_after=26)
    saved = run.steps()[0]
    run.wait_step([groups[0], fresh], saved + 1)
    assert resumed_at([groups[0], fresh]) == {saved}
    assert min(row["step"] for row in fresh.commits()) > saved


@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_a_single_replica_can_request_a_checkpoint(run: Job) -> None:
    groups = [
        run.cluster.start(f"trainer-{index}", "--epochs", 1, "--save-at", step, expected_replicas=2)
        for index, step in enumerate((-1, 3))
    ]
    run.cluster.wait_end(groups)
    assert run.steps() == [8, 3]


@pytest.mark.extended
def test_the_survivor_saves_alone_if_a_writer_dies_during_the_exit(run: Job) -> None:
    groups = run.start(2, *ENDLESS, "--stall", "trainer-0:write")
    run.wait_step(groups, 3)
    for group in groups:
        group.signal(signal.SIGTERM)
    run.cluster.wait(lambda: groups[0].events("stalled") or not groups[0].alive, "a write")
    run.stop(groups[:1])
    assert run.wait_exit(groups[1:]) == [0]
    assert run.steps() == [last_step(groups)]


def test_a_job_chooses_its_interval_by_itself(run: Job, capsys: pytest.CaptureFixture[str]) -> None:
    groups = run.start(2, *ENDLESS, checkpoint_every=10**6, checkpoint_interval="auto")
    run.cluster.wait(lambda: len(run.steps()) > 1, "two checkpoints", groups)
    main(["status", "--etcd", run.etcd_url, "--job", run.cluster.env["FTKIT_JOB"]])
    assert "automatic interval: " in capsys.readouterr().out


def test_the_survivors_take_the_next_checkpoint_when_a_writer_dies(run: Job) -> None:
    groups = run.start(
        2, *ENDLESS, "--stall", "trainer-0:write", checkpoint_every=10**6, checkpoint_interval=0.2
    )
    run.cluster.wait(lambda: groups[0].events("stalled"), "a write", groups)
    run.wait_step(groups, last_step(groups) + 5)
    assert run.steps() == []
    run.stop(groups[:1])
    run.cluster.wait(lambda: len(run.steps()) > 1, "checkpoints", groups[1:])


@pytest.mark.usefixtures("changed_command")
def test_an_excluded_replica_neither_commits_nor_deletes(run: Job) -> None:
    """The first replica has all receipts when it is suspended, and continues after its peer has moved on."""
    settings = {"checkpoint_every": 5, "checkpoint_keep": 0, "freeze_grace": 0.3, "max_replicas": 2}
    groups = run.start(2, *ENDLESS, "--stall", "trainer-0:commit", **settings)
    run.cluster.wait(lambda: groups[0].events("stalled"), "a commit", groups)
    groups[0].signal(signal.SIGSTOP)
    run.cluster.wait(lambda: run.steps(), "a checkpoint of the other replica", groups)
    run.cluster.start("trainer-2", *ENDLESS, **settings)  # It takes the free place.
    run.wait_step(run.cluster.groups[-1:], 1)
    groups[0].signal(signal.SIGCONT)
    run.cluster.until.touch()
    run.cluster.wait(lambda: groups[0].events("returned"), "the end of the commit", groups)
    assert groups[0].events("returned")[0]["detail"] == {"allowed": False}
    assert 5 not in run.steps()


def test_a_second_job_in_the_directory_is_refused_and_the_first_continues(run: Job) -> None:
    """Both jobs have the same name, so only the renewals of the first one tell it from a stopped job."""
    groups = run.start(1, *ENDLESS, checkpoint_every=5)
    run.cluster.wait(lambda: run.steps(), "a checkpoint", groups)
    second = run.start(1, *ENDLESS, alone=1)
    run.wait_exit(second)
    assert errors(second) == ["CheckpointDirInUse"]
    saved = run.steps()[0]
    run.cluster.wait(lambda: run.steps()[0] > saved, "another checkpoint", groups)


def test_a_storage_failure_shows_in_the_status_and_does_not_stop_training(run: Job) -> None:
    groups = run.start(2, *ENDLESS, checkpoint_every=5)
    run.cluster.wait(lambda: run.steps(), "a checkpoint", groups)
    (run.cluster.folder / "full").touch()
    run.cluster.wait(lambda: "No space left" in status(run).checkpoint.error, "the error", groups)
    kept = run.steps()
    run.wait_step(groups, last_step(groups) + 20)
    assert run.steps()[0] in (kept[0], kept[0] + 5)
    (run.cluster.folder / "full").unlink()
    run.cluster.wait(lambda: run.steps()[0] > kept[0] + 5, "another checkpoint", groups)
    run.cluster.wait(lambda: not status(run).checkpoint.error, "the error to be cleared", groups)


def test_all_replicas_share_a_requested_checkpoint_of_exactly_that_step(run: Job) -> None:
    groups = run.start(2, "--epochs", 1, "--save-at", 3)
    run.cluster.wait_end(groups)
    assert [row["saved"] for group in groups for row in group.rows() if "saved" in row] == [True, True]
    assert run.steps() == [8, 3]
    assert len(run.store.checkpoints()[1].manifest.shards) == 2


def test_a_job_without_checkpoint_dir_says_that_it_has_lost_its_state(run: Job) -> None:
    first = run.start(1, *ENDLESS, checkpoint_dir="")
    run.wait_step(first, 3)
    run.stop(first)
    second = run.start(1, *ENDLESS, checkpoint_dir="")
    run.cluster.wait(lambda: "ALL TRAINING STATE IS LOST" in second[0].stderr(), "the warning", second)
    assert "checkpoint_dir" in second[0].stderr()
    assert "LOST" not in first[0].stderr()


@pytest.mark.usefixtures("changed_command")
def test_a_job_whose_checkpoints_have_vanished_starts_over_only_when_it_is_told_to(run: Job) -> None:
    """The share may not be mounted yet. Not even `resume_from` may then hide the loss."""
    first = run.start(1, *ENDLESS)
    run.wait_step(first, 3)
    run.stop(first, signal.SIGTERM)
    assert "training starts from step 0" in first[0].stderr()
    moved = run.directory.rename(run.cluster.folder / "elsewhere")
    for settings in ({}, {"resume_from": moved}):
        refused = run.start(1, *ENDLESS, **settings)
        run.wait_exit(refused)
        assert errors(refused) == ["NoUsableCheckpoint"]
    assert not run.directory.exists()
    job = run.cluster.env["FTKIT_JOB"]
    run.cluster.wait(lambda: main(["delete", job, "--etcd", run.etcd_url]) == 0, "the keeper to exit")
    run.cluster.wait_end(run.start(1, "--epochs", 1))
    run.cluster.wait_end(
        run.start(1, "--epochs", 1, checkpoint_dir=run.cluster.folder / "next", run_id="next")
    )


def test_replicas_with_different_directories_do_not_start(run: Job) -> None:
    groups = [
        run.cluster.start(name, "--visible-s", 0.5, expected_replicas=2, checkpoint_dir=run.directory / name)
        for name in ("trainer-0", "trainer-1")
    ]
    run.wait_exit(groups)
    assert (errors(groups), last_step(groups)) == (["ConfigError"] * 2, 0)
    assert not list(run.directory.glob("*/*"))


HEARS_LATE = """
import glob, json, logging, os, sys, threading, time, torch, ftkit
from ftkit.runtime.checkpoints.checkpointer import Checkpointer
from ftkit.runtime.checkpoints.saver import Saver

torch.distributed.init_process_group("gloo")
logging.basicConfig(level=logging.INFO)

may_hear = threading.Event()

def conclude(*arguments, real=Saver._conclude):
    may_hear.wait()
    real(*arguments)

def greeting(self, real=Checkpointer.greeting):
    before = real(self)
    if self._rank.version.step:
        may_hear.set()
        self._saver.wait(60)
    return before if os.environ["RANK"] == sys.argv[3] else real(self)

if os.environ["FTKIT_REPLICA_ID"] == "trainer-0":
    Saver._conclude, Checkpointer.greeting = conclude, greeting
net = torch.nn.Linear(2, 2)
with ftkit.Manager(replicated_ranks=False) as manager:  # Ranks with copies would vote together.
    model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters()))
    for step in manager.steps(5):
        optimizer.zero_grad()
        if step == 3 and "dies" in sys.argv:
            while not glob.glob(os.environ["FTKIT_CHECKPOINT_DIR"] + "/step-*/committed"):
                time.sleep(0.01)
            time.sleep(0.5)
            os._exit(9)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
print(json.dumps({"done": True}))
"""


@pytest.mark.parametrize("late", [0, 1])
@pytest.mark.usefixtures("changed_command")
def test_the_ranks_of_a_waiting_group_agree_although_one_hears_late_of_a_save(run: Job, late: int) -> None:
    """Both ranks ask for a quorum in order to save, but only one is still unsaved when they meet."""
    cluster = run.cluster
    cluster.train_with(HEARS_LATE)
    cluster.env |= {"FTKIT_MIN_REPLICAS": "2", "FTKIT_CHECKPOINT_EVERY": "3"}
    survivors, victims = cluster.start_ranks("trainer-0", late), cluster.start_ranks("trainer-1", -1, "dies")
    run.wait_exit(victims)
    cluster.wait(lambda: "with 1 members" in survivors[0].stderr(), "a quorum that only saves", survivors)
    cluster.wait_end([*survivors, *cluster.start_ranks("trainer-1", -1)])
