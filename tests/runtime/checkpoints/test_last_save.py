"""A job is finished only when its final state is stored, whatever happens to the store or to a writer."""

from __future__ import annotations

import signal

import pytest

from ftkit.core.checkpoints import patience_s
from ftkit.dashboard.job import read
from ftkit.etcd.client import Etcd, EtcdSettings
from tests.runtime.cluster import Group
from tests.support.checkpoint_job import Job, resumed_at, run

__all__ = ["run"]

LAST = 8
SETTINGS = {"checkpoint_every": 3, "run_id": "one"}
SHORT = {"heal_timeout": 6, "quorum_timeout": 60}
"""The final checkpoint waits for about as long as the test has run."""


def is_finished(run: Job) -> bool:
    with Etcd(EtcdSettings(endpoints=(run.etcd_url,))) as etcd:
        job = read(etcd, run.cluster.env["FTKIT_JOB"])
    return job.finished is not None or any(gone.reached_end for gone in job.departed.values())


def fill_before_the_end(
    run: Job, num: int, *args: object, full: str = "full", **settings: object
) -> list[Group]:
    """Start a job, and return when its disk has filled up and its final checkpoint has failed."""
    groups = run.start(num, "--epochs", 1, "--hold-at", 4, *args, **SETTINGS, **settings)
    run.cluster.wait(lambda: run.steps(), "a checkpoint", groups)
    (run.cluster.folder / full).touch()
    (run.cluster.folder / "go").touch()
    run.cluster.wait(lambda: "retries the checkpoint" in groups[0].stderr(), "the failure", groups[:1])
    return groups


@pytest.mark.parametrize(("unsaved_s", "expected_s"), [(5, 600), (1800, 1800), (86400, 3600)])
def test_the_final_checkpoint_waits_longer_if_more_training_is_at_stake(
    unsaved_s: int, expected_s: int
) -> None:
    assert patience_s(unsaved_s, least_s=600, most_s=3600) == expected_s


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "num", "full"),
    [
        ("plain", 2, "full"),
        pytest.param("diloco", 2, "full", marks=pytest.mark.extended),
        pytest.param("hsdp", 1, "full-trainer-0-1", marks=pytest.mark.extended),
    ],
)
def test_the_final_checkpoint_waits_for_the_store(run: Job, kind: str, num: int, full: str) -> None:
    groups = fill_before_the_end(run, num, "--kind", kind, full=full)
    assert not is_finished(run)
    (run.cluster.folder / full).unlink()
    run.cluster.wait_end(groups)
    assert run.steps()[0] == LAST
    assert is_finished(run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "num"), [("plain", 2), pytest.param("diloco", 1, marks=pytest.mark.extended)]
)
@pytest.mark.usefixtures("changed_command")
def test_a_job_that_gives_up_has_not_finished_and_the_same_command_trains_the_rest(
    run: Job, kind: str, num: int
) -> None:
    groups = fill_before_the_end(run, num, "--kind", kind, min_replicas=num, **SHORT)
    assert run.wait_exit(groups) == [2] * num
    assert "the job has not finished" in groups[0].stderr()
    assert not is_finished(run)
    saved = run.steps()[0]
    assert saved < LAST

    (run.cluster.folder / "full").unlink()
    again = run.start(num, "--epochs", 1, "--kind", kind, min_replicas=num, **SETTINGS, **SHORT)
    weights = next(row["weights"] for row in groups[0].rows() if "done" in row)
    assert run.cluster.wait_end(again)[0]["weights"] == pytest.approx(weights)
    assert resumed_at(again) == {saved}
    assert run.steps()[0] == LAST
    assert is_finished(run)


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.usefixtures("changed_command")
def test_the_survivor_stores_the_final_state_if_the_first_writer_dies_while_both_wait(run: Job) -> None:
    groups = fill_before_the_end(run, 2)
    run.stop(groups[:1])
    (run.cluster.folder / "full").unlink()
    run.cluster.wait_end(groups[1:])
    assert run.steps()[0] == LAST
    run.wait_exit(again := run.start(1, "--epochs", 1, **SETTINGS))
    assert (again[0].process.returncode, again[0].commits()) == (0, [])
    assert is_finished(run)


