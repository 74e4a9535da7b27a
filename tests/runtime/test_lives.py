"""Tests with real replica groups of a job's end, of replicas that restart after it, and of resuming."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable

import pytest

from ftkit.etcd.client import Etcd, EtcdSettings
from ftkit.etcd.embedded import EtcdServer
from tests.runtime.cluster import Cluster

MakeCluster = Callable[..., Cluster]


@pytest.mark.slow
def test_a_replica_started_after_the_end_exits_and_a_new_run_trains(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """Otherwise the replica would train from scratch alone, and might overwrite the job's result."""
    c = cluster(etcd_url)
    c.hold_at(20)
    groups = c.start_all(3, "--steps", 30, "--start-again", expected_replicas=3)
    groups[2].process.kill()
    c.hold_at(None)
    assert [end["step"] for end in c.wait_end(groups[:2])] == [30, 30]
    for _ in range(2):  # it may be restarted repeatedly
        late = c.start("trainer-2", "--steps", 30, "--start-again")
        c.wait(lambda: not late.alive, "who comes back to end")  # noqa: B023
        assert late.process.returncode == 0, late.stderr()[-2000:]
        assert not late.steps()
        assert "the others have finished training" in late.stderr()
        assert "FTKIT_RUN_ID" in late.stderr()
    assert c.wait_end([c.start("trainer-2", "--steps", 10, run_id="the next")])[0]["step"] == 10


WITHOUT_SHUTDOWN = """
import torch, ftkit

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
manager = ftkit.Manager(state_dict=model.state_dict, load_state_dict=model.load_state_dict)
replica, steps = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer)
data = ftkit.DataLoader(manager, torch.ones(6, 4), 2, epochs=1) if {loads} else [torch.ones(2, 4)] * 3
for batch in data:
    steps.zero_grad()
    replica(batch).mean().backward()
    steps.step()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loads", "last", "ends"),
    [
        (0, "", True),
        (0, "raise SystemExit", None),
        (1, "raise SystemExit", True),
        (0, "with manager: raise SystemExit", None),
        (1, "with manager: raise SystemExit", True),
        (0, "1 / 0", False),
    ],
)
def test_a_script_that_completes_without_shutdown_finishes_the_job(
    cluster: MakeCluster,
    etcd_url: str,
    job: str,
    loads: int,
    last: str,
    ends: bool | None,
) -> None:
    """A later restart then has nothing to do. If ftkit cannot know that, it informs the script."""
    c = cluster(etcd_url)
    c.train_with(WITHOUT_SHUTDOWN.format(loads=loads) + last)
    group = c.start("trainer-0")
    c.wait(lambda: not group.alive, "the script to end")
    assert ("called sys.exit()" in group.stderr()) == (ends is None), group.stderr()
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert (etcd.get(f"/ftkit/{job}/finished") is not None) == bool(ends)


@pytest.mark.slow
def test_the_job_is_finished_even_if_the_checkpoint_writer_dies_after_the_last_step(
    cluster: MakeCluster, etcd_url: str, job: str
) -> None:
    """Otherwise the restarted replica would train from scratch and overwrite the job's result."""
    c = cluster(etcd_url, min_replicas=2)
    last = """
import time
if manager.is_checkpoint_writer():
    1 / 0
while manager.errored() is None:
    time.sleep(0.01)
"""
    c.train_with(WITHOUT_SHUTDOWN.format(loads=0) + last)
    groups = [c.start(f"trainer-{i}") for i in range(2)]
    c.wait(lambda: not any(group.alive for group in groups), "both to end")
    assert [group.process.returncode for group in groups] == [1, 0]
    with Etcd(EtcdSettings(endpoints=(etcd_url,))) as etcd:
        assert etcd.get(f"/ftkit/{job}/finished") is not None


