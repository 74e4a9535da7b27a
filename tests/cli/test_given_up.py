"""A launcher ends a job that waits for a replica which it has given up, unless that loses the state."""

import uuid

import pytest

from ftkit.checkpoint.store import CheckpointStore
from tests.support.launch_scripts import write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("fork_server"), pytest.mark.timeout(300)]

SCRIPT = """
import torch, ftkit
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
manager = ftkit.Manager()
model, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 1.0))
for step in manager.steps(8):
    if step == 5 and me.endswith("-1"):
        os._exit(2)
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
print("weight", model.module.weight.item())
"""
ROUNDS = """
import torch, ftkit
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with ftkit.Manager(min_replicas=2) as manager, ftkit.DiLoCo(manager, model, optimizer, sync_every=2):
    for step in range(100):
        if manager.current_step() == 5 and me.endswith("-1"):
            os._exit(2)
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        optimizer.step()
"""
FULL_DISK = """
import ftkit.checkpoint.store
def full(*_):
    raise ftkit.errors.StorageError("No space left on device")
ftkit.checkpoint.store.write_share = full
"""


@pytest.mark.parametrize(
    ("command", "script"),
    [
        pytest.param("launch --groups 3", SCRIPT, id="launch"),
        pytest.param("run --standalone --replicas-per-node 2", SCRIPT, id="run"),
        pytest.param("launch --groups 2 --nproc-per-group 2", SCRIPT, id="two ranks"),
        pytest.param("launch --groups 2", ROUNDS, id="rounds"),
    ],
)
def test_the_others_save_their_last_step_and_the_command_fails(start, tmp_path, command, script):
    run = start(*command.split(), "--checkpoint-dir", "saved", "--", write(tmp_path / "train.py", script))
    assert run.wait(100) == 2, run.text
    assert "cannot train without" in run.text
    assert CheckpointStore(str(tmp_path / "saved")).checkpoints()[0].step == 5


def test_without_a_directory_the_others_keep_their_state_for_another_replica(start, tmp_path, etcd_url):
    job, script = ("--etcd", etcd_url, "--job", uuid.uuid4().hex), write(tmp_path / "train.py", SCRIPT)
    run = start("launch", "--groups", 2, *job, "--", script)
    run.says("start another replica with `ftkit run`", 100)
    other = start("run", "--replica-id", "other", *job, "--", script)
    assert other.wait(100) == 0, other.text
    assert "weight -8.0" in other.text
    assert run.wait(100) == 2, run.text


@pytest.mark.parametrize("earlier", [2, None], ids=["an earlier save has failed", "no save has failed yet"])
def test_with_a_full_disk_the_others_keep_their_state_too(start, tmp_path, earlier):
    saves = f"    if step == {earlier}:\n        manager.save_checkpoint()\n    if step == 5"
    script = write(tmp_path / "train.py", FULL_DISK + SCRIPT.replace("    if step == 5", saves))
    run = start("launch", "--groups", 2, "--checkpoint-dir", "saved", "--", script)
    run.says("start another replica with `ftkit run`", 100)
    assert "so they leave" not in run.text


def test_a_job_that_needs_fewer_replicas_trains_to_its_end(start, tmp_path):
    script = write(tmp_path / "train.py", SCRIPT.replace("Manager()", "Manager(planned_batch=False)"))
    run = start("launch", "--groups", 2, "--checkpoint-dir", "saved", "--", script)
    assert run.wait(100) == 2, run.text
    assert "weight -8.0" in run.text
