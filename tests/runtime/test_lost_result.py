"""A job counts as finished only if a replica that lives to the end was told to save its result."""

import signal

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import json, os, time, torch, ftkit

with ftkit.Manager() as manager:
    net = torch.nn.Linear(4, 1)
    model, optimizer = ftkit.prepare(manager, net, torch.optim.SGD(net.parameters(), lr=0.01))
    for _ in manager.steps(2):
        optimizer.zero_grad()
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        print(json.dumps({"event": "step"}), flush=True)
    saves = manager.is_checkpoint_writer()
    print(json.dumps({"event": "asked"}), flush=True)
    while not manager.errored():
        time.sleep(0.01)
    if "ASKS_AGAIN" in os.environ:
        saves = manager.is_checkpoint_writer()
    print(json.dumps({"done": True, "saves": saves}), flush=True)
"""


@pytest.mark.parametrize("asks_again", [False, True])
def test_the_restart_of_a_killed_writer_fails_unless_its_peer_has_saved(cluster, etcd_url, asks_again):
    job = cluster(etcd_url, expected_replicas=2, join_timeout=60)
    job.train_with(SCRIPT)
    job.env |= {"ASKS_AGAIN": "1"} if asks_again else {}
    writer, peer = groups = [job.start(f"trainer-{index}") for index in range(2)]
    job.wait(lambda: all(one.events("asked") for one in groups), "the last step", groups)
    writer.signal(signal.SIGKILL)
    assert job.wait_end([peer])[0]["saves"] == asks_again
    again = job.start("trainer-0", join_timeout=1)
    job.wait(lambda: not again.alive or again.events("step"), "the restart to exit")
    assert not again.events("step")
    assert (again.process.returncode == 0) == asks_again, again.stderr()
    assert ("FailedAfterTraining" in again.stderr()) != asks_again