@pytest.mark.slow
@pytest.mark.extended
def test_a_replica_that_is_preempted_while_it_waits_asks_for_a_restart(run: Job) -> None:
    groups = fill_before_the_end(run, 1, timeout=3, heal_timeout=600)
    assert run.stop(groups, signal.SIGTERM) == [75]
    assert not is_finished(run)


@pytest.mark.slow
def test_a_replica_that_cannot_save_after_sigterm_does_not_exit_with_0(run: Job) -> None:
    groups = run.start(1, "--epochs", 1, "--hold-at", 4, timeout=3, **SETTINGS)
    run.cluster.wait(lambda: run.steps(), "a checkpoint", groups)
    (run.cluster.folder / "full").touch()
    groups[0].process.send_signal(signal.SIGTERM)
    (run.cluster.folder / "go").touch()
    assert run.wait_exit(groups) == [75]
    assert "the job has not finished" in groups[0].stderr()


OWN_SAVE = """
import atexit, sys, torch
from pathlib import Path

folder = Path(sys.argv[-1]).parent
atexit.register((folder / "handler").touch)

import ftkit
from ftkit.checkpoint import store

def full(*_):
    raise ftkit.errors.StorageError("No space left on device")

store.write_share = full
model = torch.nn.Linear(2, 2)
manager = ftkit.Manager()
model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()))
for _ in manager.steps(2):
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
unclosed = open(folder / "result", "w")
unclosed.write("the model")
"""


@pytest.mark.slow
def test_the_rest_of_the_script_can_still_save_the_model_and_the_exit_code_tells_the_failure(
    run: Job,
) -> None:
    run.cluster.train_with(OWN_SAVE)
    groups = run.start(1, alone=1, heal_timeout=1)
    assert run.wait_exit(groups) == [2], groups[0].stderr()
    assert (run.cluster.folder / "result").read_text() == "the model"
    assert (run.cluster.folder / "handler").exists()
    assert groups[0].stderr().count("retries the checkpoint") == 1


FULL_UNTIL_REPAIRED = """
import sys, torch, ftkit
from pathlib import Path
from ftkit.checkpoint import store

folder, write = Path(sys.argv[-1]).parent, store.write_share

def write_unless_full(storage, name, *arguments):
    if (folder / "full").exists() and store.step_of(name) == 2 and "training-2" not in storage.url:
        raise ftkit.errors.StorageError("No space left on device")
    return write(storage, name, *arguments)

store.write_share = write_unless_full
"""
SCRIPTS = {
    "two trainings": """
for _ in range(2):
    with ftkit.Manager() as manager:
        model = torch.nn.Linear(2, 2)
        model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters()))
        for _ in manager.steps(2):
            optimizer.zero_grad()
            model(torch.ones(2)).sum().backward()
            optimizer.step()
""",
    "lightning": """
import lightning, ftkit.lightning

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(2, 2)

    def training_step(self, batch):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
trainer = lightning.Trainer(strategy=ftkit.lightning.FtkitStrategy(), max_epochs=1, **quiet)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(2, 2)))
""",
    "transformers": """
import transformers, ftkit.transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}

arguments = transformers.TrainingArguments(folder / "out", max_steps=2, save_strategy="no", use_cpu=True)
data, callback = [{"x": torch.ones(2)}] * 16, ftkit.transformers.FtkitCallback()
transformers.Trainer(Model(2, 2), arguments, train_dataset=data, callbacks=[callback]).train()
""",
}


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", SCRIPTS)
def test_no_kind_of_script_finishes_without_its_final_state(run: Job, name: str) -> None:
    run.cluster.train_with(FULL_UNTIL_REPAIRED + SCRIPTS[name])
    (run.cluster.folder / "full").touch()
    for code, steps in ((2, [1]), (0, [2, 1])):
        groups = run.start(1, run_id="one", heal_timeout=5, checkpoint_every=1)
        run.cluster.wait(lambda groups=groups: not groups[0].alive, "the exit", timeout=140)
        assert (run.wait_exit(groups), run.steps()) == ([code], steps), groups[0].stderr()
        assert is_finished(run) == (not code)
        (run.cluster.folder / "full").unlink(missing_ok=True)
