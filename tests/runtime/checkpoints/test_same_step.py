"""A replica whose script has loaded a step receives the state of a peer that has resumed there (C6).

The script's own checkpoint lacks `counts`, so the same version stands for two different states.
"""

import shutil

import pytest

from tests.support.checkpoint_job import run

__all__ = ["run"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SCRIPT = """
import json, sys, time, torch, ftkit
from pathlib import Path

folder, is_first = Path(__file__).parent, sys.argv[-1] == "first"


class Gate:
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        (folder / "loads").touch()
        while (folder / "closed").exists():
            time.sleep(0.01)


model, counts = torch.nn.Linear(1, 1), {"steps": 0}
manager = ftkit.Manager(state={"counts": counts, "gate": Gate()}, digest_every=0)
net, optimizer = ftkit.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1))
manager.on_event(lambda event: print(json.dumps({"event": event.kind}), flush=True))
if not is_first:
    manager.load_state_dict(json.loads((folder / f"own-{sys.argv[-1]}").read_text()))
for step in manager.steps(12):
    checkpoints = manager._engine.checkpoints
    checkpoints._saver.wait(60)
    if checkpoints.snapshots and checkpoints.snapshots._thread.is_alive():
        checkpoints.snapshots._thread.join(60)
    if is_first and manager.settings.replica_id == "trainer-0":
        (folder / f"own-{step}").write_text(json.dumps(manager.state_dict()))
    if is_first and step == 9:
        print(json.dumps({"holds": True}), flush=True)
        time.sleep(600)
    net(torch.ones(1)).backward()
    optimizer.step()
    counts["steps"] += 1
print(json.dumps({"done": True, **counts}))
"""
END = {"done": True, "steps": 12}


def crash(run, num, **settings):
    run.cluster.trainer = run.cluster.folder / "train.py"
    run.cluster.trainer.write_text(SCRIPT)
    groups = run.start(num, "first", **settings)
    run.cluster.wait(lambda: all({"holds": True} in group.rows() for group in groups), "step 9", groups)
    run.stop(groups)


@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_has_lost_its_snapshot_receives_that_of_its_peer(run):
    snapshots = run.cluster.folder / "snapshots"
    settings = {"snapshot_dir": snapshots, "snapshot_interval": 1e-9, "min_replicas": 2}
    crash(run, 2, **settings)
    shutil.rmtree(min(snapshots.iterdir()))
    step = max(int(path.name.split("-")[1]) for path in snapshots.glob("*/*"))
    groups = run.start(2, step, **settings)
    assert run.cluster.wait_end(groups) == [END] * 2
    assert sum(f"resumed at step {step} from the snapshot" in group.stderr() for group in groups) == 1


@pytest.mark.usefixtures("changed_command")
def test_a_replica_that_arrives_while_its_peer_loads_a_checkpoint_receives_that_state(run):
    crash(run, 1, checkpoint_every=4)
    step, closed, loads = run.steps()[0], run.cluster.folder / "closed", run.cluster.folder / "loads"
    closed.touch()
    loads.unlink(missing_ok=True)
    groups = run.start(1, step)
    run.cluster.wait(loads.exists, "the resume", groups)
    groups.append(run.cluster.start("trainer-1", step))
    run.cluster.wait(lambda: groups[1].events("want"), "the request for a quorum", groups)
    closed.unlink()
    assert run.cluster.wait_end(groups) == [END] * 2