@pytest.mark.slow
def test_a_replica_that_wakes_after_a_resume_yields_to_the_running_replicas(
    cluster: MakeCluster, own_etcd: EtcdServer
) -> None:
    """I9: its old quorum must not supersede the running quorum, or all replicas would wait forever."""
    c = cluster(own_etcd.url, lease_ttl=2)
    *killed, straggler = c.start_all(3)
    frozen = (straggler.keeper_pid(), straggler.process.pid)
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    # a replica that returns earlier is still a member, and takes precedence (I8)
    lease_over = time.monotonic() + 2.5
    for group in killed:
        group.process.kill()
        group.process.wait()
    own_etcd.wipe()
    own_etcd.start()
    groups = [c.start(group.replica_id) for group in killed]
    c.wait_together(groups)
    c.wait(lambda: time.monotonic() > lease_over, "the straggler's lease to be over", groups)
    for pid in frozen:
        os.kill(pid, signal.SIGCONT)
    c.wait_together([*groups, straggler], since=time.monotonic())
    for group in groups:
        steps = [r["step"] for r in group.steps()]  # the second run continues from the steps of the first
        assert steps == list(range(steps[0], steps[0] + len(steps)))
        assert all(r["ok"] for r in group.steps())


@pytest.mark.slow
def test_a_replica_that_wakes_after_the_end_exits_too(cluster: MakeCluster, etcd_url: str) -> None:
    """It must not wait for replicas that have already finished."""
    c = cluster(etcd_url, lease_ttl=2, min_replicas=2)
    c.hold_at(20)
    *others, straggler = c.start_all(3, "--steps", 30, expected_replicas=3)
    frozen = (straggler.keeper_pid(), straggler.process.pid)
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    c.hold_at(None)
    c.wait_end(others)
    for pid in frozen:
        os.kill(pid, signal.SIGCONT)
    c.wait(lambda: not straggler.alive, "who thaws to end")
    assert straggler.process.returncode == 0, straggler.stderr()[-2000:]
    assert "the others have finished training" in straggler.stderr()


TWO_TRAININGS = """
import json, os, sys, time, torch, ftkit

for number in (1, 2):
    model = torch.nn.Linear(4, number)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ftkit.Manager(state_dict=model.state_dict, load_state_dict=model.load_state_dict) as manager:
        replica, steps = ftkit.DistributedDataParallel(manager, model), ftkit.Optimizer(manager, optimizer)
        while manager.current_step() < 20 * number:
            while manager.current_step() == 30 and not os.path.exists(sys.argv[2]):
                time.sleep(0.01)
            steps.zero_grad()
            replica(torch.ones(2, 4)).mean().backward()
            steps.step()
            time.sleep(0.01)
            print(json.dumps({"ok": True, "t": time.monotonic(), "n": number}), flush=True)
print(json.dumps({"done": True, "number": number, "weights": model.weight.tolist()}))
"""


@pytest.mark.slow
def test_a_replica_that_restarts_during_a_second_training_skips_the_first(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """The first training has ended and uses another model, so the replica would wait there forever."""
    c = cluster(etcd_url, min_replicas=2)
    c.train_with(TWO_TRAININGS)
    first, second = c.start("trainer-0"), c.start("trainer-1")
    c.wait(lambda: len(second.commits(n=2)) > 10, "the second training", [first, second])
    second.process.kill()
    c.until.touch()  # The script waits for this file, so that it cannot finish before the kill.
    second = c.start("trainer-1")
    mine, other = c.wait_end([first, second])
    assert mine == other
    assert not second.commits(n=1)
    assert second.commits(n=2)


LOCAL_TRAINING = """
import torch, ftkit
from ftkit.runtime.quorum import quorums

quorums.REPORT_WAIT_S = 0.5  # The test waits for this report.
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with ftkit.Manager() as manager, ftkit.LocalSGD(manager, model, optimizer, sync_every=2):
    for _ in range(10):
        optimizer.zero_grad()
        model(torch.ones(2, 4)).mean().backward()
        optimizer.step()
"""


@pytest.mark.slow
def test_a_replica_that_waits_to_start_local_training_can_be_asked_to_leave(
    cluster: MakeCluster, etcd_url: str
) -> None:
    """It has no updates to send yet, so a signal or the end of the job makes it leave."""
    c = cluster(etcd_url)
    c.train_with(LOCAL_TRAINING)
    waits = c.start("trainer-0", min_replicas=2)
    c.wait(lambda: "1 of at least 2" in waits.stderr(), "it to wait")
    waits.signal(signal.SIGTERM)
    assert waits.process.wait(20) == 0, waits.stderr()[-2000:]
    for name, finds_it_finished in (("trainer-0", False), ("trainer-1", True)):
        group = c.start(name)
        assert group.process.wait(30) == 0, group.stderr()[-2000:]
        assert ("the others have finished training" in group.stderr()) == finds_it_finished
