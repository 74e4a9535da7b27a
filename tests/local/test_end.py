"""The end of local training is saved and recorded, whatever happens to the writer in the last round."""

import signal

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import json, os, signal, time, torch, ftkit

fault, place = os.environ["FAULT"], os.environ["PLACE"]
net = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
manager = ftkit.Manager()
local = ftkit.DiLoCo(manager, net, optimizer, sync_every=4)
loader = ftkit.DataLoader(manager, torch.ones(16, 4), 4, epochs=1)

def has_heard():  # Only within the context does the survivor enter a new quorum.
    return manager.errored() if place == "after the context" else len(manager.members()) == 1

def reach(here):
    if here == place:
        print(json.dumps({"event": "reached"}), flush=True)
        is_writer = manager.replica_id == "trainer-0"
        if fault == "sigterm" and is_writer:
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.5)
        while "wait" in fault if is_writer else fault == "both wait" and not has_heard():
            time.sleep(0.01)

with manager:
    with local:
        for batch in loader:
            optimizer.zero_grad()
            net(batch).sum().backward()
            optimizer.step()
            print(json.dumps({"event": "step"}), flush=True)
            reach("in the loop")
        reach("after the loop")
    reach("after the context")
    print(json.dumps({"done": True, "saves": manager.is_checkpoint_writer()}), flush=True)
"""
AFTERWARDS = ["after the loop", "after the context"]


@pytest.fixture
def job(cluster, etcd_url):
    made = cluster(etcd_url, expected_replicas=2, join_timeout=60)
    made.train_with(SCRIPT)
    return made


def start(job, fault, place):
    job.env |= {"FAULT": fault, "PLACE": place}
    return [job.start(f"trainer-{index}") for index in range(2)]


def restart(job):
    again = job.start("trainer-0", join_timeout=1)
    job.wait(lambda: not again.alive or again.events("step"), "the restart to exit")
    assert not again.events("step"), again.stderr()
    return again


@pytest.mark.parametrize("place", AFTERWARDS)
def test_the_peer_saves_for_a_writer_that_is_killed_after_the_last_round(job, place):
    writer, peer = groups = start(job, "both wait", place)
    job.wait(lambda: all(one.events("reached") for one in groups), "the last round", groups)
    writer.signal(signal.SIGKILL)
    assert job.wait_end([peer])[0]["saves"]
    assert restart(job).process.returncode == 0


def test_a_writer_that_is_killed_after_its_peers_exit_reports_the_missing_result(job):
    writer, peer = start(job, "the writer waits", "after the context")
    assert not job.wait_end([peer])[0]["saves"]
    job.wait(lambda: writer.events("reached"), "the writer's end", [writer])
    writer.signal(signal.SIGKILL)
    assert "FailedAfterTraining" in restart(job).stderr()


@pytest.mark.parametrize("place", ["in the loop", *AFTERWARDS])
def test_a_writer_that_is_asked_to_leave_at_the_end_loses_no_result(job, place):
    groups = start(job, "sigterm", place)
    job.wait(lambda: not any(one.alive for one in groups), "both to exit")
    assert [one.process.returncode for one in groups] == [0, 0]
    assert any(row.get("saves") for one in groups for row in one.rows())
    assert restart(job).process.returncode == 0
